"""Recovery continues if a second fault occurs during it, and each wait ends at its deadline."""

import pytest

from tests.cluster.coordinator.world import NEVER_S
from trilith.base.errors import (
    CorruptFileError,
    JobBusyError,
    NoCheckpointError,
    NonFiniteWeightsError,
    StoreError,
    StoreUnavailableError,
)
from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
from trilith.cluster.coordinator.operations import rollback
from trilith.engine.checkpoint_store import CheckpointStore
from trilith.ps.store.names import base_name, block_name
from trilith.worker.errors import WorkerStateError


@pytest.fixture
def started(make_world):
    def start(**settings):
        world = make_world(**{"lengths": {"p": 60}, "checkpoint_every_s": NEVER_S} | settings)
        world.stream.limit = 10
        world.start()
        world.train_to(10)
        return world

    return start


def checkpoint_at(world, offset):
    world.train_to(offset)
    return world.coordinator.checkpoints.commit()


def with_bases(world, *offsets):
    """Compact at each offset. Return the base snapshots' names, and a later checkpoint."""
    store, names = world.coordinator.job.store, []
    for offset in offsets:
        checkpoint_at(world, offset)
        store.maintenance.compact_now()
        names += [base_name(chain.shard, chain.base) for chain in store.chains]
    world.scheduler.sleep(2.0)  # a late copy of a compaction would repair a damaged file
    return names, checkpoint_at(world, offsets[-1] + 10)


def damage(world, names):
    for name in names:
        world.cluster.store.write(name, [b"damaged"])


def logged(world, text):
    return sum(text in message for message in world.messages)


def test_a_large_rollback_avoids_every_damaged_file(started):
    world = started(rollback_bytes=0)
    bases, target = with_bases(world, 10, 20)
    with_bases(world, 40)
    damage(world, bases)
    assert world.target.rollback(target.at.epoch, {}, dry_run=False).positions == {"p": 30}
    assert [chain.blocks for chain in world.newest().shards] == [(), ()]
    world.finish_and_check()


def test_large_rollback_fails_cleanly_if_its_last_copy_becomes_corrupt(started, monkeypatch):
    world = started(rollback_bytes=0)
    target = checkpoint_at(world, 10)
    with_bases(world, 20)
    rewrite = rollback._commit_as_base_snapshots

    def damaged_first(*arguments):
        damage(world, [block_name(1, target.shards[1].cursor)])
        return rewrite(*arguments)

    monkeypatch.setattr(rollback, "_commit_as_base_snapshots", damaged_first)
    with pytest.raises(CorruptFileError):
        world.target.rollback(target.at.epoch, {}, dry_run=False)
    world.wait_for_leaders()
    world.finish_and_check()


def test_a_shard_is_restored_although_two_base_snapshots_are_damaged(started):
    world = started()
    damage(world, with_bases(world, 10, 20)[0])
    world.cluster.store.observers.clear()  # the checker would read the damaged files
    assert world.target.failover(0).positions == {"p": 30}


def test_job_start_falls_back_past_several_corrupt_checkpoints(started):
    world = started()
    _, second, third = (checkpoint_at(world, offset) for offset in (10, 20, 30))
    world.coordinator.stop()
    damage(world, [block_name(1, third.shards[1].cursor)])
    world.cluster.store.observers.clear()  # the checker would read the damaged files
    world.cluster.store.observers.append(
        lambda name, _: (
            name.startswith("commits") and damage(world, [block_name(0, second.shards[0].cursor)])
        )
    )
    world.stream.limit = 0
    world.start()
    assert world.newest().positions == {"p": 10}
    world.finish_and_check()


def test_a_job_without_a_readable_checkpoint_does_not_start(started):
    world = started()
    only = checkpoint_at(world, 10)
    world.coordinator.stop()
    damage(world, [block_name(0, only.shards[0].cursor)])
    with pytest.raises(NoCheckpointError, match="no checkpoint is fully readable"):
        world.start()


