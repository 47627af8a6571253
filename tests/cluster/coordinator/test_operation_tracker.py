"""Operations in flight report what they wait for, do not block other work, and can be cancelled."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from tests.cluster.coordinator.world import NEVER_S, TIMEOUT_S
from tests.simulation.threads import Event, ThreadPoolExecutor
from trilith.base.clock import ManualClock
from trilith.base.errors import JobBusyError, NoCheckpointError, OperationCancelledError, SpecError
from trilith.cluster.coordinator.operation_tracker import TURN_S, OperationTracker
from trilith.ps.store.records.serving_record import ModelSource, ServingRecord

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.cluster.coordinator.world import World
    from tests.simulation.scheduler import Scheduler
    from tests.simulation.threads import Future


def wait_reasons(world: World) -> list[str]:
    return [
        operation.waits_for
        for operation in world.target.status().operations
        if operation.waits_for is not None
    ]


def until_waiting_for(world: World, reason: str) -> None:
    world.until(lambda: wait_reasons(world) == [reason], f"an operation waits for {reason}")


def reshard_without_capacity(world: World) -> Future:
    """Start the job and a resharding that waits for capacity."""
    world.start()
    world.train_past(10)
    world.cluster.has_room = False
    resharding = world.in_background(lambda: world.target.reshard(3, dry_run=False))
    until_waiting_for(world, "room; free: nothing")
    return resharding


def test_other_operations_run_while_resharding_waits_for_capacity(
    make_world: Callable[..., World],
) -> None:
    world = make_world(lengths={"p": 1_000})
    resharding, target = reshard_without_capacity(world), world.target
    assert target.status().state == "training"
    good = target.create_snapshot("meanwhile")
    assert target.failover(1).source == "store"
    assert target.rollback(good.epoch, {}, dry_run=False).to_epoch == good.epoch
    with pytest.raises(JobBusyError, match="reshard to 3 is in progress, so reshard to 4 was not"):
        target.reshard(4, dry_run=False)
    world.cluster.has_room = True
    assert resharding.result().shards_after == 3
    assert target.status().operations == ()
    manifest = world.coordinator.stop()
    assert manifest is not None
    assert len(manifest.shards) == 3
    assert manifest.positions["p"] < 1_000
    world.check_checkpoint(manifest)


def test_a_cancelled_resharding_changes_nothing(make_world: Callable[..., World]) -> None:
    world = make_world()
    resharding, target = reshard_without_capacity(world), world.target
    with pytest.raises(SpecError, match="in progress: 'reshard to 3'"):
        target.cancel("reshard to 4")
    assert target.cancel().name == "reshard to 3"
    with pytest.raises(OperationCancelledError, match="reshard to 3 was cancelled"):
        resharding.result()
    assert len(world.cluster.shard_instances) == len(target.status().shards) == 2
    with pytest.raises(SpecError, match="no operation in progress"):
        target.cancel()
    world.cluster.has_room = True
    assert len(world.finish_and_check().shards) == 2


def test_a_cancelled_resharding_releases_its_new_shard_servers(
    make_world: Callable[..., World],
) -> None:
    world = make_world(workers=2)
    world.start()
    world.train_past(10)
    stuck = world.cluster.worker_instances[1]
    world.suspend(stuck)
    resharding = world.in_background(lambda: world.target.reshard(3, dry_run=False))
    until_waiting_for(world, "worker(s) 1 to pause")
    assert len(world.cluster.shard_instances) == 3
    world.target.cancel()
    with pytest.raises(OperationCancelledError):
        resharding.result()
    assert len(world.cluster.shard_instances) == 2
    world.restart(stuck)
    assert len(world.finish_and_check().shards) == 2


def test_an_operation_that_is_changing_the_job_cannot_be_cancelled(
    make_world: Callable[..., World],
) -> None:
    world = make_world()
    world.start()
    world.train_past(10)
    target, released = world.target, Event()
    good = target.create_snapshot("good")
    is_rolling_back = world.before("roll_back", world.leader(1), released.wait)
    rollback = world.in_background(lambda: target.rollback(good.epoch, {}, dry_run=False))
    assert is_rolling_back.wait(TIMEOUT_S)
    with pytest.raises(JobBusyError, match="is already changing the job"):
        target.cancel()
    released.set()
    assert rollback.result().to_epoch == good.epoch
    world.finish_and_check()


@pytest.mark.parametrize("name", ["snapshot x", "restore to epoch", "reshard to 3"])
def test_a_hanging_save_blocks_only_operations_that_need_the_store(
    make_world: Callable[..., World], name: str
) -> None:
    world = make_world(standbys=1, lengths={"p": 40})
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    target, released = world.target, Event()
    good = target.create_snapshot("good")
    is_saving = world.before("save", world.leader(0), released.wait)
    world.stream.limit = 20
    assert is_saving.wait(TIMEOUT_S)
    operations: dict[str, Callable[[], Any]] = {
        "snapshot x": lambda: target.create_snapshot("x"),
        "restore to epoch": lambda: target.rollback(good.epoch, {}, dry_run=False),
        "reshard to 3": lambda: target.reshard(3, dry_run=False),
    }
    operation = world.in_background(operations[name])
    until_waiting_for(world, "the current checkpoint to be saved")
    world.train_to(None)
    assert target.failover(1).source == "standby"
    assert target.cancel().name.startswith(name)
    with pytest.raises(OperationCancelledError):
        operation.result()
    released.set()
    world.finish_and_check()


def test_a_snapshot_can_be_cancelled_while_its_save_hangs(make_world: Callable[..., World]) -> None:
    world = make_world(checkpoint_every_s=NEVER_S)
    world.start()
    world.train_past(10)
    released = Event()
    world.before("save", world.leader(0), released.wait, when=world.has_barrier)
    snapshot = world.in_background(lambda: world.target.create_snapshot("x"))
    until_waiting_for(world, "shard 0 to save")
    world.target.cancel()
    with pytest.raises(OperationCancelledError):
        snapshot.result()
    released.set()
    world.finish_and_check()


def test_an_invalid_operation_is_rejected_without_waiting_for_the_lock(
    make_world: Callable[..., World],
) -> None:
    world = make_world()
    world.start()
    world.train_past(10)
    target = world.target
    target.create_snapshot("good")
    with world.coordinator.operations.turn:
        with pytest.raises(SpecError, match="snapshot 'good' already exists"):
            target.create_snapshot("good")
        with pytest.raises(SpecError, match="no shard 2"):
            target.failover(2)
        with pytest.raises(NoCheckpointError):
            target.rollback(99_999, {}, dry_run=False)
    world.finish_and_check()


def test_a_traffic_share_cannot_be_cancelled_while_it_is_written(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the change would be reported as cancelled and still take effect."""
    world = make_world()
    choice, target = world.start().models, world.target
    choice.record = ServingRecord(sources=(ModelSource("other", "", "", ""),))

    def write(record: ServingRecord) -> None:
        assert record.shares == {"other": 0.5}
        assert wait_reasons(world) == ["the store"]
        with pytest.raises(JobBusyError, match="is already changing the job"):
            target.cancel()

    monkeypatch.setattr(world.coordinator.job.store, "save_serving_record", write)
    target.share_model("other", 0.5)
    assert choice.record.shares == {"other": 0.5}


