"""Requests that do not arrive, and answers that nobody takes, do not stay for ever."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import pytest

from tests.ps.net.served import DEADLINE_S
from trilith.base.clock import ManualClock
from trilith.base.rpc.call_threads import CallThreadPool
from trilith.base.rpc.slow_clients import (
    BODY_S,
    CALL_TIMEOUT_S,
    MANY,
    MOMENT_S,
    SHORT_BODY_S,
    UnfinishedCalls,
    UnreadResponses,
)

if TYPE_CHECKING:
    from collections.abc import Callable


class Call:
    """A call as gRPC has it; `over` is called when the client has the answer."""

    def __init__(self, left_s: float = float("inf")) -> None:
        self._left_s = left_s
        self.over: Callable[[], None] | None = None
        self.is_ended = False

    def time_remaining(self) -> float:
        return self._left_s

    def add_callback(self, callback: Callable[[], None]) -> bool:
        self.over = callback
        return True

    def cancel(self) -> None:
        self.is_ended = True


def test_call_with_an_unread_response_is_terminated() -> None:
    clock = ManualClock()
    untaken = UnreadResponses(clock)
    calls: list[Any] = [Call(), Call(), Call(left_s=1.0)]
    for call in calls:
        untaken.add(call)
    assert calls[2].over is None  # gRPC ends it at its deadline
    calls[1].over()
    clock.advance_s(CALL_TIMEOUT_S - 1)
    untaken.check_timeouts()
    assert not calls[0].is_ended
    clock.advance_s(1)
    untaken.check_timeouts()
    assert [call.is_ended for call in calls] == [True, False, False]


class Awaited:
    """A call whose request is awaited in a thread of its own, until it is ended."""

    def __init__(self) -> None:
        self.is_ended = threading.Event()
        self.began = threading.Event()

    def cancel(self) -> None:
        self.is_ended.set()


@pytest.mark.system
@pytest.mark.parametrize(("count", "time_s"), [(MANY, BODY_S), (MANY + 1, SHORT_BODY_S)])
def test_request_timeout_shrinks_when_many_requests_are_pending(count: int, time_s: float) -> None:
    clock = ManualClock()
    threads = CallThreadPool(count, 2 * count, "test")
    unfinished = UnfinishedCalls(clock, threads)
    calls = [Awaited() for _ in range(count)]

    def wait(call: Any) -> None:
        unfinished.add(call, threads.current_call)
        call.began.set()
        assert call.is_ended.wait(DEADLINE_S)

    done = [threads.submit(wait, call) for call in calls]
    for call in calls:
        assert call.began.wait(DEADLINE_S)
    unfinished.check_timeouts()
    assert all(job.is_counted for job in done)
    clock.advance_s(MOMENT_S)
    unfinished.check_timeouts()
    assert not any(job.is_counted for job in done)  # detached: gRPC counts them no longer
    clock.advance_s(time_s - 2 * MOMENT_S)
    unfinished.check_timeouts()
    assert not any(call.is_ended.is_set() for call in calls)
    clock.advance_s(MOMENT_S)
    unfinished.check_timeouts()
    ended = [call.is_ended.is_set() for call in calls]
    assert ended == [True] * (count if count <= MANY else count - MANY) + [False] * (
        0 if count <= MANY else MANY
    )
    for call in calls:
        call.cancel()
    threads.shutdown()
