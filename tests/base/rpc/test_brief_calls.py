"""The thread that takes calls in answers those that have proven brief; all others, and any queue, are left to threads."""

from __future__ import annotations

import threading
from queue import SimpleQueue
from typing import TYPE_CHECKING

import grpc
import pytest

from tests.conditions import until
from trilith.base.clock import ManualClock
from trilith.base.rpc.brief_calls import (
    BRIEF_S,
    MOST_BYTES,
    MOST_WAITING,
    PROVEN,
    FastCallDispatcher,
    FastCallStreak,
)
from trilith.base.rpc.call_threads import CallThreadPool
from trilith.base.rpc.grpc_server import GrpcServer, GrpcSettings

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

pytestmark = pytest.mark.system


class Calls:
    """This thread takes them in."""

    def __init__(self) -> None:
        self.clock, self.threads = ManualClock(), CallThreadPool(1, 1, "pool")
        self.brief = FastCallDispatcher(
            self.threads, self.clock, lambda method, _body: method in ("Predict", "Other")
        )
        self._ran_in = SimpleQueue[str]()

    def begin(
        self, method: str = "Predict", size: int = 1, work: Callable[[], object] = lambda: None
    ) -> None:
        def run() -> None:
            work()
            self._ran_in.put(threading.current_thread().name)

        self.brief.schedule(self.threads.create_call(run), method, bytes(size))

    def ran_inline(self, count: int = 1) -> list[bool]:
        """Of the next so many calls, whether this thread answers them."""
        while len(self.brief):
            self.brief.process_one()
        found = [self._ran_in.get(timeout=30) != "pool" for _ in range(count)]
        until(
            lambda: not self.threads.waiting_count and not self.threads._busy_count, "idle threads"
        )
        return found

    def complete_streak(self) -> None:
        for _ in range(PROVEN):
            self.begin()
        assert self.ran_inline(PROVEN) == [False] * PROVEN


@pytest.fixture
def calls() -> Iterator[Calls]:
    found = Calls()
    found.complete_streak()
    yield found
    found.threads.shutdown()


def test_calls_known_to_be_fast_run_inline(calls: Calls) -> None:
    calls.begin()
    calls.begin(size=MOST_BYTES)
    assert calls.ran_inline(2) == [True, True]


@pytest.mark.parametrize(
    ("method", "size"), [("Explain", 1), ("Other", 1), ("Predict", MOST_BYTES + 1)]
)
def test_potentially_slow_call_runs_in_a_thread(calls: Calls, method: str, size: int) -> None:
    calls.begin(method, size)
    assert calls.ran_inline() == [False]


def test_calls_must_requalify_for_inline_handling_after_a_slow_call(calls: Calls) -> None:
    calls.begin(work=lambda: calls.clock.advance_s(2 * BRIEF_S))
    assert calls.ran_inline() == [True]
    calls.complete_streak()
    calls.begin()
    assert calls.ran_inline() == [True]


def test_long_queue_is_handled_by_threads(calls: Calls) -> None:
    for _ in range(MOST_WAITING + 1):
        calls.begin()
    assert not any(calls.ran_inline(MOST_WAITING + 1))


def test_no_call_runs_inline_while_a_thread_may_hold_the_permit(calls: Calls) -> None:
    gate = threading.Event()
    calls.begin("Recommend", work=gate.wait)
    calls.begin()
    calls.brief.process_one()
    gate.set()
    assert calls.ran_inline(2) == [False, False]


def test_fast_call_in_a_thread_does_not_stop_later_calls_running_inline(calls: Calls) -> None:
    first, second = threading.Event(), threading.Event()
    calls.begin("Recommend", work=first.wait)
    calls.begin(work=second.wait)
    calls.brief.process_one()
    first.set()
    until(lambda: not calls.threads.waiting_count, "the brief call to start")
    calls.begin()
    calls.brief.process_one()
    second.set()
    assert calls.ran_inline(3) == [False, True, False]


@pytest.mark.parametrize(("each_s", "is_proven"), [(0.9 * BRIEF_S, True), (1.1 * BRIEF_S, False)])
def test_waiting_for_earlier_calls_does_not_make_a_call_slow(
    each_s: float, is_proven: bool
) -> None:
    clock = ManualClock()
    streak = FastCallStreak(clock)
    for _ in range(PROVEN):
        clock.advance_s(each_s)
        streak.record(0.0)
    assert streak.is_reliably_brief == is_proven


def test_server_handles_fast_calls_inline_without_leaking_call_slots() -> None:
    def name(_request: bytes, _context: object) -> bytes:
        return threading.current_thread().name.encode()

    handlers = {"Name": grpc.unary_unary_rpc_method_handler(name)}
    generic = grpc.method_handlers_generic_handler("a.Pool", handlers)
    server = GrpcServer(
        "a.Pool",
        GrpcSettings("127.0.0.1", 0, threads=2, max_calls=8, max_message_bytes=1_000),
        lambda inner: inner.add_generic_rpc_handlers([generic]),
        never_waits=lambda _method, _body: True,
    )
    server.start()
    try:
        with grpc.insecure_channel(server.address) as channel:
            call = channel.unary_unary("/a.Pool/Name")
            found = [call(b"", timeout=30) for _ in range(300)]
    finally:
        assert server.stop(10.0)
    assert found[0] == b"pool"
    assert found.count(b"calls") > 2 * 8
