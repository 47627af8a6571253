"""A rollback checks its checkpoint first, keeps it from pruning, and restores it on any number of shards."""

import pytest

from tests.cluster.coordinator.world import NEVER_S
from tests.simulation.stream import counts_in, expected_counts, specs_for
from trilith.base.errors import CorruptFileError, NoCheckpointError, SpecError
from trilith.cluster.coordinator.context import Hold
from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.names import manifest_name
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.store.resume import ResumeSpec
from trilith.ps.stream import EVENT_TIME
from trilith.worker.guard.settings import GuardSection


@pytest.fixture
def started(make_world):
    def make(**settings):
        world = make_world(**{"lengths": {"p": 60}, "checkpoint_every_s": NEVER_S} | settings)
        world.stream.limit = 10
        world.start()
        world.train_to(10)
        return world

    return make


def checkpoint_at(world, offset):
    world.train_to(offset)
    return world.coordinator.checkpoints.commit()


def unaligned_checkpoint(world):
    """Commit a checkpoint while a push has reached only one of two shards."""
    is_late = world.before("push", world.leader(1), lambda: world.scheduler.sleep(1.0))
    world.stream.limit = 20
    world.until(lambda: is_late.is_set() and world.position("p") == 20, "the push is in flight")
    manifest = world.coordinator.checkpoints.commit()
    assert not manifest.aligned
    return manifest


@pytest.mark.parametrize(("shards", "paused"), [(1, None), (3, "publishing"), (3, "training")])
def test_an_unaligned_checkpoint_is_restored_across_a_resharding(started, shards, paused):
    world = started(replicas=1)
    epoch, skips = unaligned_checkpoint(world).at.epoch, {"p": ((25, 35),)}
    world.train_to(40)
    world.target.reshard(shards, dry_run=False)
    if paused:
        world.target.pause(paused)
    assert world.target.rollback(epoch, skips, dry_run=True).rows_removed > 0
    assert world.target.rollback(epoch, skips, dry_run=False).positions == {"p": 10}
    assert world.coordinator.job.shard_count == shards
    if paused:
        world.target.resume(paused)
    world.train_to(None)
    world.until(
        lambda: world.checker.replicas_serve_all(skips), "the replica has all other records"
    )
    world.finish_and_check(skips)


@pytest.mark.parametrize("shards", [2, 3])
def test_guard_rolls_back_to_an_unaligned_checkpoint_and_keeps_later_skips(started, shards):
    world = started(replicas=1)
    good = unaligned_checkpoint(world).at
    world.target.rollback(checkpoint_at(world, 20).at.epoch, {"p": ((50, 55),)}, dry_run=False)
    world.train_to(40)
    if shards != 2:
        world.target.reshard(shards, dry_run=False)
    guard = PublishingGuard(world.coordinator, GuardSection())
    world.coordinator.holds.set_hold(Hold(("bad data",), 0, good))
    world.in_background(lambda: guard._roll_back(good)).result()
    assert world.coordinator.job.shard_count == shards
    world.finish_and_check({"p": ((20, 40), (50, 55))})


def test_resume_from_an_unaligned_checkpoint_keeps_its_shard_count(started):
    world = started()
    world.target.reshard(3, dry_run=False)
    epoch = unaligned_checkpoint(world).at.epoch
    world.coordinator.stop()
    assert world.start(ResumeSpec(epoch)).job.shard_count == 3
    assert any("ps-admin reshard --shards 2" in line for line in world.messages)
    world.finish_and_check()


def test_resharding_leaves_training_paused(started):
    world = started()
    world.target.pause("training")
    world.target.reshard(3, dry_run=False)
    world.stream.limit = None
    world.scheduler.sleep(3)
    assert (world.coordinator.job.shard_count, world.position("p")) == (3, 10)


def test_pruning_spares_the_target_of_a_running_rollback(started):
    world = started(keep_checkpoints=2, prune_after_checkpoints=1)
    target = checkpoint_at(world, 10)
    checkpoint_at(world, 20)
    world.train_to(30)
    world.before("roll_back", world.leader(0), lambda: world.scheduler.sleep(1.0))
    deleted = []
    world.cluster.store.observers.append(lambda name, is_new: is_new or deleted.append(name))
    late = []
    world.before(
        "save", world.leader(0), lambda: late.extend(deleted), lambda: world.position("p") == 10
    )
    world.target.rollback(target.at.epoch, {}, dry_run=False)
    assert manifest_name(target.at) not in late
    checkpoint_at(world, 30)
    world.until(lambda: manifest_name(target.at) in deleted, "the target is pruned afterward")
    world.finish_and_check()


def test_a_checkpoint_that_is_being_deleted_cannot_be_pinned(started):
    world = started(keep_checkpoints=1)
    first, second, _ = (checkpoint_at(world, offset) for offset in (10, 20, 30))
    store, rejected = world.coordinator.job.store, []

    def pin_second(name, _):
        if name == manifest_name(first.at):
            with (
                pytest.raises(NoCheckpointError, match="pruned"),
                store.maintenance.pin_checkpoint(second.at),
            ):
                pass
            rejected.append(name)

    world.cluster.store.observers.append(pin_second)
    store.prune(dry_run=False)
    assert rejected


@pytest.mark.parametrize("error", [NoCheckpointError, CorruptFileError])
def test_a_damaged_checkpoint_is_rejected_before_any_shard_changes(started, error):
    world = started()
    target, store = checkpoint_at(world, 10), world.cluster.store
    world.target.reshard(3, dry_run=False)
    name = manifest_file_names(target)[-1]
    if error is NoCheckpointError:
        store.delete([name])
    else:
        store.write(name, [b"damaged"])
    calls = []
    world.cluster.network.observers.append(lambda name, *_: calls.append(name))
    with pytest.raises(error):
        world.target.rollback(target.at.epoch, {}, dry_run=False)
    assert not {"roll_back", "restore"} & set(calls)
    world.finish_and_check()


def test_skipped_time_range_applies_to_all_partitions_and_late_records(started):
    world = started(lengths={"p": 40, "q": 30})
    clean, trained = checkpoint_at(world, 10), checkpoint_at(world, 20)
    times = {EVENT_TIME: ((20_000_000, 26_000_000),)}  # the record at offset n has n + 1 seconds
    with pytest.raises(SpecError, match=f"00:00:20 UTC; roll back to checkpoint {clean.at.epoch},"):
        world.target.rollback(trained.at.epoch, times, dry_run=False)
    world.cluster.store.observers.clear()  # the checker knows only ranges of offsets
    assert world.target.rollback(clean.at.epoch, times, dry_run=False).skips == times
    world.coordinator.stop()
    world.start()
    world.train_to(None)
    [shard] = restore_shards(world.cluster.store, world.coordinator.stop(), specs_for(1))
    assert counts_in(shard) == expected_counts(
        world.stream.lengths, dict.fromkeys("pq", ((19, 25),))
    )
