"""A job that reports that it finished has the whole stream in its newest checkpoint."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.cluster.coordinator.world import NEVER_S
from trilith.base.errors import StoreError
from trilith.cluster.coordinator.operations.rollback import roll_back
from trilith.ps.store.names import MANIFESTS

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.cluster.coordinator.world import World


def test_leader_death_between_save_and_commit(make_world: Callable[..., World]) -> None:
    """The new leader is restored without the saved block. No process dies during the stop."""
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    world.stream.limit = 10
    coordinator = world.start()
    world.train_to(10)
    first = coordinator.job.leaders.leader_of(0)

    def is_replaced() -> bool:
        return coordinator.job.leaders.leader_of(0) not in (None, first)

    def replace_leader(_: bool) -> bool:
        world.restart(world.leader(0))
        world.until(is_replaced, "another process leads")
        return True

    # commit() calls is_wanted after the leaders have saved, and before it writes the manifest.
    coordinator.checkpoints.commit(is_wanted=replace_leader)
    assert is_replaced()
    assert world.newest().positions == {}
    world.finish_and_check()
    assert coordinator.is_finished


def test_leader_death_while_the_manifest_is_written(
    make_world: Callable[..., World],
) -> None:
    """The new leader cannot continue from that block, which the job only notices when it stops."""
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    world.stream.limit = 10
    coordinator = world.start()
    world.train_to(10)
    first = coordinator.job.leaders.leader_of(0)

    def replace_leader(name: str, _: bool) -> None:
        if name.startswith(MANIFESTS) and coordinator.job.leaders.leader_of(0) is first:
            world.restart(world.leader(0))
            world.until(
                lambda: coordinator.job.leaders.leader_of(0) not in (None, first), "it is replaced"
            )

    world.cluster.store.observers.append(replace_leader)
    coordinator.checkpoints.commit()
    world.finish_and_check()
    assert any(
        "restoring shard 0 from the checkpoint store" in message for message in world.messages
    )
    assert coordinator.is_finished


def test_leader_death_during_the_final_stop(make_world: Callable[..., World]) -> None:
    """The only shard restarts empty, so no other shard shows that it is behind."""
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    coordinator = world.start()
    world.train_to(None)
    instance = world.leader(0)
    died = world.before("save", instance, lambda: world.restart(instance))
    world.finish_and_check()
    assert died.is_set()
    assert coordinator.is_finished


def test_leader_death_after_the_job_is_seen_as_finished(
    make_world: Callable[..., World],
) -> None:
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    coordinator = world.start()
    world.train_to(None)
    world.restart(world.leader(0))
    world.until(lambda: not coordinator.is_finished, "the loss is noticed")
    coordinator.stop(to_end=True)
    assert coordinator.is_finished
    assert world.newest().positions == world.stream.lengths


def test_job_fails_if_it_cannot_retrain_to_the_end(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "trilith.cluster.coordinator.checkpointing.last_checkpoint._RETRAIN_TO_END_S", 30.0
    )
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    coordinator = world.start()
    world.train_to(None)
    instance = world.leader(0)
    world.stream.limit = 10
    world.before("save", instance, lambda: world.restart(instance))
    with pytest.raises(StoreError, match="may lack the end of the stream"):
        coordinator.stop(to_end=True)
    assert not coordinator.is_finished
    assert world.newest().positions == {"p": 10, "q": 10}


def test_coordinator_replaced_while_stopping_does_not_report_finished(
    make_world: Callable[..., World],
) -> None:
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    coordinator = world.start()
    world.train_to(None)
    world.before("save", world.leader(0), lambda: world.cluster.new_coordinator(successor=True))
    with pytest.raises(StoreError, match="taken over"):
        coordinator.stop(to_end=True)
    assert not coordinator.is_finished


def test_stop_waits_for_a_rollback_that_can_no_longer_be_canceled(
    make_world: Callable[..., World],
) -> None:
    """A rollback that reshards first releases the workers and the checkpoints between its steps."""
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    world.stream.limit = 10
    coordinator = world.start()
    world.train_to(10)
    early = coordinator.checkpoints.commit_all().at
    world.train_to(None)
    operations = coordinator.operations

    def roll_back_during_the_stop() -> None:
        with (
            operations.track("rollback") as operation,
            operations.hold_operation_lock(operation, "rolling back"),
        ):
            operation.mark_uncancelable()
            world.scheduler.sleep(5.0)
            roll_back(coordinator, early.epoch, {"p": ((10, 15),)}, operation)

    rollback = world.in_background(roll_back_during_the_stop)
    world.until(lambda: operations.state, "the rollback has begun")
    coordinator.stop(to_end=True)
    rollback.result()
    assert coordinator.is_finished
    assert world.newest().positions == world.stream.lengths
    world.check_checkpoint(world.newest(), {"p": ((10, 15),)})


def test_a_finished_job_that_is_stopped_right_after_an_operation_stays_finished(
    make_world: Callable[..., World],
) -> None:
    """The operation changes the routing table, but not the offsets, as the retirement of offsets does."""
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    coordinator = world.start()
    world.train_to(None)
    present = coordinator.checkpoints.commit_all().at
    roll_back(coordinator, present.epoch, {})
    assert not coordinator.is_finished
    coordinator.stop()
    assert coordinator.is_finished


def test_a_stop_does_not_undo_the_rollback_of_a_finished_job(
    make_world: Callable[..., World],
) -> None:
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    world.stream.limit = 10
    coordinator = world.start()
    world.train_to(10)
    early = coordinator.checkpoints.commit_all()
    world.train_to(None)
    roll_back(coordinator, early.at.epoch, {})
    coordinator.stop()
    assert world.newest().positions == early.positions


def stop_during_operation(world: World, operate: Callable[..., object]) -> None:
    """Stop the job during an operation that cannot be canceled. `operate` receives that operation."""
    operations = world.coordinator.operations

    def run() -> None:
        with (
            operations.track("rollback") as operation,
            operations.hold_operation_lock(operation, "rolling back"),
        ):
            operation.mark_uncancelable()
            operate(operation)

    running = world.in_background(run)
    world.until(lambda: operations.is_changing_job, "the operation has begun")
    world.coordinator.stop()
    running.result()


def test_a_stop_does_not_undo_a_rollback_that_is_in_flight(
    make_world: Callable[..., World],
) -> None:
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    world.stream.limit = 10
    coordinator = world.start()
    world.train_to(10)
    early = coordinator.checkpoints.commit_all()
    world.train_to(None)
    world.before("roll_back", world.leader(0), lambda: world.scheduler.sleep(1.0))
    stop_during_operation(
        world, lambda operation: roll_back(coordinator, early.at.epoch, {}, operation)
    )
    assert world.newest().positions == early.positions
    assert not coordinator.is_finished


def test_a_slow_operation_that_has_rolled_back_leaves_the_job_unfinished(
    make_world: Callable[..., World],
) -> None:
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    world.stream.limit = 10
    coordinator = world.start()
    world.train_to(10)
    early = coordinator.checkpoints.commit_all()
    world.train_to(None)

    def roll_back_slowly(operation) -> None:
        world.stream.limit = 10
        world.scheduler.sleep(5.0)
        roll_back(coordinator, early.at.epoch, {}, operation)
        world.scheduler.sleep(45.0)

    stop_during_operation(world, roll_back_slowly)
    assert world.newest().positions == early.positions
    assert not coordinator.is_finished


@pytest.mark.parametrize("duration_s", [15.0, 45.0])
def test_a_finished_job_stays_finished_however_slow_an_operation_is(
    make_world: Callable[..., World], duration_s: float
) -> None:
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    coordinator = world.start()
    world.train_to(None)
    stop_during_operation(world, lambda _: world.scheduler.sleep(duration_s))
    assert coordinator.is_finished
    assert world.newest().positions == world.stream.lengths
