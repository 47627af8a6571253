"""Shards elsewhere that die, hang or come back: every wait has an end."""

from __future__ import annotations

import gc
import signal
import socket
import threading
from contextlib import closing, suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from tests.conditions import until
from tests.ports import refusing_address
from tests.processes import Forked
from tests.ps.net import serving_process
from tests.ps.net.served import (
    DEADLINE_S,
    EVERYTHING,
    TOKEN,
    ConcurrentShard,
    calls_of,
    remote,
    serve,
)
from tests.ps.shards import make_push
from trilith.base.clock import SystemClock
from trilith.base.errors import PsError, ShardFaultError, ShardUnavailableError, SpecError
from trilith.ps.block.block import Cursor
from trilith.ps.net import messages
from trilith.ps.net.access import DataAccess
from trilith.ps.net.channel import Channel
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard
from trilith.ps.net.routing_table import Leader, RoutingTable
from trilith.worker.connections import LeaderConnections

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = pytest.mark.system


def retry_until_available[T](call: Callable[[], T]) -> T:
    """What it returns once somebody answers."""
    clock = SystemClock()
    until_s = clock.monotonic_s() + DEADLINE_S
    while True:
        try:
            return call()
        except ShardUnavailableError:
            assert clock.monotonic_s() < until_s


def test_internal_shard_error_is_not_reported_as_unavailability(
    held: ConcurrentShard, handle: RemoteShard
) -> None:
    held.positions = lambda: {}[0]  # type: ignore[method-assign,index]
    with pytest.raises(ShardFaultError, match="KeyError"):
        handle.positions()
    assert not handle.is_unavailable


def test_absent_server_is_detected_immediately(server: ShardDataServer) -> None:
    server.stop()
    with closing(remote(server)) as handle:
        for call in calls_of(handle):
            with pytest.raises(ShardUnavailableError, match="shard 0 at 127"):
                call()
        assert handle.is_unavailable


def test_unresponsive_shard_times_out_at_the_deadline(
    held: ConcurrentShard, server: ShardDataServer
) -> None:
    held.gate.clear()
    clock = SystemClock()
    begin_s = clock.monotonic_s()
    with closing(remote(server, deadline_s=0.3)) as handle:
        first = handle.begin_push(make_push(1, 0, 10))
        second = handle.begin_push(make_push(1, 10, 20))
        for in_flight in (second, first):
            with pytest.raises(ShardUnavailableError, match=r"0\.3 s"):
                in_flight.result()
        assert clock.monotonic_s() - begin_s < DEADLINE_S / 2
        assert handle.is_unavailable
        held.gate.set()
        retry_until_available(lambda: handle.pull(EVERYTHING))
        assert not handle.is_unavailable


def test_a_response_that_arrived_in_time_can_be_collected_after_the_deadline(server) -> None:
    clock = SystemClock()
    late = SimpleNamespace(monotonic_s=clock.monotonic_s)
    with closing(RemoteShard(server.address, 0, 1, token=TOKEN, clock=late)) as handle:
        handle.pull_dense()
        push = handle.begin_push(make_push(1, 0, 10))
        until(lambda: handle._training._channel.wait(0, to_send=False), "the response arrives")
        late.monotonic_s = lambda: clock.monotonic_s() + 3_600
        assert push.result().applied


@pytest.mark.parametrize("hangs_in", ["open", "push", "encrypted push"])
def test_a_silent_shard_gets_no_more_time_after_the_deadline(held, monkeypatch, hangs_in) -> None:
    """A worker waits for its shards in turn, so extra time would add up."""
    clock = SystemClock()
    late = SimpleNamespace(monotonic_s=clock.monotonic_s)
    tls = DataAccess.generate(clock, encrypt=hangs_in == "encrypted push").tls
    held.gate.clear()
    if hangs_in == "open":
        monkeypatch.setattr(messages, "decode_open_request", lambda _: held.gate.wait(DEADLINE_S))
    with ShardDataServer(held, token=TOKEN, tls=tls) as server:
        handle = RemoteShard(
            server.address, 0, 1, token=TOKEN, tls=tls, clock=late, deadline_s=DEADLINE_S
        )
        with closing(handle):
            push = handle.begin_push(make_push(1, 0, 10))
            until(lambda: hangs_in == "open" or held.requested)
            late.monotonic_s = lambda: clock.monotonic_s() + DEADLINE_S
            begin_s = clock.monotonic_s()
            with pytest.raises(ShardUnavailableError, match="no response within"):
                push.result()
            assert clock.monotonic_s() - begin_s < DEADLINE_S / 4
        held.gate.set()


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="needs TCP_KEEPIDLE")
def test_an_idle_connection_sends_keepalives_before_a_firewall_drops_it(handle) -> None:
    handle.pull_dense()
    connected = handle._training._channel._socket
    assert connected.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    assert connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) < 4 * 60


def test_a_connection_that_the_shard_lost_is_reported_with_the_reason(handle) -> None:
    handle.pull_dense()
    handle._training._channel.interrupt()
    until(lambda: handle._training.has_ended, "the shard ends the call")
    assert "the other end closed the connection" in str(handle._training._error)
    assert handle.push(make_push(1, 0, 10)).applied


