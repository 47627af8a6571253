"""Rollbacks through new base snapshots, and deadlines that count only time without progress."""

import pytest

from tests.cluster.coordinator.test_operations import SKIPS, undoable_rollback
from trilith.base.errors import JobBusyError, ShardUnavailableError, StoreUnavailableError
from trilith.cluster.coordinator.checkpointing import checkpoints
from trilith.cluster.coordinator.operations import failover, resharding, rollback
from trilith.engine.checkpoint_store import CheckpointStore
from trilith.ps.server.shard_server import ShardServer


@pytest.mark.parametrize("standbys", [0, 1])
def test_a_large_rollback_commits_new_base_snapshots(make_world, standbys):
    world = make_world(standbys=standbys, rollback_bytes=0)
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    good = world.target.create_snapshot("good")
    world.train_to(20)
    world.target.reshard(3, dry_run=False)
    report = world.target.rollback(good.epoch, SKIPS, dry_run=False)
    assert world.coordinator.job.leaders.has_all_leaders
    old, new = map(world.coordinator.job.store.manifest_at, (good.epoch, report.epoch))
    assert [chain.blocks for chain in new.shards] == [()] * 3
    assert (new.positions, new.event_ts_us, new.rows) == (old.positions, old.event_ts_us, old.rows)
    world.finish_and_check(SKIPS)


@pytest.mark.parametrize("failure", ["error", "dies before", "dies after"])
def test_a_large_rollback_takes_effect_with_its_commit(make_world, monkeypatch, failure):
    world, commit, failed = make_world(standbys=1, rollback_bytes=0), CheckpointStore.commit, []
    epoch = undoable_rollback(world)

    def failing(store, written):
        if written.event_ts_us is None:
            return commit(store, written)
        failed.append(failure == "dies after" and commit(store, written))
        if failure != "error":
            world.restart(world.cluster.coordinator_instance)
        raise StoreUnavailableError("full")

    monkeypatch.setattr(CheckpointStore, "commit", failing)
    with pytest.raises((StoreUnavailableError, JobBusyError)):
        world.in_background(
            lambda: world.target.rollback(epoch, {}, dry_run=False, lifts=True)
        ).result()
    assert failed
    world.wait_for_leaders()
    world.finish_and_check({} if failure == "dies after" else SKIPS)


@pytest.mark.parametrize("progresses", [True, False])
@pytest.mark.parametrize(
    "operation", ["start", "failover", "reshard", "preview", "rollback", "save"]
)
def test_deadlines_count_only_time_without_progress(make_world, monkeypatch, operation, progresses):
    world = make_world(shards=1, checkpoint_every_s=3_600.0)
    world.stream.limit = 10
    world.start()
    world.train_to(10)
    good = world.target.create_snapshot("good")
    world.train_to(20)
    for limit in [
        (rollback, "LOAD_S"),
        (resharding, "LOAD_S"),
        (failover, "_LED_S"),
        (checkpoints, "_SAVE_S"),
    ]:
        monkeypatch.setattr(*limit, 2.0)
    monkeypatch.setattr("tests.cluster.coordinator.world.TIMEOUT_S", 2.0)
    real = ShardServer._progress_hook

    def slow(server, work):
        """Make the first piece of the work into six, which take a second each."""
        pieces = iter(range(6 * (work == ("save" if operation == "save" else "load"))))

        def report():
            for piece in pieces:
                if progresses or piece == 0:
                    real(server, work)()
                world.scheduler.sleep(1.0)

        return report

    run = {
        "start": world.start,
        "failover": lambda: world.target.failover(0),
        "reshard": lambda: world.target.reshard(2, dry_run=False),
        "preview": lambda: world.target.rollback(good.epoch, {}, dry_run=True),
        "rollback": lambda: world.target.rollback(good.epoch, {}, dry_run=False),
        "save": lambda: world.target.create_snapshot("slow"),
    }[operation]
    if operation == "start":
        world.coordinator.job.store.close()
    monkeypatch.setattr(ShardServer, "_progress_hook", slow)
    if progresses:
        run()
    else:
        with pytest.raises(
            (JobBusyError, ShardUnavailableError), match=r"within 2 s|no leader yet"
        ):
            run()