@pytest.mark.parametrize(("outage_s", "succeeds"), [(59.0, True), (61.0, False)])
def test_a_rollback_retries_its_commit_for_a_minute(started, monkeypatch, outage_s, succeeds):
    world = started()
    target, clock, attempts_s = checkpoint_at(world, 10), world.scheduler, []
    checkpoint_at(world, 20)
    commit_all = Checkpoints.commit_all

    def failing(checkpoints, **options):
        attempts_s.append(clock.monotonic_s())
        if attempts_s[-1] < attempts_s[0] + outage_s:
            raise StoreUnavailableError("down")
        return commit_all(checkpoints, **options)

    monkeypatch.setattr(Checkpoints, "commit_all", failing)
    outcome = world.in_background(lambda: world.target.rollback(target.at.epoch, {}, dry_run=False))
    outcome.wait(None)
    assert world.newest().positions == {"p": 10 if succeeds else 20}
    assert attempts_s[-1] - attempts_s[0] == pytest.approx(min(outage_s, 60.0), abs=0.51)


def test_a_resharding_whose_commit_fails_keeps_the_old_shards(started, monkeypatch):
    world = started()
    commit = CheckpointStore.commit

    def failing(store, written):
        if len(store.chains) == 3:
            raise StoreError("full")
        return commit(store, written)

    monkeypatch.setattr(CheckpointStore, "commit", failing)
    with pytest.raises(StoreError, match="full"):
        world.target.reshard(3, dry_run=False)
    assert (world.coordinator.job.shard_count, len(world.cluster.shard_instances)) == (2, 2)
    assert len(world.finish_and_check().shards) == 2


def test_a_failover_continues_if_its_checkpoint_fails(started, monkeypatch):
    world = started()

    def failing(*_):
        raise StoreError("full")

    with monkeypatch.context() as patch:
        patch.setattr(CheckpointStore, "commit", failing)
        assert world.target.failover(0).source == "store"
    assert logged(world, "continuing without a newer checkpoint") == 1
    world.finish_and_check()


def test_a_failover_waits_two_seconds_for_a_standby_that_lags(started, monkeypatch):
    world = started(shards=1, standbys=1)
    world.scheduler.sleep(2.0)
    standby = next(
        instance for instance in world.cluster.shard_instances[0] if instance is not world.leader(0)
    )
    status = standby.program.hello()
    monkeypatch.setattr(standby.program, "hello", lambda: status)
    assert 2.0 <= world.target.failover(0).seconds < 2.5
    assert world.newest().positions == {"p": 10}


def test_an_operation_gives_up_after_a_minute_without_a_leader(started):
    world = started(shards=1)
    world.cluster.worker_instances[0].kill()
    world.leader(0).kill()
    world.scheduler.sleep(1.0)
    began_s = world.scheduler.monotonic_s()
    with pytest.raises(JobBusyError, match="a shard has no leader"):
        world.target.create_snapshot("never")
    assert world.scheduler.monotonic_s() - began_s == pytest.approx(60.0, abs=0.5)
    assert logged(world, "waits for every shard to have a leader") == 1
    assert (logged(world, "is gone"), logged(world, "has no leader yet")) == (1, 0)
    assert not world.has_barrier()


def test_stop_saves_the_remaining_shards_if_one_never_returns(started):
    world = started()
    checkpoint_at(world, 10)
    world.train_to(20)
    world.scheduler.sleep(
        0.01
    )  # without the last receipts, the stop would also wait for their metrics
    world.leader(1).kill()
    began_us = world.scheduler.now_us()
    manifest = world.coordinator.stop()
    assert (manifest.created_us - began_us) / 1e6 == pytest.approx(20.0, abs=0.1)
    assert [chain.positions["p"] for chain in manifest.shards] == [20, 10]
    assert logged(world, "saving the current state") == 1
    assert not world.coordinator.is_finished


def test_a_store_that_cannot_release_its_lease_does_not_fail_the_stop(started):
    world = started()
    world.cluster.store.is_down = True
    world.coordinator.simulate_crash()
    world.coordinator.job.store.close()
    assert logged(world, "released when this process exits") == 1


