"""The checkpoints that a coordinator commits, and how it handles failures while saving."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from tests.cluster.coordinator.world import NEVER_S, TIMEOUT_S
from tests.simulation.stream import specs_for
from tests.simulation.threads import Event
from trilith.base.errors import (
    BlockGapError,
    IncompatibleModelError,
    JobBusyError,
    StoreInUseError,
    StoreUnavailableError,
)
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.records.lease import StoreLease
from trilith.ps.store.resume import ResumeSpec
from trilith.ps.store.writer import StoreWriter
from trilith.worker.accounting.state import WorkerState

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.cluster.coordinator.world import World


def test_every_checkpoint_is_a_consistent_model(make_world: Callable[..., World]) -> None:
    world = make_world(shards=3, workers=2, checkpoint_every_s=0.05, lengths={"p": 200, "q": 150})
    world.start()
    world.finish_and_check()
    catalog = CheckpointCatalog(world.cluster.store)
    checkpoints = catalog.checkpoints()
    epochs = [checkpoint.at.epoch for checkpoint in checkpoints]
    assert len(epochs) >= 4
    assert epochs == sorted(set(epochs))
    for checkpoint in checkpoints:
        manifest = catalog.read(checkpoint.at)
        assert not manifest.skips
        world.checker.check_checkpoint(manifest)
        # Workers report no state before their first batch.
        counted = WorkerState.decode(manifest.worker).positions if manifest.positions else {}
        for partition, position in manifest.positions.items():
            assert counted[partition] >= position


@pytest.mark.parametrize(("lost", "ends_job"), [(1, False), (1_000, True)])
def test_blocks_that_the_coordinator_cannot_read_are_not_committed(
    make_world: Callable[..., World], lost: int, ends_job: bool
) -> None:
    world = make_world(shards=2, checkpoint_every_s=0.05)
    store, dropped = world.cluster.store, list[str]()

    def drop(name: str, is_written: bool) -> None:
        if is_written and name.startswith("blocks/shard-0001") and len(dropped) < lost:
            dropped.append(name)
            del store._files[name]

    store.observers.append(drop)
    schedule = world.start().schedule
    if ends_job:
        world.until(lambda: schedule.state_error, "the job has failed")
        assert f"{dropped[-1]} is missing; check that the machine of shard-1" in str(
            schedule.state_error
        )
        assert world.checker.newest is None or not world.checker.newest.shards[1].blocks
    else:
        world.finish_and_check()
        assert (len(dropped), schedule.state_error) == (1, None)


def test_memory_for_a_checkpoint_is_allocated_before_the_workers_pause(
    make_world: Callable[..., World],
) -> None:
    world = make_world(shards=1, is_local=True)
    checkpoints, seen = world.start().checkpoints, []
    world.cluster.network.observers.append(
        lambda name, _, is_handled: is_handled or seen.append((name, checkpoints.cutter.is_cutting))
    )
    world.until(lambda: [name for name, _ in seen].count("cut") >= 2, "two checkpoints are cut")
    steps = [step for step in seen if step[0] in {"prepare_seal", "cut"}]
    assert steps[-2:] == [("prepare_seal", False), ("cut", True)]


def test_an_idle_job_commits_no_checkpoints(make_world: Callable[..., World]) -> None:
    world = make_world()
    world.stream.limit = 20
    epochs = world.start().job.epochs
    world.train_to(20, saved=True)
    newest, sealed = world.newest(), epochs.newest
    world.until(lambda: epochs.newest > sealed + 20, "20 more epochs are sealed")
    assert world.newest().at == newest.at
    for shard in range(2):
        assert world.leader(shard).port.hello().cursor.epoch > newest.at.epoch
    world.train_to(None, saved=True)
    assert world.newest().at.epoch > sealed + 20
    world.finish_and_check()


def test_new_coordinator_continues_after_the_newest_unsaved_model_version(
    make_world: Callable[..., World],
) -> None:
    world = make_world(checkpoint_every_s=NEVER_S)
    coordinator = world.start()
    coordinator.job.epochs.record(5_000)
    world.train_to(None)
    coordinator.checkpoints.seal()
    # The store has no such epoch, so the successor must get it from the shard servers.
    assert world.replace_coordinator().job.epochs.newest > 5_000
    assert world.finish_and_check().at.epoch > 5_000


def test_shard_with_a_missing_delta_block_is_restored_from_the_store(
    make_world: Callable[..., World],
) -> None:
    world = make_world(checkpoint_every_s=NEVER_S)
    world.stream.limit = 10
    coordinator = world.start()
    world.train_to(10)
    coordinator.checkpoints.commit()
    world.train_to(20)
    before = coordinator.job.leaders.routing_table.leaders[1]

    def fail() -> None:
        raise BlockGapError(1, 1, 2)

    world.before("save", world.leader(1), fail)
    coordinator.checkpoints.commit()
    world.until(
        lambda: coordinator.job.leaders.routing_table.leaders[1] not in (None, before),
        "it is restored",
    )
    assert any(
        "restoring shard 1 from the checkpoint store" in message for message in world.messages
    )
    world.finish_and_check()


@pytest.mark.parametrize("standbys", [0, 1])
@pytest.mark.parametrize("command", ["seal", "save"])
def test_stop_waits_for_a_lost_shard(
    make_world: Callable[..., World], command: str, standbys: int
) -> None:
    world = make_world(standbys=standbys, checkpoint_every_s=NEVER_S)
    world.start()
    world.train_to(None)
    instance = world.leader(1)
    die = instance.kill if standbys else lambda: world.restart(instance)
    died = world.before(command, instance, die, when=world.has_barrier)
    world.finish_and_check()
    assert died.is_set()


def test_a_failing_store_delays_only_checkpoints(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world()
    world.stream.limit = 10
    store = world.start().job.store
    world.train_to(10, saved=True)

    def fail(*_: object) -> None:
        raise StoreUnavailableError("the store is down")

    with monkeypatch.context() as patch:
        patch.setattr(StoreWriter, "commit", fail)
        world.train_to(20)
        world.until(lambda: store.status().state == "failing", "the failure is reported")
        assert world.newest().positions["p"] == 10
    world.train_to(20, saved=True)
    world.until(lambda: store.status().state == "ok", "the recovery is reported")
    world.finish_and_check()


def test_only_a_successor_of_the_same_job_can_replace_a_running_coordinator(
    make_world: Callable[..., World],
) -> None:
    world = make_world()
    old = world.start()
    world.train_past(10)
    with pytest.raises(StoreInUseError):
        world.cluster.new_coordinator(successor=False)
    with pytest.raises(StoreInUseError):
        world.cluster.new_coordinator(successor=True, name="another job")
    world.cluster.coordinator_instance.start()  # The old coordinator keeps running.
    new = world.wait_for_leaders()
    world.until(lambda: old.job.lifecycle.replaced is not None, "the old coordinator notices")
    world.until(
        lambda: new.job.members.last_heartbeat(0), "the worker reports to the new coordinator"
    )
    with pytest.raises(JobBusyError, match="replaced"):
        old.worker_heartbeat(new.job.members.last_heartbeat(0))
    assert any("has been replaced" in message for message in world.messages)
    world.finish_and_check()


def test_a_restarted_job_resumes_from_the_store(make_world: Callable[..., World]) -> None:
    world = make_world(shards=2, lengths={"p": 50, "q": 40})
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    world.coordinator.stop()
    first = world.newest()
    world.start()
    assert world.position("p") == 10
    world.train_to(30, saved=True)
    world.coordinator.stop()
    # A different number of shards is committed at the start.
    world.cluster.plan = replace(world.cluster.plan, shards=specs_for(3))
    world.start()
    assert len(world.newest().shards) == 3
    world.train_to(30)
    world.coordinator.stop()
    # The job resumes from the first checkpoint, although newer ones exist.
    world.stream.limit = 10
    world.start(ResumeSpec(epoch=first.at.epoch))
    assert world.position("p") == 10
    # A successor does not return to that checkpoint again.
    world.train_to(20, saved=True)
    world.replace_coordinator()
    assert world.position("p") == 20
    world.finish_and_check()


def wait_for_renewals(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait until the lease has been renewed five times."""
    renewals, renew = list[StoreLease](), StoreLease.renew

    def record(lease: StoreLease, admin: str | None = None) -> None:
        renew(lease, admin)
        renewals.append(lease)

    monkeypatch.setattr(StoreLease, "renew", record)
    world.until(lambda: len(renewals) >= 5, "the lease is renewed five times")


