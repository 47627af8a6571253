"""A job reports its progress through its history, and goes live only once a checkpoint holds all of it."""

from __future__ import annotations

from types import SimpleNamespace

import pyarrow as pa
import pytest

from tests.simulation.threads import Lock
from trilith.base.errors import FencedError, StoreUnavailableError
from trilith.cluster.coordinator.context import Lifecycle
from trilith.cluster.coordinator.history import HistorySwitch
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.memory import MemorySource
from trilith.ingest.sources.ordering.passes import partition_name_in_pass
from trilith.ingest.sources.staged import AbsentHistory, StagedSource
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.ps.block.block import Cursor
from trilith.worker.metrics.progress import HistoryProgress

HISTORY = "history@300000000/a"
FIRST_US, UNTIL_US = 100_000_000, 300_000_000
UNREADABLE = AbsentHistory(SourceError("live", 0, "unreadable"))


class Job:
    """The parts of a coordinator that a switch uses."""

    def __init__(self, scheduler, passes=1, live_us=UNTIL_US, store="store"):
        self.clock, self.messages, self.times_us = scheduler, [], []
        self.notify, self.lifecycle = self.messages.append, Lifecycle(self.messages.append)
        self.plan = SimpleNamespace(store=store, train=SimpleNamespace(passes=passes))
        self.is_in_history, self.has_read_all, self.skips = True, False, {}
        self.metrics_positions, self.saved, self.error = {}, {}, None
        self.ownership = self.members = self
        self.operating = Lock()
        history = MemorySource(pa.table({"at": [FIRST_US]}), ["at"])
        live = (
            MemorySource(pa.table({"at": pa.array([live_us], pa.int64())}), ["at"])
            if live_us != "unreadable"
            else UNREADABLE
        )
        source = StagedSource(history, live, EventTimeSpec("at", "us"), until_us=lambda: UNTIL_US)
        self.switch = HistorySwitch(self, source, self, self, self.operating)

    def worker_heartbeats(self):
        return {n: SimpleNamespace(event_ts_us=at) for n, at in enumerate(self.times_us)}

    def merged_state(self):
        return None

    def wait_for(self, holds, timeout_s):
        return self.clock.until(holds, timeout_s)

    def commit_all(self):
        if self.error is not None:
            raise self.error
        return SimpleNamespace(positions=self.saved, at=Cursor(1, 1))

    def revoke(self, _skips, _state, *, stage):
        self.is_in_history = stage != "live"

    def run(self, seconds):
        self.clock.spawn("history", self.switch.run)
        self.clock.sleep(seconds)
        return self


@pytest.mark.parametrize(
    ("share", "left_s", "text"),
    [
        (None, None, ""),
        (0.999, None, ": 99 %"),
        (0.5, 58.2, ": 50 %, live in about 59 s"),
        (0.5, 60, ": 50 %, live in about 1 min"),
        (0.5, 61, ": 50 %, live in about 2 min"),
        (0.5, 3_599, ": 50 %, live in about 60 min"),
        (0.5, 3_600, ": 50 %, live in about 1 h"),
        (0.5, 86_399, ": 50 %, live in about 24 h"),
        (0.5, 86_400, ": 50 %, live in about 1 d"),
    ],
)
def test_progress_is_rounded_down_and_time_left_is_rounded_up(share, left_s, text):
    assert str(HistoryProgress(share, left_s)) == f"catching up with history{text}"


def test_time_left_uses_the_speed_since_the_start_or_last_rollback(scheduler):
    job = Job(scheduler).run(5.0)

    def progress(*times_s):
        scheduler.sleep(10.0)
        job.times_us = [seconds * 1_000_000 for seconds in times_s]
        found = job.switch.progress()
        return pytest.approx((found.share, found.left_s), abs=0.01)

    assert progress(0) == (None, None)
    assert progress(140, 160, 0) == (0.25, None)
    assert progress(150) == (0.25, None)
    assert progress(200) == (0.5, 40)
    assert progress(50) == (0, None)
    assert progress(120) == (0.1, 90)
    assert progress(900) == (1, 0)
    job.is_in_history = False
    assert job.switch.progress() is None


def test_backfill_progress_in_later_passes_is_measured_in_records(scheduler):
    job = Job(scheduler, passes=4).run(1.0)
    job.times_us = [2 * UNTIL_US]
    job.metrics_positions = {
        HISTORY: 10,
        partition_name_in_pass(HISTORY, 1): 10,
        partition_name_in_pass(HISTORY, 2): 5,
    }
    assert job.switch.progress().share == 2.5 / 4


@pytest.mark.parametrize(
    ("live_us", "warnings"),
    [(UNTIL_US, 0), (1, 0), (None, 0), ("unreadable", 0), (UNTIL_US + 1, 1)],
)
def test_gap_between_backfill_and_live_stream_is_reported_once(scheduler, live_us, warnings):
    job = Job(scheduler, live_us=live_us).run(5.0)
    assert ["are not trained on" in message for message in job.messages] == [True] * warnings


@pytest.mark.parametrize(
    ("store", "saved", "is_live"),
    [
        ("store", {}, False),
        ("store", {HISTORY: 1}, True),
        ("store", {HISTORY: 2}, True),
        (None, {}, True),
    ],
)
def test_live_stream_starts_only_once_the_whole_backfill_is_checkpointed(
    scheduler, store, saved, is_live
):
    job = Job(scheduler, store=store)
    job.metrics_positions, job.saved = {HISTORY: 1, "history@300000000/empty": 0}, saved
    assert not job.switch.step()
    job.has_read_all = True
    with job.operating:
        assert not job.switch.step()
    assert job.is_in_history
    assert (job.switch.step(), job.is_in_history) == (is_live, not is_live)
    assert not job.switch.step()


@pytest.mark.parametrize("error", [StoreUnavailableError("down"), SourceError("live", 0, "down")])
def test_failed_switch_to_the_live_stream_is_reported_once_and_retried(scheduler, error):
    job = Job(scheduler)
    job.has_read_all, job.error = True, error
    assert not job.switch.step()
    job.run(3.0).error = None
    scheduler.sleep(0.5)
    failure, success = job.messages
    assert "cannot start yet" in failure
    assert "continuing with the live stream" in success


def test_replaced_coordinator_does_not_switch_to_the_live_stream(scheduler):
    job = Job(scheduler)
    job.has_read_all, job.error = True, FencedError("store", 1, 2)
    (message,) = job.run(3.0).messages
    assert "has taken over" in message
    assert job.is_in_history


def test_job_rolled_back_into_its_backfill_switches_to_the_live_stream_again(scheduler):
    job = Job(scheduler)
    job.has_read_all = True
    assert not job.run(3.5).is_in_history
    job.is_in_history = True
    scheduler.sleep(0.6)
    assert (job.is_in_history, len(job.messages)) == (False, 2)
