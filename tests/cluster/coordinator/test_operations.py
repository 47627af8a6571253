"""Admin operations while workers train and processes die."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import pytest

from trilith.base.errors import JobBusyError, ShardUnavailableError, SpecError
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.ps.store.catalog import CheckpointCatalog

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.cluster.coordinator.world import World
    from tests.simulation.scheduler import Process

SKIPS = {"p": ((12, 18),)}


def test_an_interrupted_rollback_has_no_effect(make_world: Callable[..., World]) -> None:
    world = make_world(shards=3)
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    good = world.target.create_snapshot("good")
    world.train_to(20)
    instance = world.leader(2)
    world.before("roll_back", instance, instance.kill)
    with pytest.raises(ShardUnavailableError):
        world.target.rollback(good.epoch, {"p": ((15, 25),)}, dry_run=False)
    assert world.target.status().skips == {}
    instance.start()
    world.finish_and_check()


def undoable_rollback(world: World) -> int:
    """Train on SKIPS, go back and train without them. Returns the epoch of the checkpoint that has them."""
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    good = world.target.create_snapshot("good")
    world.train_to(20)
    poisoned = world.target.create_snapshot("poisoned")
    world.target.rollback(good.epoch, SKIPS, dry_run=False)
    world.train_to(20)
    return poisoned.epoch


@pytest.mark.parametrize("standbys", [0, 1])
@pytest.mark.parametrize("failure", ["the response is lost", "the coordinator dies", "both die"])
def test_shards_reverted_by_a_failed_rollback_are_restored(
    make_world: Callable[..., World], failure: str, standbys: int
) -> None:
    """The rollback would take back an earlier one, so these shards hold records that the job still skips."""
    world = make_world(standbys=standbys)
    epoch, cluster = undoable_rollback(world), world.cluster
    leader = world.leader(0)
    before = leader.program.hello().rolled_back_at

    def lose_response(name: str, process: Process, is_handled: bool) -> None:
        if name == "roll_back" and process is leader.running and is_handled:
            cluster.network.isolated.append(process)

    def die() -> None:
        world.scheduler.sleep(0.1)  # standbys apply the rollback's block
        world.restart(cluster.coordinator_instance)
        if failure == "both die":
            world.restart(leader)

    if failure == "the response is lost":
        cluster.network.observers.append(lose_response)
    else:
        world.before(
            "save", leader, die, when=lambda: leader.program.hello().rolled_back_at > before
        )
    with pytest.raises((ShardUnavailableError, JobBusyError)):
        world.in_background(
            lambda: world.target.rollback(epoch, {}, dry_run=False, lifts=True)
        ).result()
    cluster.network.isolated.clear()
    world.wait_for_leaders()
    world.finish_and_check(SKIPS)


def test_training_resumes_if_a_worker_is_replaced_during_a_rollback(
    make_world: Callable[..., World],
) -> None:
    """The new worker fences the shards at a higher generation than the rollback's."""
    world = make_world()
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    good = world.target.create_snapshot("good")

    def replace_worker() -> None:
        world.restart(world.cluster.worker_instances[0])
        world.scheduler.sleep(3.0)

    replaced = world.before("roll_back", world.leader(0), replace_worker)
    world.target.rollback(good.epoch, SKIPS, dry_run=False)
    assert replaced.is_set()
    world.finish_and_check(SKIPS)


def test_push_lost_before_a_rollback_is_not_confused_with_a_later_one(
    make_world: Callable[..., World],
) -> None:
    """The worker remembers its predictions for the lost push, whose spans then hold fewer examples."""
    world = make_world(shards=1, staleness=1)
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    good, leader = world.target.create_snapshot("good"), world.leader(0)

    def lose_push() -> None:
        world.target.pause("training")
        raise ShardUnavailableError(leader.name, "connection reset")

    lost = world.before("push", leader, lose_push)
    world.stream.limit = 15
    world.until(lost.is_set, "a push is lost")
    world.scheduler.sleep(2.0)
    assert world.position("p") == 10
    world.target.rollback(good.epoch, SKIPS, dry_run=False)
    world.scheduler.sleep(2.0)
    world.target.resume("training")
    world.finish_and_check(SKIPS)