def test_the_lease_is_renewed_while_nothing_is_saved(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world(checkpoint_every_s=NEVER_S, workers=0)
    coordinator = world.start()
    wait_for_renewals(world, monkeypatch)
    assert coordinator.job.store.newest is None


def test_the_lease_is_renewed_during_a_slow_checkpoint(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Servers of the model consider a job dead if it does not renew its lease."""
    world = make_world()
    world.start()
    released = Event()
    assert world.before("save", world.leader(0), released.wait).wait(TIMEOUT_S)
    wait_for_renewals(world, monkeypatch)
    released.set()
    world.finish_and_check()


def test_workers_do_not_train_after_the_last_checkpoint(make_world: Callable[..., World]) -> None:
    world = make_world(workers=2, lengths=dict.fromkeys("pq", 1_000))
    world.start()
    world.train_past(50)
    manifest = world.coordinator.stop()
    assert manifest is not None
    assert manifest.at == world.newest().at
    world.scheduler.sleep(5.0)
    assert world.position("p") == manifest.positions["p"] < 1_000
    world.check_checkpoint(manifest)


def test_a_store_of_another_model_is_rejected(make_world: Callable[..., World]) -> None:
    world = make_world()
    world.start()
    world.finish_and_check()

    def other_specs(shards: int) -> tuple[ShardSpec, ...]:
        return tuple(ShardSpec("m", (), shard=number) for number in range(shards))

    with pytest.raises(IncompatibleModelError):
        world.cluster.new_coordinator(
            successor=False, shards=other_specs(2), make_shards=other_specs
        )
    # The rejected coordinator released the lease, so the first attempt to start succeeds.
    world.start()
    assert not [event for event in world.scheduler.events if "cannot start" in event]


def test_the_example_count_is_exact_without_faults(make_world: Callable[..., World]) -> None:
    world = make_world(workers=3, lengths={f"p{number}": 20 for number in range(5)})
    world.start()
    assert WorkerState.decode(world.finish_and_check().worker).examples == 100


@pytest.mark.parametrize(("folder", "every_s"), [("blocks", 0.25), ("commits", 6.0)])
def test_each_outage_of_the_store_is_logged_once(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch, folder: str, every_s: float
) -> None:
    world = make_world(lengths={"p": 40}, checkpoint_every_s=every_s)
    world.stream.limit, failed = 10, []
    world.start()
    writer = world.cluster.store.writer

    def write_to_full_disk(name: str) -> object:
        if name.startswith(folder):
            failed.append(name)
            raise StoreUnavailableError(f"/store/{name} could not be written: the disk is full")
        return writer(name)

    for outages, limit in enumerate((20, 30), 1):
        with monkeypatch.context() as patch:
            patch.setattr(world.cluster.store, "writer", write_to_full_disk)
            failed.clear()
            world.train_to(limit)
            world.until(lambda: len(set(failed)) >= 4, "several writes have failed")
        assert sum("the disk is full" in line for line in world.messages) == outages
        world.train_to(limit, saved=True)
        world.scheduler.sleep(1)
