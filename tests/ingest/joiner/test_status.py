"""A joiner that gets on, or has nothing to do, does not stand still; one that hangs, or waits without end, does."""

from __future__ import annotations

from trilith.base.clock import ManualClock
from trilith.ingest.joiner.records import JoinCounts
from trilith.ingest.joiner.status import JoinStallDetector

TIMEOUT_S = 25.0
WAITING = JoinCounts(impressions=3)


def make_watch() -> tuple[ManualClock, JoinStallDetector]:
    clock = ManualClock()
    watch = JoinStallDetector(clock)
    watch.mark_started(TIMEOUT_S)
    return clock, watch


def stall_after(
    clock: ManualClock, watch: JoinStallDetector, seconds: int, held_back_s: float = 0.0
) -> float:
    """For how long it has stood still, after so many steps of a second in which no time passed for it."""
    for _ in range(seconds):
        clock.advance_s(1.0)
        watch.record(WAITING, 7, held_back_s)
    return watch.state.stalled_s


def test_hung_step_is_reported_within_seconds() -> None:
    clock, watch = make_watch()
    watch.record(JoinCounts(), 0)
    clock.advance_s(6.0)
    assert watch.state.stalled_s == 6.0
    watch.record(JoinCounts(), 0)
    assert watch.state.stalled_s == 0.0


def test_watermark_waiting_for_an_idle_partition_or_pause_is_not_a_stall() -> None:
    clock, watch = make_watch()
    watch.record(WAITING, 7)
    assert stall_after(clock, watch, 25) == 0.0
    assert stall_after(clock, watch, 30, held_back_s=60.0) == 0.0
    assert stall_after(clock, watch, 1) == 56.0
    watch.record(WAITING, 8)
    assert watch.state.stalled_s == 0.0


def test_joiner_without_pending_impressions_is_never_stalled() -> None:
    clock, watch = make_watch()
    for _ in range(1_000):
        clock.advance_s(1.0)
        watch.record(JoinCounts(impressions=2, examples=2), 7)
    assert watch.state.stalled_s == 0.0


def test_fault_is_reported_until_joining_resumes() -> None:
    _, watch = make_watch()
    watch.record_failure("the disk is full")
    assert watch.state.fault == "the disk is full"
    watch.mark_started(TIMEOUT_S)
    assert watch.state.fault == ""
