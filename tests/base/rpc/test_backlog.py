"""When a call would wait for too long: the longer its queue, and the less time callers have."""

from __future__ import annotations

import pytest

from trilith.base.clock import ManualClock
from trilith.base.rpc.backlog import LEAST_S, BacklogEstimator


class Queue:
    """So many calls wait for a server that answers one every 5 ms."""

    def __init__(self) -> None:
        self.waiting = 1
        self.clock = ManualClock()
        self.backlog = BacklogEstimator(self.clock, lambda: self.waiting)
        self.respond(500)

    def respond(self, calls: int, each_s: float = 0.005) -> None:
        """Answer some calls."""
        for _ in range(calls):
            self.clock.advance_s(each_s)
            self.backlog.record_response()

    def longest(self) -> int:
        """How many may wait so that one more is taken in."""
        for self.waiting in range(10_000):
            if self.backlog.exceeds_deadlines:
                return self.waiting - 1
        return self.waiting


def test_estimated_wait_is_the_duration_of_the_queued_calls() -> None:
    queue = Queue()
    queue.waiting = 30
    assert queue.backlog.wait_s == pytest.approx(0.15)


def test_idle_server_does_not_count_as_slow() -> None:
    queue = Queue()
    queue.waiting = 0
    queue.respond(1)
    queue.respond(100, each_s=10.0)
    queue.waiting = 30
    assert queue.backlog.wait_s < 0.15


def test_paused_server_does_not_count_as_slow() -> None:
    queue = Queue()
    queue.respond(1, each_s=60.0)
    queue.waiting = 30
    assert queue.backlog.wait_s < 0.5


def test_server_slowdown_is_detected() -> None:
    queue = Queue()
    queue.respond(200, each_s=2.0)
    assert queue.backlog.wait_s == pytest.approx(2.0, rel=0.01)


def test_queue_wait_is_limited_to_half_the_shortest_deadline() -> None:
    queue = Queue()
    queue.backlog.record_deadline(float("inf"))
    assert queue.longest() == 9_999
    queue.backlog.record_deadline(2.0)
    queue.backlog.record_deadline(5.0)
    assert queue.longest() == pytest.approx(200, abs=1)


def test_very_short_deadline_does_not_get_other_calls_rejected() -> None:
    queue = Queue()
    queue.backlog.record_deadline(0.001)
    assert queue.longest() == pytest.approx(LEAST_S * 200, abs=1)


@pytest.mark.parametrize(("periods", "most"), [(1, 200), (2, 6_000)])
def test_short_deadlines_are_forgotten(periods: int, most: int) -> None:
    queue = Queue()
    queue.backlog.record_deadline(2.0)
    for _ in range(periods):
        queue.clock.advance_s(2.0)
        queue.backlog.record_deadline(60.0)
    assert queue.longest() == pytest.approx(most, abs=1)