@pytest.mark.parametrize(
    ("error", "ends_job", "messages"),
    [
        (NonFiniteWeightsError("injected"), True, 0),
        (WorkerStateError("injected"), True, 1),
        (ZeroDivisionError("injected"), False, 1),
    ],
)
def test_only_state_that_can_never_be_saved_ends_the_job(
    started, monkeypatch, error, ends_job, messages
):
    world = started(checkpoint_every_s=0.25)

    def failing(*_, **__):
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(Checkpoints, "commit", failing)
        world.scheduler.sleep(2.0)
    assert (world.coordinator.schedule.state_error is error) == ends_job
    assert logged(world, "injected") == messages
    world.train_to(20, saved=True)


@pytest.mark.parametrize("error", [ZeroDivisionError("injected"), StoreError("injected")])
def test_supervision_reports_each_series_of_failures_once_and_continues(
    started, monkeypatch, error
):
    world = started()

    def failing():
        raise error

    for series in (1, 2):
        with monkeypatch.context() as patch:
            patch.setattr(world.coordinator.supervisor, "poll_shards", failing)
            world.scheduler.sleep(4.0)
        world.scheduler.sleep(4.0)
        assert logged(world, "injected") == series


@pytest.mark.parametrize(("standbys", "seconds"), [(0, 3.0), (1, 1.0)])
def test_suspected_leader_has_a_shorter_timeout_if_a_standby_exists(started, standbys, seconds):
    world = started(shards=1, standbys=standbys)
    world.coordinator.supervisor.report_unresponsive([0])
    world.scheduler.sleep(2.0)
    assert not logged(world, "does not respond")
    world.suspend(world.leader(0))
    began_s = world.scheduler.monotonic_s()
    world.coordinator.supervisor.report_unresponsive([0])
    world.until(lambda: logged(world, "does not respond"), "the leader is replaced")
    assert world.scheduler.monotonic_s() - began_s == pytest.approx(seconds, abs=0.4)


def test_old_shards_wait_a_minute_for_a_replica_that_does_not_switch(started):
    world = started(replicas=1, sync_interval_s=5.0)
    world.suspend(world.cluster.replica_instances[0])
    world.target.reshard(1, dry_run=False)
    for seconds, shards in ((59.0, 2), (4.0, 1)):
        world.scheduler.sleep(seconds)
        assert len(world.cluster.shard_instances) == shards


def test_a_hanging_worker_keeps_its_partitions_for_ten_seconds(started):
    world = started(workers=2)
    ownership = world.coordinator.job.ownership
    assert ownership.taking_turns() == [0, 1]
    owner = ownership.partition_owners()["p"]
    world.suspend(world.cluster.worker_instances[owner])
    for seconds, now in ((8.5, owner), (3.5, 1 - owner)):
        world.scheduler.sleep(seconds)
        assert ownership.partition_owners() == {"p": now}
    world.cluster.worker_instances[1 - owner].kill()
    world.scheduler.sleep(2.0)
    assert logged(world, "active workers: 0 of 2 (the others are down)") == 1


def test_commit_with_an_unknown_outcome_is_retried_even_without_changes(started):
    world = started()
    checkpoint_at(world, 10)
    checkpoints, store = world.coordinator.checkpoints, world.cluster.store
    store.is_full = True
    with pytest.raises(StoreUnavailableError):
        checkpoints.commit_chains()
    store.is_full = False
    assert [checkpoints.commit() is None for _ in range(2)] == [False, True]


def test_failed_election_is_reported_once_and_retried(started):
    world = started(shards=1)
    world.cluster.store.is_full = True
    world.coordinator.leadership.ensure_leader(0)
    world.scheduler.sleep(3.0)
    assert logged(world, "shard 0 has no leader yet") == 1
    world.cluster.store.is_full = False
    world.wait_for_leaders()
    assert world.coordinator.leadership.errors == {}


def test_standby_receives_the_follow_command_only_once(started):
    world, calls = started(shards=1, standbys=1), []
    world.scheduler.sleep(3.0)
    world.cluster.network.observers.append(lambda name, *_: calls.append(name))
    world.scheduler.sleep(5.0)
    assert ("hello" in calls, "follow" in calls) == (True, False)
