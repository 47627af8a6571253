"""The aligner, driven step by step with a manual clock."""

from __future__ import annotations

import numpy as np
import pytest

from tests.ps.net.frames import round_trip
from trilith.ps.exchange import messages
from trilith.ps.shard.alignment import (
    BARRIER_PASSED,
    LEFT_BEHIND,
    Aligner,
    Membership,
    Report,
    TrainedProgress,
    Window,
)

TIMEOUT_S = 15.0
BATCH = 64
MATURE = 10**9


class Job:
    """Workers that each read the partition of their name."""

    def __init__(self, names, drift_ticks=None, records=MATURE):
        self.aligner, self.now_s, self.records = Aligner(), 0.0, records
        self.event_ts_us = 0
        self._count, self._drift_ticks, self._joined = len(names), drift_ticks, set()

    def report(self, name, state, *ticks, generation=1, partitions=None, is_live=False, stage=0):
        key, member = (generation, name), None
        if key not in self._joined:
            self._joined.add(key)
            own = partitions or (name,)
            member = Membership(own, self._count, stage, BATCH, self._drift_ticks, TIMEOUT_S)
        report = Report(key, state, ticks, ticks[-1] if ticks else 0, is_live, member)
        return self.aligner.report(
            report, self.now_s, TrainedProgress(self.records, self.event_ts_us)
        )

    def ask(self, name, *ticks, **options):
        return self.report(name, "waiting", *ticks, **options)


def in_one_window():
    """Return a job whose workers a and b have trained on the ticks up to 20."""
    job = Job("ab")
    assert job.ask("a", 10, 20) is None
    assert job.ask("b", 12, 30) == job.ask("a", 10, 20) == Window(20, has_barrier=True)
    assert job.report("a", "read") is None
    assert job.report("b", "read") is not None
    assert job.report("a", "read") is not None
    return job


def test_the_next_window_opens_when_all_workers_have_finished_the_last():
    job = in_one_window()
    assert job.ask("a", 21, 40) is None
    assert job.ask("b", 25, 35) == Window(35, has_barrier=True)


def test_a_request_for_the_next_window_passes_the_barrier():
    job = in_one_window()
    job.ask("a", 21, 30)
    assert job.ask("b", 21, 30) == job.ask("a", 21, 30)
    assert job.ask("a", 500, 600) is None
    assert job.ask("b", 31, 40) == Window(40, has_barrier=True)
    assert job.ask("a", 500, 600) == BARRIER_PASSED
    assert job.ask("a", 500, 600) is None


def test_a_worker_that_was_skipped_while_working_learns_of_it_before_it_rejoins():
    job = in_one_window()
    job.ask("a", 21, 30)
    job.now_s += TIMEOUT_S + 1
    assert job.ask("a", 21, 30) is not None
    assert job.ask("b", 500, 600) == LEFT_BEHIND
    assert job.ask("b", 500, 600) is None


def test_the_version_changes_only_if_a_waiting_worker_can_proceed():
    job = Job("abc")
    job.ask("c", 500, 600)
    job.ask("a", 10, 20)
    assert job.aligner.version == 0
    assert job.ask("b", 10, 20) == job.ask("a", 10, 20) == Window(20, has_barrier=True)
    version = job.aligner.version
    assert version > 0

    job.report("a", "idle")
    for tick in range(21, 400, 10):
        assert job.ask("b", tick, tick + 9) is not None
    assert job.aligner.version == version
    job.report("b", "idle")
    assert job.aligner.version > version


def test_a_sign_of_life_does_not_hide_that_a_worker_waits_for_its_window():
    job = Job("ab", drift_ticks=5)
    assert job.ask("a", 10, 20) is None
    assert job.report("a", "read") is not None
    job.ask("b", 10, 20)
    assert job.aligner.version > 0


def test_a_worker_with_later_records_waits_outside_the_window():
    job = Job("ab")
    job.ask("b", 500, 600)
    assert job.ask("a", 10, 20) == Window(20, has_barrier=True)
    assert job.report("a", "read") is not None
    job.now_s = 10 * TIMEOUT_S
    assert job.ask("a", 21, 30) is not None
    assert job.ask("b", 500, 600) is None


@pytest.mark.parametrize(("step", "end"), [(1, 128), (10, 901), (1_000, 32_000)])
def test_a_window_with_statistics_lasts_half_an_hour_unless_it_is_nearly_empty(step, end):
    job, ticks = Job("ab"), [1, *(step << power for power in range(1, 8))]
    job.ask("a", *ticks)
    assert job.ask("b", *ticks).end == end


def test_window_of_one_time_step_needs_no_barrier_and_allows_many_batches():
    job = Job("ab")
    job.ask("a", 7, 7)
    assert job.ask("b", 7, 7) == Window(7)
    assert [job.ask("a", 7, 7) for _ in range(3)] == [Window(7)] * 3


def test_idle_worker_blocks_no_others_and_its_late_records_keep_statistics():
    job = in_one_window()
    job.report("b", "idle")
    assert job.ask("a", 100, 100) == Window(100)
    job.report("a", "idle")
    assert job.ask("b", 50, 50) == Window(50)


