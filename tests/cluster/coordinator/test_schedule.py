"""Intervals: nothing is missed for being early, nothing comes in bursts."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.cluster.coordinator.scripted import Attempts, Job, heartbeat
from trilith.base.errors import FencedError
from trilith.cluster.coordinator.schedule import IntervalTimer, Schedule
from trilith.ps.store.settings import StoreSection
from trilith.worker.guard.settings import GuardSection


def due_polls(every_s: float, polls: list[float]) -> list[float]:
    """The polls at which it was due, of an interval that begins at 0."""
    interval = IntervalTimer(every_s, 0.0)
    return [now_s for now_s in polls if interval.is_due(now_s)]


@given(jitter=st.lists(st.floats(-0.15, 0.15), min_size=1, max_size=60))
def test_task_runs_at_every_poll_if_polls_are_one_interval_apart(jitter: list[float]) -> None:
    polls = [1.0 + i + late for i, late in enumerate(jitter)]
    assert due_polls(1.0, polls) == polls


@given(
    every=st.floats(1.0, 20.0), jitter=st.lists(st.floats(-0.15, 0.15), min_size=50, max_size=200)
)
def test_schedule_is_due_at_the_requested_rate(every: float, jitter: list[float]) -> None:
    polls = [1.0 + i + late for i, late in enumerate(jitter)]
    assert abs(len(due_polls(every, polls)) - len(polls) / every) <= 2


@given(
    every=st.floats(0.1, 10.0),
    gaps=st.lists(st.sampled_from([0.01, 0.1, 1.0, 5.0, 100.0]), max_size=100),
)
def test_missed_ticks_do_not_cause_a_burst(every: float, gaps: list[float]) -> None:
    polls = [0.0]
    for gap in gaps:
        polls.append(polls[-1] + gap)
    found = due_polls(every, polls)
    assert all(third - first >= every / 2 for first, third in zip(found, found[2:], strict=False))


@pytest.mark.parametrize("every", [0.0, 0.001])
def test_task_runs_at_every_poll_if_its_interval_is_shorter_than_the_poll_gap(every: float) -> None:
    polls = [i / 7 for i in range(1, 50)]
    assert due_polls(every, polls) == polls


@pytest.mark.parametrize(
    ("polls", "due"),
    [
        ([*range(10), 9.75], [9.75]),
        ([*range(10), 9.6], []),
        ([4, 8], [8]),
        ([6.5], []),
        ([7], [7]),
        (list(range(100, 117)), [100, 105, 115]),
    ],
)
def test_task_runs_at_the_poll_closest_to_its_due_time(polls, due):
    assert due_polls(10.0, polls) == due


def run_schedule_task(job, task, checkpoints, seconds, is_worth_saving=lambda _: True):
    job.clock.spawn(task, getattr(Schedule(job, checkpoints, is_worth_saving), task))
    job.clock.sleep(seconds)


@pytest.mark.parametrize(
    ("workers", "every_s", "delay_s"),
    [(1, None, 1), (1, 0.5, 0.5), (1, 15.0, 15), (100, 1.0, 5), (1, 1e-9, 0.005)],
)
def test_checkpoints_follow_their_interval_unless_they_are_not_worth_saving(
    scheduler, workers, every_s, delay_s
):
    job, attempts, is_wanted = (
        Job(scheduler, workers=workers),
        Attempts(scheduler),
        Mock(return_value=True),
    )
    job.plan.store = StoreSection("store", every_s)
    run_schedule_task(job, "checkpoint_loop", Mock(commit=attempts), 4.5 * delay_s, is_wanted)
    is_wanted.return_value = False
    scheduler.sleep(3 * delay_s)
    assert np.diff(attempts.times_s) == pytest.approx([delay_s] * 3, rel=0.02)


@pytest.mark.parametrize(
    ("mib", "busy", "settings", "delay_s"),
    [
        (0.9, [0], {}, 1),
        (98, [1], {}, 20),
        (98, [1, 1], {}, 11),
        (98, [0.02], {}, 11),
        (999, [1], {}, 50),
        (999, [1], {"guard": Mock(window_s=15.0)}, 15),
        (999, [1], {"every_s": 2.0}, 2),
        (999, [1], {"unsaved_mib": 383}, 50),
        (999, [1], {"unsaved_mib": 384}, 1),
        (0.9, [1], {"is_live": False}, 1),
        (98, [1, 1], {"is_live": False}, 98),
        (98, [0.02], {"is_live": False}, 11),
        (999, [1], {"is_live": False}, 600),
        (999, [1], {"is_live": False, "guard": Mock(window_s=90.0)}, 90),
        (999, [1], {"is_live": False, "every_s": 2.0}, 2),
        (999, [1], {"is_live": False, "unsaved_mib": 384}, 1),
    ],
)
def test_default_interval_grows_with_the_size_of_checkpoints(
    scheduler, mib, busy, settings, delay_s
):
    job = Job(scheduler, workers=len(busy), is_live=settings.get("is_live", True))
    attempts = Attempts(scheduler)
    job.plan.store = StoreSection("store", settings.get("every_s"))
    # Every job with event times has guard settings, even if it runs no guard.
    job.plan.guard = settings.get("guard", GuardSection())
    job.plan.active_guard = settings.get("guard")
    job.members.worker_heartbeats = lambda: {
        worker: heartbeat(worker, stages={"compute": share * scheduler.monotonic_s()})
        for worker, share in enumerate(busy)
    }
    checkpoints = Mock(commit=lambda **_: attempts() or Mock(bytes_written=mib * 2**20))
    loop = Schedule(job, checkpoints, lambda _: True).checkpoint_loop
    scheduler.spawn("commit", lambda: loop(lambda: settings.get("unsaved_mib", 0) << 20))
    scheduler.sleep(3.5 * delay_s)
    assert attempts.delays_s[:2] == pytest.approx([delay_s] * 2, rel=0.02)


@pytest.mark.parametrize("workers", [1, 4])
def test_large_model_is_saved_ten_seconds_after_training_ends(scheduler, workers):
    job = Job(scheduler, workers=workers, is_live=False)
    job.plan.store = StoreSection("store")
    ends_s = scheduler.monotonic_s() + 100
    job.members.worker_heartbeats = lambda: {
        worker: heartbeat(worker, stages={"compute": min(scheduler.monotonic_s(), ends_s)})
        for worker in range(workers)
    }

    attempts = Attempts(scheduler)
    checkpoints = Mock(commit=lambda **_: attempts() or Mock(bytes_written=999 << 20))
    scheduler.spawn("commit", Schedule(job, checkpoints, lambda _: True).checkpoint_loop)
    scheduler.sleep(700)

    assert attempts.times_s[1] == pytest.approx(ends_s + 10, abs=1.5)


@pytest.mark.parametrize("is_local", [False, True])
def test_leaders_report_unsaved_changes_and_free_them_at_the_commit(
    make_world, monkeypatch, is_local
):
    monkeypatch.setattr("trilith.cluster.coordinator.checkpointing.checkpoints._RELEASE_BYTES", 1)
    world = make_world(lengths={"p": 40}, checkpoint_every_s=3_600.0, is_local=is_local)
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    world.coordinator.supervisor.poll_shards()
    assert world.coordinator.supervisor.unsaved.size_bytes > 0
    world.coordinator.checkpoints.commit()
    world.scheduler.sleep(1.5)
    assert world.coordinator.supervisor.unsaved.size_bytes == 0
    held = [server._held_shard for _, server in world.cluster.servers.values()]
    assert {shard.uncommitted.saved_cursor for shard in held} == {
        chain.cursor for chain in world.coordinator.job.store.chains
    }


def test_lease_is_renewed_every_five_seconds_until_it_is_taken_over(scheduler):
    job = Job(scheduler)
    attempts = job.store.renew_lease = Attempts(scheduler)
    run_schedule_task(job, "lease_loop", None, 11.0)
    attempts.error = FencedError("store", 1, 2)
    scheduler.sleep(60.0)
    assert attempts.delays_s == [5, 5]
    assert ["has taken over" in message for message in job.messages] == [True]


class Seals(Attempts):
    """The checkpoints of a job that trains without a pause."""

    def __init__(self, job, takes_s=0.0):
        super().__init__(job.clock)
        self.job, self.takes_s, self.seals, self.sealed_s, self.deadlines_s = (
            job,
            takes_s,
            0,
            0.0,
            set(),
        )

    def record(self):
        self.seals, self.sealed_s = self.seals + 1, self.clock.monotonic_s()
        self.job.members.changes += 1

    def seal(self, deadline_s):
        self()
        self.record()
        self.deadlines_s.add(deadline_s)
        self.clock.sleep(self.takes_s)


@pytest.mark.parametrize(
    ("every_s", "takes_s", "delay_s", "deadline_s"),
    [(0.25, 0, 0.25, 1), (4, 1, 4, 4), (4, 3, 5, 4)],
)
def test_publishing_follows_the_sync_interval_but_leaves_half_for_training(
    scheduler, every_s, takes_s, delay_s, deadline_s
):
    job = Job(scheduler)
    job.plan.serve.sync_interval_s, seals = every_s, Seals(job, takes_s)
    run_schedule_task(job, "run_seal_loop", seals, every_s + 3.5 * delay_s)
    assert (seals.delays_s, seals.deadlines_s) == ([delay_s] * 3, {deadline_s})


@pytest.mark.parametrize(("after_s", "delay_s"), [(1.9, 4), (2.1, 6.1), (3.5, 7.5)])
def test_checkpoint_late_in_the_sync_interval_replaces_the_next_publish(
    scheduler, after_s, delay_s
):
    job = Job(scheduler)
    job.plan.serve.sync_interval_s, seals = 4.0, Seals(job)
    run_schedule_task(job, "run_seal_loop", seals, 4 + after_s)
    seals.record()
    scheduler.sleep(4.5)
    assert seals.delays_s == [delay_s]
