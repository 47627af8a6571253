"""The port of a shard's data: whoever does not say the token costs nothing, and no message is of any size."""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import grpc
import numpy as np
import pytest

from tests.ps.net.served import (
    DEADLINE_S,
    TOKEN,
    ConcurrentShard,
    exchange,
    remote,
    serve,
    ticketed_connection,
)
from tests.ps.shards import make_push, make_shard
from trilith.base.clock import SystemClock
from trilith.base.errors import CorruptMessageError, ShapeError
from trilith.ps.exchange import frames
from trilith.ps.exchange.messages import encode_push, open_response
from trilith.ps.net import connection, stream_port
from trilith.ps.net.access import DataAccess
from trilith.ps.net.channel import Channel
from trilith.ps.net.data_server import ShardDataServer

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[3]


def raw_channel(address: str) -> Any:
    """A channel for bytes, which gRPC's types do not know of."""
    return grpc.insecure_channel(address, [("grpc.max_send_message_length", -1)])


@pytest.mark.parametrize(
    "method", [connection.OPEN, connection.FENCE, connection.READ, connection.BASE]
)
def test_token_is_checked_before_the_request_is_read(method: str) -> None:
    over = threading.Event()

    def never() -> Iterator[bytes]:
        over.wait()
        yield from ()

    with serve(ConcurrentShard(make_shard())) as server, raw_channel(server.address) as channel:
        call = channel.stream_stream(connection.grpc_method_path(method))(
            never(), timeout=DEADLINE_S
        )
        try:
            assert call.code() is grpc.StatusCode.UNAUTHENTICATED
        finally:
            over.set()


def test_unauthenticated_decompression_bomb_uses_no_memory() -> None:
    if not Path("/proc/self/status").exists():
        pytest.skip("reads a process's memory from /proc")
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.ps.net.serving_process"],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )

    def peak_kb() -> int:
        status = Path(f"/proc/{process.pid}/status").read_text()
        return next(int(line.split()[1]) for line in status.splitlines() if "VmHWM" in line)

    try:
        assert process.stdout is not None
        with raw_channel(process.stdout.readline().strip()) as channel:
            before_kb = peak_kb()
            with pytest.raises(grpc.RpcError) as rejected:
                channel.unary_unary(connection.grpc_method_path(connection.FENCE))(
                    bytes(64 << 20), timeout=DEADLINE_S, compression=grpc.Compression.Gzip
                )
        assert rejected.value.code() is grpc.StatusCode.UNAUTHENTICATED
        assert peak_kb() - before_kb < 32 << 10
    finally:
        process.kill()
        process.communicate(timeout=DEADLINE_S)


def test_oversized_message_is_rejected_without_crashing_the_shard(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(frames, "MOST_BYTES", 100_000)
    with serve(ConcurrentShard(make_shard())) as server, closing(remote(server)) as handle:
        for count in (100_000, 10_000):  # the request is too large, and then only the response
            with pytest.raises(ShapeError, match="use smaller batches"):
                handle.pull({"factors": np.arange(count, dtype=np.uint64)})
        assert not handle.is_unavailable
        assert handle.push(make_push(1, 0, 10)).applied


def is_dropped(connected: socket.socket) -> bool:
    with suppress(ConnectionResetError):
        return connected.recv(1) == b""
    return True


def test_connection_ticket_is_single_use_and_expires() -> None:
    with closing(stream_port.StreamPort("127.0.0.1", SystemClock())) as port:

        def presented(ticket: bytes) -> socket.socket:
            connected = socket.create_connection(("127.0.0.1", port.port), DEADLINE_S)
            for part in (ticket[:5], ticket[5:]):
                connected.sendall(part)
            return connected

        with port.expect_connection() as (expired, _):
            pass
        with port.expect_connection() as (ticket, arrivals), presented(ticket) as first:
            with arrivals.get(timeout=DEADLINE_S) as accepted:
                assert accepted.getpeername() == first.getsockname()
            for wrong in (ticket, expired, bytes(16)):
                with presented(wrong) as connected:
                    assert is_dropped(connected)


def test_idle_connections_are_limited_in_number_and_duration(monkeypatch) -> None:
    monkeypatch.setattr(stream_port, "max_connections", lambda: 4 * 2)
    clock = SimpleNamespace(monotonic_s=lambda: 0.0)
    with closing(stream_port.StreamPort("127.0.0.1", clock)) as port, ExitStack() as stack:
        *silent, known = (
            stack.enter_context(socket.create_connection(("127.0.0.1", port.port), DEADLINE_S))
            for _ in range(4)
        )
        assert all(map(is_dropped, silent[:2]))
        with port.expect_connection() as (ticket, arrivals):
            known.sendall(ticket)
            arrivals.get(timeout=DEADLINE_S).close()
        clock.monotonic_s = lambda: connection.CONNECT_MS / 1_000
        assert is_dropped(silent[2])


@pytest.mark.parametrize("lacks", ["nothing", "token", "certificate", "TLS"])
def test_connection_with_a_ticket_still_needs_the_token_and_certificate(held, lacks) -> None:
    tls = DataAccess.generate(SystemClock(), encrypt=True).tls
    token = TOKEN[::-1] if lacks == "token" else TOKEN
    own = {"certificate": replace(tls, cert=None, key=None), "TLS": None}.get(lacks, tls)
    with (
        ShardDataServer(held, token=TOKEN, tls=tls) as server,
        ticketed_connection(server.address, tls) as connected,
        suppress(OSError),
        closing(Channel(connected, token.encode(), own, "127.0.0.1")) as channel,
    ):
        exchange(channel, *frames.write_frame([encode_push(make_push(1, 0, 10))]))
    assert len(held.pushed) == (lacks == "nothing")


@pytest.mark.parametrize("size", [0, frames.MOST_BYTES + 1])
def test_the_size_of_a_frame_is_checked_before_its_body_is_read(server, size) -> None:
    with (
        ticketed_connection(server.address) as connected,
        closing(Channel(connected, TOKEN.encode(), None, "127.0.0.1")) as channel,
    ):
        response = exchange(channel, frames.PRELUDE.pack(size, 0, 0))
    with pytest.raises(CorruptMessageError, match=f"declares {size:,} bytes"):
        open_response(response)