@pytest.mark.parametrize("hangs_before_reading", [False, True])
def test_a_silent_worker_is_skipped_and_gets_no_statistics_until_it_catches_up(
    hangs_before_reading,
):
    job = in_one_window()
    if hangs_before_reading:
        job.ask("b", 21, 30)
        assert job.ask("a", 21, 30) is not None
    state = ("read",) if hangs_before_reading else ("waiting", 100, 100)
    assert job.report("a", *state) is None
    job.now_s += TIMEOUT_S - 1
    assert job.report("a", *state) is None
    job.now_s += 2
    assert job.report("a", *state) is not None
    assert job.ask("a", 100, 100) == Window(100)
    assert job.report("b", "read").is_behind
    assert job.ask("b", 40, 50) == Window(99, is_behind=True)
    assert job.ask("a", 101, 101) == Window(101)
    assert job.ask("b", 101, 101) == Window(101)
    assert job.ask("a", 102, 102) is None
    assert job.aligner.batches_behind == 1


def test_pause_of_the_whole_job_skips_no_worker():
    job = in_one_window()
    job.now_s += 100 * TIMEOUT_S
    assert job.ask("a", 21, 40) is None


def test_a_worker_that_never_starts_is_awaited_for_the_timeout_only():
    job = Job("ab")
    assert job.ask("a", 5, 5) is None
    job.now_s += TIMEOUT_S + 1
    assert job.ask("a", 5, 5) == Window(5)
    assert job.ask("b", 2, 2) is None
    job.report("a", "idle")
    assert job.ask("b", 2, 2).is_behind


def test_dead_workers_partitions_are_awaited_until_reassigned():
    job = Job("abc")
    for name in "abc":
        job.ask(name, 10, 10)
    assert job.ask("a", 10, 10) == job.ask("b", 10, 10) == Window(10)
    assert job.ask("a", 11, 11) is None
    assert job.ask("b", 11, 11) is None
    assert job.ask("b", 10, 10, generation=2, partitions=("b", "c")) == Window(10)
    assert job.ask("b", 11, 11, generation=2) == Window(11)
    assert job.ask("c", 11, 11).is_behind


def test_lagging_worker_delays_a_real_time_worker_only_until_the_timeout():
    job = in_one_window()
    for second in range(int(TIMEOUT_S) + 1):
        job.now_s = second
        assert job.ask("a", 9_000, 9_000, is_live=True) is None
        assert job.ask("b", 30 + second, 30 + second) is not None
    job.now_s += 1
    assert job.ask("a", 9_000, 9_000, is_live=True) == Window(9_000)


def test_a_worker_that_was_behind_is_still_behind_after_a_restart():
    job = Job("ab")
    job.event_ts_us = 199_000_000
    assert job.ask("a", 100, 100) is None
    assert job.ask("b", 99, 99).is_behind
    assert job.ask("b", 100, 100) == Window(100)


def test_alignment_resets_when_the_next_training_stage_starts():
    job = in_one_window()
    job.ask("live-a", 3, 3, generation=2, stage=1)
    assert job.ask("live-b", 3, 3, generation=2, stage=1) == Window(3)


def test_batch_size_is_divided_among_workers_early_in_training():
    sizes = []
    for records in (0, 1_024 * 2 * BATCH, MATURE):
        job = Job("abcd", drift_ticks=30, records=records)
        sizes.append([job.ask(name, 1, 1) for name in "abcd"][-1].batch_size)
    assert sizes == [BATCH // 4, BATCH // 2, None]


@pytest.mark.parametrize("seed", range(40))
def test_no_batch_reads_updates_from_a_later_event_time_under_any_schedule(seed):
    """Workers take random turns, and some pause for longer than the timeout."""
    rng = np.random.default_rng(seed)
    names = "abcd"
    job, pushed, checked = Job(names), -1, 0
    left = {name: sorted(rng.integers(1, 300, rng.integers(5, 80)).tolist()) for name in names}

    def worker(name):
        nonlocal pushed, checked
        ticks = left[name]
        window = None
        while ticks:
            while window in (None, BARRIER_PASSED, LEFT_BEHIND):
                window = job.ask(name, *ticks[:4:3])
                yield
            batch = [tick for tick in ticks[:4] if tick <= window.end]
            fits = len(ticks) <= 4 or ticks[4] > window.end or not window.has_barrier
            batch = batch if fits else [tick for tick in ticks if tick <= window.end]
            seen = pushed

            # Either report passes the barrier.
            later = ticks[len(batch) :][:4:3] if rng.random() < 0.7 else []
            state = "waiting" if later else "read"
            while (response := job.report(name, state, *later)) is None:
                yield
            if response.is_behind and not window.is_behind:
                window = None
                continue
            assert window.is_behind or seen <= batch[0]
            checked += not window.is_behind
            yield
            pushed = max(pushed, batch[-1])
            window = response if later else None
            del ticks[: len(batch)]
        job.report(name, "idle")

    running, asleep_until = {name: worker(name) for name in names}, dict.fromkeys(names, 0.0)
    while running:
        job.now_s += 0.1
        assert job.now_s < 2_000
        name = str(rng.choice(list(running)))
        if job.now_s < asleep_until[name]:
            continue
        if rng.random() < 0.003 * (seed % 2):
            asleep_until[name] = job.now_s + 2 * TIMEOUT_S
        if next(running[name], "ended") == "ended":
            del running[name]
    assert checked
    assert seed % 2 or job.aligner.batches_behind == 0


@pytest.mark.parametrize(
    "report",
    [
        Report((3, "a"), "idle"),
        Report((3, "a"), "waiting", (5, 9), 4, True, Membership(("a", "b"), 7, 1, 64, None, 1.5)),
    ],
)
def test_reports_and_windows_round_trip_through_serialization(report):
    assert messages.decode_report(round_trip(messages.encode_report(report, 0.25))) == (
        report,
        0.25,
    )
    for window in (None, Window(-1), Window(8, 16, has_barrier=True, is_behind=True)):
        assert messages.decode_window(round_trip(messages.encode_window(window))) == window