def test_shard_that_hangs_after_connecting_times_out_at_the_deadline(held, server) -> None:
    with closing(remote(server, deadline_s=0.3)) as handle:
        retry_until_available(handle.pull_dense)
        held.gate.clear()
        with pytest.raises(ShardUnavailableError, match=r"0\.3 s"):
            handle.push(make_push(1, 0, 10))


@pytest.mark.parametrize("ends", ["client", "server"])
def test_connection_leaks_no_threads_or_sockets(held, ends) -> None:
    def channels():
        return [found for found in gc.get_objects() if type(found) is Channel]

    with serve(held) as server, closing(remote(server)) as handle:
        before = channels()
        handle.pull_dense()
        sockets = [new._socket for new in channels() if new not in before]
        assert len(sockets) == 2
        handle.close() if ends == "client" else server.stop(0)
        until(lambda: all(end.fileno() < 0 for end in sockets), "both ends are closed")


def test_closing_aborts_in_flight_calls(held: ConcurrentShard, server: ShardDataServer) -> None:
    held.gate.clear()
    handle = remote(server)
    push = handle.begin_push(make_push(1, 0, 10))
    failed: list[PsError] = []

    def read() -> None:
        try:
            handle.read(Cursor(0, 0), DEADLINE_S)
        except PsError as error:
            failed.append(error)

    reading = threading.Thread(target=read)
    reading.start()
    handle.close()
    with pytest.raises(ShardUnavailableError, match="closed"):
        push.result()
    reading.join(DEADLINE_S)
    assert [type(error) for error in failed] == [ShardUnavailableError]
    for call in calls_of(handle):
        with pytest.raises(ShardUnavailableError, match="closed"):
            call()
    handle.close()


@pytest.mark.slow
@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGSTOP])
def test_process_exit_is_detected_within_the_deadline(end: signal.Signals) -> None:
    process = Forked(serving_process.main)
    try:
        address = process.stdout.readline().strip()
        clock = SystemClock()
        handle = RemoteShard(address, 0, 1, token=TOKEN, clock=clock, deadline_s=DEADLINE_S)
        with closing(handle):
            assert handle.push(make_push(1, 0, 10)).applied
            process.signal(end)
            begin_s = clock.monotonic_s()
            push, pull = (
                handle.begin_push(make_push(1, 10, 20)),
                handle.begin_pull(EVERYTHING, dense=True),
            )
            for in_flight in (push, pull):
                with pytest.raises(ShardUnavailableError):
                    in_flight.result()
            # A process that hangs as a machine would that is gone: told by its silence.
            assert clock.monotonic_s() - begin_s < DEADLINE_S / 2
    finally:
        process.kill()


def test_client_reconnects_to_a_restarted_process(held: ConcurrentShard) -> None:
    first = serve(held)
    first.start()
    port = int(first.address.rpartition(":")[2])
    with closing(remote(first)) as handle:
        assert handle.push(make_push(1, 0, 10)).applied
        first.stop()
        with pytest.raises(ShardUnavailableError):
            handle.push(make_push(1, 10, 20))
        with ShardDataServer(held, token=TOKEN, port=port):
            receipt = retry_until_available(lambda: handle.push(make_push(1, 10, 20)))
            assert receipt.applied
            assert not handle.is_unavailable


def test_port_in_use_is_rejected(server: ShardDataServer, held: ConcurrentShard) -> None:
    port = int(server.address.rpartition(":")[2])
    with pytest.raises(SpecError, match="port"):
        ShardDataServer(held, token=TOKEN, port=port).start()


def test_the_first_call_waits_for_a_process_that_is_slow_to_accept_it() -> None:
    process = Forked(serving_process.main)
    try:
        address = process.stdout.readline().strip()
        process.signal(signal.SIGSTOP)
        handle = RemoteShard(address, 0, 1, token=TOKEN, clock=SystemClock(), deadline_s=DEADLINE_S)
        with closing(handle):
            pull = handle.begin_pull(EVERYTHING, dense=True)
            threading.Event().wait(1.0)  # The handshake takes this long.
            process.signal(signal.SIGCONT)
            assert pull.result().rows.keys() == EVERYTHING.keys()
    finally:
        process.kill()


def test_a_worker_stops_connecting_once_the_leader_is_replaced() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        leader = Leader(0, f"127.0.0.1:{silent.getsockname()[1]}", 1)
        connections = LeaderConnections(
            lambda to, shards: RemoteShard(to.address, 0, shards, token=TOKEN, clock=SystemClock())
        )
        with connections.cancelable_handles([leader]) as (handle,):
            pull = handle.begin_pull(EVERYTHING, dense=True)
            connections.close_replaced_leaders(RoutingTable((1, 1), (leader,)))
            assert not handle._training.has_ended
            connections.close_replaced_leaders(RoutingTable((1, 2), (None,)))
            with pytest.raises(ShardUnavailableError, match="closed"):
                pull.result()


def test_worker_tracks_every_unresponsive_shard(server: ShardDataServer) -> None:
    leaders = [
        Leader(0, server.address, 1),
        Leader(1, refusing_address(), 1),
        Leader(2, refusing_address(), 1),
    ]
    connections = LeaderConnections(
        lambda to, _: RemoteShard(to.address, 0, 1, token=TOKEN, clock=SystemClock())
    )
    with closing(connections):
        for handle in connections.handles_for(leaders):
            with suppress(ShardUnavailableError):
                handle.positions()
        assert connections.unavailable_shards() == [1, 2]
