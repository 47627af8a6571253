"""One thread serves turns, windows and misbehaving clients over real sockets, with and without TLS."""

import ssl
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace

import numpy as np
import pytest

from tests.conditions import until
from tests.ps.net.frames import received
from tests.ps.net.leading import report_of, start_leader
from tests.ps.net.served import DEADLINE_S, TOKEN, exchange, remote, ticketed_connection
from tests.ps.shards import SPEC, make_push, make_shard
from trilith.base.clock import ManualClock, SystemClock
from trilith.base.errors import CorruptMessageError, ShardUnavailableError
from trilith.ps.client import RoutingClient
from trilith.ps.exchange import messages
from trilith.ps.exchange.frames import write_frame
from trilith.ps.messages import Rotation, Turn
from trilith.ps.net import data_server, frame_service
from trilith.ps.net.access import DataAccess
from trilith.ps.net.channel import Channel
from trilith.ps.shard.alignment import Window
from trilith.worker.pacing.turn_client import TurnTakingClient

pytestmark = pytest.mark.system


class Served:
    """A leader behind its ports. Its parked requests time out only if the test advances `clock`."""

    def __init__(self, stack, tls, clock, spec=SPEC, shards=1):
        self.leader = start_leader(clock, spec, shards)
        self.server = stack.enter_context(
            data_server.ShardDataServer(self.leader, token=TOKEN, tls=tls)
        )
        self._stack = stack
        self._tls = tls
        self._place = spec.shard, shards

    def handle(self):
        return self._stack.enter_context(closing(remote(self.server, *self._place, tls=self._tls)))

    def channel(self):
        connected = self._stack.enter_context(ticketed_connection(self.server.address, self._tls))
        channel = Channel(connected, TOKEN.encode(), self._tls, "127.0.0.1")
        return self._stack.enter_context(closing(channel))

    def wait_until_parked(self, count):
        parked = self.server._frames._service._parked
        until(lambda: sum(map(len, list(parked.values()))) == count, "the requests are parked")


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def clock(monkeypatch):
    clock = ManualClock()
    monkeypatch.setattr(data_server, "SystemClock", lambda: clock)
    return clock


@pytest.fixture(params=[False, True], ids=["plain", "tls"])
def served(request, stack, clock):
    return Served(stack, DataAccess.generate(SystemClock(), encrypt=request.param).tls, clock)


def in_turn(number):
    push = make_push(1, 10 * number, 10 * number + 10)
    return replace(push, turn=Turn(after=number, token=number + 1, wait_ms=20))


def test_pushes_of_several_connections_are_applied_in_their_turns(served):
    waiting = [served.handle().begin_push(in_turn(number)) for number in (3, 1, 2)]
    served.wait_until_parked(3)
    assert served.handle().push(in_turn(0)).applied
    assert all(push.result().applied for push in waiting)

    expected = make_shard()
    for number in range(4):
        expected.push(in_turn(number))
    assert served.leader.digest() == expected.digest()


def test_a_parked_push_times_out_without_any_further_frame(served, clock):
    push = served.handle().begin_push(in_turn(1))
    served.wait_until_parked(1)
    clock.advance_s(1)
    assert push.result().is_early


def test_a_parked_report_does_not_hold_up_its_workers_training(served):
    first = served.handle()
    with ThreadPoolExecutor(1) as thread, closing(first):
        window = thread.submit(first.align, report_of("a", 10), 1.0)
        served.wait_until_parked(1)
        assert first.push(make_push(1, 0, 10)).applied
        assert served.handle().align(report_of("b", 10), 1.0) == Window(10)
        assert window.result(DEADLINE_S) == Window(10)


def test_a_client_that_leaves_while_parked_loses_its_connection_but_not_the_others_turns(served):
    leaving = served.handle()
    abandoned = leaving.begin_push(in_turn(1))
    waiting = served.handle().begin_push(in_turn(2))
    served.wait_until_parked(2)
    sockets = served.server._frames._selector.get_map()
    before = len(sockets)

    leaving.close()
    until(lambda: len(sockets) == before - 1, "the shard drops the connection")
    with pytest.raises(ShardUnavailableError):
        abandoned.result()
    assert served.handle().push(in_turn(0)).applied
    assert waiting.result().applied
    assert not served.handle().push(in_turn(1)).applied


def test_stopping_the_server_fails_parked_requests(served):
    push = served.handle().begin_push(in_turn(1))
    served.wait_until_parked(1)
    served.server.stop(0)
    with pytest.raises(ShardUnavailableError):
        push.result()


def test_a_client_that_sends_a_frame_in_pieces_holds_up_nobody(served):
    frame = bytes(received(write_frame([messages.encode_push(make_push(1, 0, 10))])))
    slow = served.channel()
    other = served.handle()
    for piece in (frame[:5], frame[5:30], frame[30:-1]):
        assert slow.send([piece])
        assert other.begin_pull({}, dense=True).result().versions == (0,)

    [receipt] = messages.open_response(exchange(slow, frame[-1:])).messages()
    assert messages.decode_receipts(receipt)[0].applied


