"""Changes that outgrow their memory are saved early, and training pauses while they cannot be saved."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from tests.cluster.coordinator.scripted import Job
from tests.simulation.served import served_counts
from trilith.base.clock import ManualClock
from trilith.base.errors import PsError, StoreError, StoreUnavailableError
from trilith.cluster.coordinator import schedule
from trilith.cluster.coordinator.checkpointing.unsaved_changes import UnsavedChanges
from trilith.ps.server.shard_server import ShardServer

MIB = 1 << 20
LENGTHS = {"p": 1_000}
# The stream's 1,005 rows fit into this limit, but their changes do not fit into its budget.
MEMORY_ROWS = 1_100


def leader_status(unsaved_mib, limit_mib, fill):
    status = SimpleNamespace(memory_limit_bytes=limit_mib and limit_mib * MIB, memory_fill=fill)
    return SimpleNamespace(unsaved_bytes=unsaved_mib * MIB, status=status)


def observe(unsaved, job, statuses, polled_s=0.0):
    names = [leader.instance.name for leader in job.leaders.by_shard().values()]
    unsaved.observe(dict(zip(names, statuses, strict=True)), polled_s)
    return unsaved.save_due.is_set(), unsaved.pauses_training


@pytest.mark.parametrize(
    ("unsaved_mib", "limit_mib", "fill", "is_one_process", "expected"),
    [
        (81, 1_024, 1.0, False, (False, False)),
        (82, 1_024, 1.0, False, (True, False)),
        (164, 1_024, 1.0, False, (True, True)),
        (
            81,
            1_024,
            3.0,
            False,
            (False, False),
        ),  # rows beyond a lowered limit take nothing from the changes
        (184, 1_024, 0.0, False, (False, False)),
        (185, 1_024, 0.0, False, (True, False)),
        (56, 1_024, 1.0, True, (False, False)),
        (57, 1_024, 1.0, True, (True, False)),
        (9_999, None, 0.0, False, (False, False)),
    ],
)
def test_the_memory_that_rows_leave_free_decides_when_to_save_and_pause(
    unsaved_mib, limit_mib, fill, is_one_process, expected
):
    job = Job(ManualClock(), shards=2)
    job.fleet.shared_cpu_count = 2 if is_one_process else None
    statuses = [leader_status(unsaved_mib, limit_mib, fill)] * 2
    assert observe(UnsavedChanges(job), job, statuses) == expected


def test_a_poll_from_before_a_save_requests_no_second_save():
    job = Job(ManualClock())
    unsaved = UnsavedChanges(job)
    statuses = [leader_status(100, 1_024, 1.0)]
    job.clock.advance_s(5)
    unsaved.record_save_attempt()
    assert observe(unsaved, job, statuses, polled_s=4.0) == (False, False)
    assert observe(unsaved, job, statuses, polled_s=5.0) == (True, False)


def test_a_replaced_leader_does_not_pause_training():
    job = Job(ManualClock())
    unsaved = UnsavedChanges(job)
    unsaved.observe({"replaced": leader_status(9_999, 1_024, 1.0)}, polled_s=0.0)
    assert not unsaved.pauses_training


@pytest.fixture(params=[False, True], ids=["cluster", "local"])
def world(request, make_world):
    """Return a job that syncs and saves once an hour, and whose shard has no memory to spare."""
    world = make_world(
        lengths=LENGTHS,
        shards=1,
        standbys=1,
        replicas=1,
        memory_rows=MEMORY_ROWS,
        saves_early=True,
        sync_interval_s=3_600.0,
        checkpoint_every_s=3_600.0,
        is_local=request.param,
    )
    world.stream.limit = 0
    world.start()
    world.scheduler.sleep(3.0)
    return world


def test_many_changes_are_saved_and_served_before_the_interval_ends(world):
    world.train_to(900)
    world.scheduler.sleep(3.0)
    assert world.newest().positions["p"] > 700
    assert len(served_counts(world.cluster.replica_instances[0].program.replica, LENGTHS)) > 700
    world.finish_and_check()


def pause_with_a_full_store(world):
    world.cluster.store.is_full = True
    world.stream.limit = None
    world.until(lambda: any("training is paused" in text for text in world.messages), "it warns")
    paused_at = world.position("p")
    world.scheduler.sleep(20.0)
    assert world.position("p") == paused_at < LENGTHS["p"]


def test_training_pauses_until_the_store_recovers(world):
    pause_with_a_full_store(world)
    assert sum("training is paused" in text for text in world.messages) == 1
    world.cluster.store.is_full = False
    world.finish_and_check()


def test_a_worker_that_waits_for_a_save_confirms_a_barrier(world):
    pause_with_a_full_store(world)
    job = world.coordinator.job
    number = job.barrier.request_pause()
    world.until(lambda: job.members.last_heartbeat(0).barrier == number, "the worker confirms")


def test_a_new_coordinator_resumes_paused_workers(world):
    pause_with_a_full_store(world)
    world.cluster.store.is_full = False
    world.replace_coordinator()
    world.finish_and_check()


@pytest.mark.parametrize("replicas", [0, 1])
def test_only_a_job_that_serves_waits_forever_for_its_store(make_world, monkeypatch, replicas):
    monkeypatch.setattr(schedule, "_LONGEST_PAUSE_S", 60.0)
    world = make_world(
        lengths=LENGTHS,
        shards=1,
        replicas=replicas,
        memory_rows=MEMORY_ROWS,
        saves_early=True,
        sync_interval_s=3_600.0,
        checkpoint_every_s=3_600.0,
    )
    world.stream.limit = 0
    world.start()
    world.scheduler.sleep(3.0)
    pause_with_a_full_store(world)
    assert world.coordinator.failure is None

    world.scheduler.sleep(60.0)

    assert isinstance(world.coordinator.failure, StoreError) == (replicas == 0)


@pytest.mark.parametrize("error", [PsError("no memory"), StoreUnavailableError("no space")])
def test_a_job_that_does_not_serve_ends_if_one_shard_cannot_save(make_world, monkeypatch, error):
    monkeypatch.setattr(schedule, "_LONGEST_PAUSE_S", 30.0)
    save = ShardServer.save

    def fail_on_first_shard(server, *args):
        if server.hello().shard == 0:
            raise error
        return save(server, *args)

    world = make_world(
        lengths=LENGTHS,
        shards=2,
        replicas=0,
        memory_rows=MEMORY_ROWS // 2,
        saves_early=True,
        sync_interval_s=3_600.0,
        checkpoint_every_s=3_600.0,
    )
    world.stream.limit = 0
    world.start()
    world.scheduler.sleep(3.0)
    monkeypatch.setattr(ShardServer, "save", fail_on_first_shard)
    world.stream.limit = None
    world.until(lambda: any("training is paused" in text for text in world.messages), "it warns")

    world.scheduler.sleep(30.0)

    assert str(error) in str(world.coordinator.failure)
