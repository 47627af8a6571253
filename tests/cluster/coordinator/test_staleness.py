"""Staleness is the time since training last updated the served weights, or confirmed that no examples were waiting."""

from __future__ import annotations

from dataclasses import replace

import pytest
from numpy.random import default_rng

from tests.cluster.status_page.synthetic import job_at
from trilith.base.clock import ManualClock
from trilith.cluster.coordinator.staleness import VersionClock, job_staleness_s
from trilith.cluster.coordinator.state.members import HEARD_WITHIN_S
from trilith.cluster.fleet.running_job import RunningJob
from trilith.cluster.status_page.health import find_problems
from trilith.cluster.status_page.history import StatusHistory
from trilith.cluster.status_page.incidents import IncidentLog
from trilith.serving.server.served_models import ModelsReport, ModelStatus
from trilith.worker.reporting.heartbeat import WorkerHeartbeat

TRAINING = WorkerHeartbeat(0, "process", "node", "", "learning")


def staleness_everywhere(world, job: RunningJob) -> list[float]:
    """Return the staleness of a response, the status, Prometheus, the page and the progress line."""
    snapshot = job.snapshot()
    history = StatusHistory()
    history.record(snapshot)
    return [
        world.cluster.replica_instances[0].program.replica.staleness_s(),
        snapshot.status.replicas[0].age_s,
        max(snapshot.replicas[0].counts.staleness_by_shard_s.values()),
        history.latest.staleness_s,
        job.progress(ended=False).staleness_s,
    ]


def test_staleness_rises_everywhere_during_a_pause_but_not_on_an_idle_stream(make_world):
    world = make_world(lengths={"p": 40}, replicas=1, sync_interval_s=0.25, pace_s=0.0)
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    job = RunningJob(world.coordinator, IncidentLog(world.scheduler))
    world.scheduler.sleep(20.0)
    assert max(staleness_everywhere(world, job)) < 2

    job.target.pause("training")
    world.stream.limit = 20
    world.scheduler.sleep(20.0)
    assert staleness_everywhere(world, job) == pytest.approx([20] * 5, abs=1.5)
    assert [problem.text for problem in find_problems(job.snapshot())] == ["Training is paused"]

    job.target.resume("training")
    world.train_to(20)
    world.scheduler.sleep(2.0)
    assert max(staleness_everywhere(world, job)) < 2


@pytest.mark.parametrize(
    "change",
    [{"stalled_s": 3.0}, {"unread": "no broker"}, {"phase": "waiting"}, {"phase": "failed"}, None],
)
def test_version_times_stop_with_any_worker_that_has_partitions_but_stay_unique(change):
    clock = ManualClock(1_000_000)
    times = VersionClock(clock)
    times.record(TRAINING)
    clock.advance_s(20.0)
    times.record(replace(TRAINING, worker=1))
    if change is not None:  # otherwise the worker is silent
        times.record(replace(TRAINING, **change))

    assert [times.next_time_us([0, 1]) for _ in range(2)] == [1_000_000, 1_000_001]
    assert times.next_time_us([1]) == clock.now_us()


def test_a_job_has_the_staleness_of_its_live_model_on_the_worst_ready_replica():
    first, second, *_ = job_at(900.0, default_rng(1)).replicas
    models = (ModelStatus("own", True, 0.1, 0, 0, 0), ModelStatus("new", True, 7.0, 0, 0, 0))
    promoted = replace(second, models=ModelsReport(live="new", models=models))
    down = replace(promoted, status=replace(promoted.status, ready=False))

    assert job_staleness_s([first, promoted]) == 7.0
    assert job_staleness_s([first, down]) == first.status.age_s
    assert job_staleness_s([down]) is None


@pytest.mark.parametrize("sync_interval_s", [0.25, 60.0])
def test_replicas_are_not_blamed_for_a_pause_that_has_ended(make_world, sync_interval_s):
    world = make_world(lengths={"p": 40}, replicas=1, sync_interval_s=sync_interval_s, pace_s=0.0)
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    job = RunningJob(world.coordinator, IncidentLog(world.scheduler))
    job.target.pause("training")
    world.scheduler.sleep(75.0)

    job.target.resume("training")
    for _ in range(60):
        assert find_problems(job.snapshot()) == []
        world.scheduler.sleep(1.0)
    assert job.snapshot().status.replicas[0].age_s < sync_interval_s + 2


def test_a_version_counts_as_backdated_until_replicas_can_have_reported_the_next():
    clock = ManualClock(1_000_000)
    times = VersionClock(clock)
    times.record(replace(TRAINING, phase="held"))
    clock.advance_s(30.0)
    times.next_time_us([0])
    clock.advance_s(300.0)
    assert times.backdated_s() == 30

    times.record(TRAINING)
    times.next_time_us([0])
    assert times.backdated_s() == 30
    clock.advance_s(HEARD_WITHIN_S + 1)
    assert times.backdated_s() == 0
