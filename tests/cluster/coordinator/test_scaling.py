"""The numbers of workers and replicas change while a job runs."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from tests.cluster.coordinator.scripted import Job
from trilith.base.errors import OperationCancelledError, SpecError
from trilith.cluster.coordinator import pace
from trilith.cluster.coordinator.operation_tracker import OperationTracker
from trilith.cluster.coordinator.operations.scaling import scale
from trilith.cluster.coordinator.reports import ScaleReport
from trilith.cluster.coordinator.status import unusable_processes


def test_scaling_trains_and_counts_each_example_once(make_world):
    world = make_world(replicas=1, staleness=1, lengths=dict.fromkeys("pqr", 200))
    job = world.start().job
    for step, count in enumerate((3, 1, 2, 1), 1):
        world.train_past(35 * step)
        world.target.scale(workers=count, replicas=count)
        world.until(
            lambda count=count: set(job.ownership.partition_owners().values()) == set(range(count)),
            "every worker has partitions",
        )
    world.scheduler.sleep(15.0)
    assert unusable_processes(job) == {}
    assert len(world.target.status().replicas) == 1
    world.finish_and_check()
    assert job.members.merged_state().examples == 600


def test_cancelled_scaling_changes_nothing(make_world):
    world = make_world(replicas=1)
    coordinator = world.start()
    with coordinator.operations.turn:
        scaling = world.in_background(lambda: world.target.scale(workers=2, replicas=2))
        world.scheduler.sleep(3.0)
        assert set(coordinator.job.ownership.partition_owners().values()) == {0}
        assert len(world.target.status().replicas) == 1
        world.target.cancel("scale")
    with pytest.raises(OperationCancelledError):
        scaling.result()
    assert world.cluster.size == (1, 1)
    world.finish_and_check()


def test_running_workers_adopt_the_heartbeat_interval_of_the_new_size(make_world, monkeypatch):
    monkeypatch.setattr(pace, "_PROMPT_WORKERS", 1)
    monkeypatch.setattr(pace, "_HEARTBEATS_PER_S", 1)
    world = make_world()
    members = world.start().job.members
    world.target.scale(workers=3)
    world.until(lambda: 0 in members.recent_heartbeats(2.0), "worker 0 has reported")
    world.until(lambda: 0 not in members.recent_heartbeats(2.0), "worker 0 reports less often")


@pytest.mark.parametrize(
    ("replicas", "wanted", "message"),
    [
        (1, {"workers": 0}, "from 1 to 1,024"),
        (1, {"replicas": 257}, "from 1 to 256"),
        (0, {"replicas": 1}, "start it with trilith serve"),
        (1, {"replicas": 2}, "resume publishing first"),
    ],
)
def test_impossible_requests_are_rejected(make_world, replicas, wanted, message):
    world = make_world(replicas=replicas)
    world.start()
    world.target.pause("publishing")
    with pytest.raises(SpecError, match=message):
        world.target.scale(**wanted)


@pytest.mark.parametrize(
    ("workers", "copies", "size", "pauses"),
    [
        (None, None, (2, 6), False),
        (1, None, (1, 6), True),
        (1_024, 64, (1_024, 192), False),
        (None, 1, (2, 3), False),
    ],
)
def test_scaling_replicates_embedding_shards_and_pauses_only_to_remove_workers(
    scheduler, workers, copies, size, pauses
):
    job, barriers = Job(scheduler, workers=2), []
    job.processes.clear()
    job.fleet.replicas, job.plan.serve.parts, job.plan.cluster = (
        6,
        3,
        SimpleNamespace(start_timeout_s=30.0),
    )
    job.fleet.scaling.return_value = nullcontext(lambda: barriers.append(job.barrier.request_id))
    operations = OperationTracker(scheduler, job.notify)
    with operations.track("scale") as requested:
        report = scale(
            SimpleNamespace(job=job, plan=job.plan, operations=operations, manual_scalings=0),
            workers,
            copies,
            requested,
        )
    assert job.fleet.scaling.call_args.args[:3] == (*size, 600)
    assert (report, barriers) == (ScaleReport(size[0], size[1] // 3, 0), [1 if pauses else None])