def test_stop_cancels_waiting_operations(make_world: Callable[..., World]) -> None:
    world = make_world()
    resharding = reshard_without_capacity(world)
    world.finish_and_check()
    with pytest.raises(OperationCancelledError, match="the job is stopping"):
        resharding.result()


def test_an_operation_waits_for_another_until_a_timeout(scheduler: Scheduler) -> None:
    messages, released, pool = list[str](), Event(), ThreadPoolExecutor(2)
    operations = OperationTracker(scheduler, messages.append)

    def roll_back() -> None:
        with (
            operations.track("rollback to epoch 7") as operation,
            operations.hold_operation_lock(operation, "rolling back"),
        ):
            released.wait()

    def expire() -> str:
        with (
            operations.track("expire") as operation,
            operations.hold_operation_lock(operation, None),
        ):
            return "expired"

    def is_waiting() -> bool:
        reasons = [operation.waits_for for operation in operations.list_running()]
        return reasons == [None, "rollback to epoch 7 to end"]

    first = pool.submit(roll_back)
    assert scheduler.until(lambda: operations.state == "rolling back", TIMEOUT_S)
    second = pool.submit(expire)
    scheduler.sleep(TURN_S / 2)
    assert is_waiting()
    assert messages == ["expire waits for rollback to epoch 7 to end"]
    assert second.wait(TURN_S)
    with pytest.raises(
        JobBusyError, match="rollback to epoch 7 is in progress, so expire was not started"
    ):
        second.result()
    third = pool.submit(expire)
    assert scheduler.until(is_waiting, TIMEOUT_S)
    released.set()
    assert first.result() is None
    assert third.result() == "expired"
    assert operations.list_running() == ()
    assert operations.state is None


def test_cancel_chooses_the_later_of_two_operations_with_one_name(scheduler: Scheduler) -> None:
    operations = OperationTracker(scheduler, scheduler.log)

    def fail_over() -> None:
        with (
            operations.track("failover of shard 1") as operation,
            operations.hold_operation_lock(operation, None),
        ):
            raise AssertionError("the second operation got the lock")

    with (
        operations.track("failover of shard 1") as first,
        operations.hold_operation_lock(first, None),
    ):
        first.mark_uncancelable()
        second = ThreadPoolExecutor(1).submit(fail_over)
        assert scheduler.until(lambda: len(operations.list_running()) == 2, TIMEOUT_S)
        assert operations.cancel("failover of shard 1").cancellable
        with pytest.raises(OperationCancelledError):
            second.result()


def test_an_operation_that_arrives_during_a_stop_cannot_change_the_job() -> None:
    operations = OperationTracker(ManualClock(), lambda _: None)
    with (
        operations.track_shutdown("stop"),
        operations.track("rollback") as late,
        pytest.raises(OperationCancelledError, match="the job is stopping"),
    ):
        late.mark_uncancelable()