def test_a_new_shard_that_dies_as_resharding_ends_is_restored(
    make_world: Callable[..., World],
) -> None:
    world = make_world(shards=2)
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    [instance] = world.cluster.shard_instances[0]

    def die_after_leading(name: str, process: object, is_handled: bool) -> None:
        if name == "lead" and process is instance.running and is_handled:
            world.cluster.network.observers.remove(die_after_leading)
            world.before("seal", instance, lambda: world.restart(instance))

    world.cluster.network.observers.append(die_after_leading)
    first = instance.running
    world.target.reshard(1, dry_run=False)
    assert len(world.finish_and_check().shards) == 1
    assert instance.running is not first


def test_an_operation_that_outlasts_the_coordinator_fails_with_a_reason(
    make_world: Callable[..., World],
) -> None:
    world = make_world(standbys=1, checkpoint_every_s=3_600.0)
    coordinator = world.start()
    world.train_past(10)
    coordinator.stop()
    coordinator.leadership.ensure_leader(0)
    coordinator.job.fanout.submit(lambda: pytest.fail("it ran after the stop"))
    with pytest.raises(JobBusyError, match="has ended"):
        world.target.failover(0)


def test_a_failover_without_a_standby_restores_from_the_store(
    make_world: Callable[..., World],
) -> None:
    world = make_world()
    world.start()
    world.train_past(10)
    assert world.target.failover(1).source == "store"
    with pytest.raises(SpecError, match="no shard 2"):
        world.target.failover(2)
    world.finish_and_check()


def test_a_barrier_times_out_if_a_worker_hangs(make_world: Callable[..., World]) -> None:
    world = make_world(workers=2)
    job = world.start().job
    world.train_past(10)
    stuck = world.cluster.worker_instances[1]
    world.suspend(stuck)
    with (
        pytest.raises(JobBusyError, match=r"worker\(s\) 1 did not pause"),
        paused_workers(job, "a test", 5.0),
    ):
        raise AssertionError("the barrier was reached without worker 1")
    assert not world.has_barrier()
    world.restart(stuck)
    world.finish_and_check()


def test_concurrent_operations_run_one_at_a_time(make_world: Callable[..., World]) -> None:
    world = make_world(shards=1, workers=2, lengths={"p": 200, "q": 150})
    world.start()
    world.train_past(10)
    target, names = world.target, ["s0", "s1", "s2"]
    snapshots = [world.in_background(partial(target.create_snapshot, name)) for name in names]
    target.reshard(2, dry_run=False)
    for snapshot in snapshots:
        snapshot.result()
    pinned = [checkpoint for checkpoint in target.checkpoints() if checkpoint.pinned_by]
    assert sorted(checkpoint.pinned_by or "" for checkpoint in pinned) == names
    for checkpoint in pinned:
        world.check_checkpoint(CheckpointCatalog(world.cluster.store).read_epoch(checkpoint.epoch))
    world.finish_and_check()


def test_merged_blocks_survive_a_failover_a_reshard_and_a_rollback(
    make_world: Callable[..., World],
) -> None:
    world = make_world(
        batch_size=2, replicas=1, compact_after_blocks=6, compact_least_bytes=1, compact_share=1_000
    )
    world.stream.limit = 1
    world.start()
    for limit in range(1, 16):  # the first six blocks become a base snapshot
        world.train_to(limit, saved=True)
    merged = world.newest()
    assert any(at.generation < 0 for at in merged.shards[0].blocks)
    world.restart(world.leader(0))
    world.train_to(20)
    world.target.reshard(3, dry_run=False)
    world.target.rollback(merged.at.epoch, {}, dry_run=False)
    world.train_to(None)
    world.until(lambda: world.checker.replicas_serve_all({}), "the replica has all records")
    world.finish_and_check()
    world.checker.check_retained()