def test_no_frame_is_read_after_a_damaged_one(served):
    frame = bytes(received(write_frame([messages.encode_push(make_push(1, 0, 10))])))
    channel = served.channel()
    with pytest.raises(CorruptMessageError):
        messages.open_response(exchange(channel, frame[:-1] + bytes([frame[-1] ^ 1])))
    with pytest.raises(OSError):  # noqa: PT011  # the error depends on TLS
        exchange(channel, frame)
    assert served.handle().positions() == {}


def test_a_client_that_does_not_read_its_large_response_holds_up_nobody(served):
    fids = {"factors": np.arange(1_000_000, dtype=np.uint64)}
    unread = served.handle().begin_pull(fids, dense=False)
    sockets = served.server._frames._selector.get_map()
    until(
        lambda: any(key.data and key.data._is_responding for key in list(sockets.values())),
        "the socket's buffers are full",
    )
    assert served.handle().push(make_push(1, 0, 10)).applied
    assert np.array_equal(unread.result().rows["factors"], make_shard().pull(fids)["factors"])


def test_a_failure_to_respond_to_a_parked_request_does_not_end_the_server(
    stack, clock, monkeypatch
):
    def fail(_):
        raise MemoryError

    served = Served(stack, None, clock)
    handle = served.handle()
    push = handle.begin_push(in_turn(1))
    served.wait_until_parked(1)
    with monkeypatch.context() as patch:
        patch.setattr(frame_service, "write_frame", fail)
        clock.advance_s(1)
        with pytest.raises(ShardUnavailableError, match=r"MemoryError|closed"):
            push.result()
    assert handle.push(in_turn(0)).applied


def test_a_push_is_resent_only_to_the_shards_whose_turn_had_not_come(stack, clock):
    shards = [Served(stack, None, clock, replace(SPEC, shard=number), 3) for number in range(3)]
    handles = [shard.handle() for shard in shards]
    first, second = (replace(in_turn(number), dense={}) for number in range(2))
    earlier = RoutingClient([shard.handle() for shard in shards])
    earlier._begin_parts(first, [0, 2]).result()

    waits = []

    def on_wait(is_partly_applied):
        waits.append(is_partly_applied)
        earlier._begin_parts(first, [1]).result()

    rotation = Rotation(1, rank=1, workers=2, is_over=False, counted={})
    client = TurnTakingClient(handles, 0, rotation, on_wait)
    with ThreadPoolExecutor(1) as thread, closing(client):
        receipt = thread.submit(client._send, second, second.turn)
        shards[1].wait_until_parked(1)
        clock.advance_s(1)
        assert receipt.result(DEADLINE_S).applied
    assert waits == [True]

    expected = [make_shard(spec=replace(SPEC, shard=number)) for number in range(3)]
    for push in (first, second):
        RoutingClient(expected).push(push)
    assert [shard.leader.digest() for shard in shards] == [shard.digest() for shard in expected]
    assert not any(shard.leader.hello().status.pushes_repeated for shard in shards)


def test_a_frame_that_is_queued_just_as_the_link_becomes_idle_is_sent(stack, clock, monkeypatch):
    served = Served(stack, None, clock)
    handle = served.handle()
    handle.pull_dense()
    link = handle._training
    advance = link._advance

    def advance_and_queue(*, receive):
        advance(receive=receive)
        if receive:
            sender = threading.Thread(target=handle.begin_push, args=(make_push(1, 0, 10),))
            sender.start()
            sender.join()

    monkeypatch.setattr(link, "_advance", advance_and_queue)
    handle.pull_dense()
    assert [pending.unsent for pending in link._pending] == [None]
    until(lambda: served.leader.positions() == {"p": 10}, "the push is applied")


def test_a_push_in_flight_does_not_keep_its_gradients_alive(stack, clock):
    handle = Served(stack, None, clock).handle()
    push = make_push(1, 0, 10)
    gradient = weakref.ref(push.dense["w"])
    in_flight = handle.begin_push(push)
    del push
    assert gradient() is None
    assert in_flight.result().applied


def test_a_broken_tls_connection_does_not_fail_the_other_connections_of_its_thread(stack, clock):
    served = Served(stack, DataAccess.generate(SystemClock(), encrypt=True).tls, clock)
    broken, intact = served.channel(), served.channel()
    pull = bytes(received(write_frame([messages.encode_pull({}, dense=True)])))
    exchange(intact, pull)

    broken.interrupt()
    # The first send() stands for any other user of TLS in this thread.
    for send in (broken._socket.send, lambda data: broken.send([data])):
        with pytest.raises((ConnectionError, ssl.SSLError)):
            send(pull)
        assert intact.receive() is None
    assert messages.open_response(exchange(intact, pull))

    # Nor does the channel's own failure reach other users of TLS.
    with pytest.raises((ConnectionError, ssl.SSLError)):
        broken.send([pull])
    with pytest.raises(ssl.SSLWantReadError):
        intact._socket.recv(1)
