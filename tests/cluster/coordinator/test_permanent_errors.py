"""An error that no retry can fix ends the job or its operation with the cause, whereas an outage is waited out."""

import pickle
from dataclasses import replace
from unittest.mock import Mock

import pytest

from tests.cluster.coordinator.scripted import Attempts, Job
from tests.cluster.coordinator.test_second_faults import checkpoint_at, damage, logged, started
from tests.simulation.threads import Event
from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    ForeignFileError,
    OperationCancelledError,
    ShapeError,
    ShardUnavailableError,
    SpecError,
    StoreUnavailableError,
    TableFullError,
    is_permanent,
)
from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
from trilith.cluster.coordinator.shards.leadership import LeaderElector
from trilith.cluster.coordinator.shards.standbys import Standbys
from trilith.cluster.coordinator.status import standby_faults
from trilith.ps.exchange.errors import deserialize_error, serialize_error
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.store.names import block_name

__all__ = ["started"]


def denied():
    error = StoreUnavailableError("permission denied")
    error.is_denied = True
    return error


CERTAIN = [
    TableFullError("default", 10),
    SpecError("too little memory"),
    ShapeError("too wide"),
    ForeignFileError("file", 9, 1),
]
LIKE_AN_OUTAGE = [CorruptFileError("file", "is torn"), FileMissingError("store", "file"), denied()]
OUTAGES = [StoreUnavailableError("timed out"), ShardUnavailableError("shard 0", "timed out")]


def failing_election(scheduler, error):
    """Start an election whose restores raise `error`, and return the job, the elector and the restores."""
    job = Job(scheduler)
    restores = job.instances[0][0].port.restore.side_effect = Attempts(scheduler, error)
    leadership = LeaderElector(job)
    leadership.ensure_leader(0, may_keep=False)
    return job, leadership, restores


@pytest.mark.parametrize("error", [*CERTAIN, *LIKE_AN_OUTAGE, *OUTAGES], ids=repr)
def test_an_error_is_permanent_or_not_in_every_process(error):
    kind, facts = serialize_error(error)
    copies = [error, pickle.loads(pickle.dumps(error)), deserialize_error(kind, "", facts)]  # noqa: S301
    assert [is_permanent(copy) for copy in copies] == [error not in OUTAGES] * 3


@pytest.mark.parametrize("error", CERTAIN, ids=repr)
def test_a_certain_error_fails_an_election_at_once_until_it_is_repaired(scheduler, error):
    job, leadership, restores = failing_election(scheduler, error)
    scheduler.sleep(59.0)
    assert (leadership.failure, len(restores.times_s)) == (error, 1)
    assert job.messages == [f"shard 0 gets no leader, so training has stopped: {error}"]

    restores.error = None
    scheduler.sleep(2.0)
    assert (leadership.failure, leadership.sources) == (None, {0: "store"})


@pytest.mark.parametrize("error", LIKE_AN_OUTAGE, ids=repr)
def test_an_unreadable_file_fails_an_election_after_a_minute_in_which_the_store_works(
    scheduler, error
):
    job, leadership, _ = failing_election(scheduler, error)
    renewals = job.store.renew_lease = Attempts(scheduler, StoreUnavailableError("unmounted"))
    scheduler.sleep(200.0)
    renewals.error = None
    scheduler.sleep(59.0)
    assert leadership.failure is None
    scheduler.sleep(4.0)
    assert leadership.failure is error


@pytest.mark.parametrize("error", OUTAGES, ids=repr)
def test_an_election_waits_for_the_end_of_an_outage(scheduler, error):
    job, leadership, restores = failing_election(scheduler, error)
    scheduler.sleep(200.0)
    assert leadership.failure is None
    restores.error = None
    scheduler.sleep(1.5)
    assert job.leaders.has_all_leaders


def test_an_unexpected_error_is_logged_once_and_fails_an_election_after_a_minute(
    scheduler, monkeypatch
):
    # The simulation would take the logged traceback for a crash.
    logger = Mock()
    monkeypatch.setattr("trilith.cluster.coordinator.shards.leadership.logger", logger)
    job, leadership, _ = failing_election(scheduler, MemoryError("no pages"))
    scheduler.sleep(59.0)
    assert (leadership.failure, len(job.messages), logger.error.call_count) == (None, 1, 1)
    scheduler.sleep(4.0)
    assert "MemoryError: no pages" in str(leadership.failure)


def test_an_election_fails_if_loading_keeps_killing_the_process(scheduler):
    job, leadership, restores = failing_election(scheduler, OUTAGES[1])
    [instance] = job.instances[0]

    def die(*_):
        instance.process = f"process {len(restores.times_s)}"
        instance.report(process=instance.process)
        restores()

    instance.port.restore.side_effect = die
    scheduler.sleep(30.0)
    assert (len(restores.times_s), "more memory" in str(leadership.failure)) == (5, True)


@pytest.mark.parametrize(("may_keep", "restores"), [(True, 1), (False, 2)])
def test_a_reload_that_is_requested_during_an_attempt_follows_it(scheduler, may_keep, restores):
    job = Job(scheduler)
    [instance], leadership = job.instances[0], LeaderElector(job)

    def lead_slowly(*_, **__):
        scheduler.sleep(1.0)
        return instance.status

    instance.port.lead.side_effect = lead_slowly
    leadership.ensure_leader(0, may_keep=may_keep)
    scheduler.sleep(0.5)
    leadership.ensure_leader(0, may_keep=False)
    scheduler.sleep(5.0)
    assert (instance.port.restore.call_count, leadership.is_electing(0)) == (restores, False)


@pytest.mark.parametrize("error", [*CERTAIN, denied()], ids=repr)
def test_a_start_ends_with_the_error_of_a_shard_that_cannot_load(started, monkeypatch, error):
    world = started()
    world.coordinator.stop()
    with monkeypatch.context() as patch:
        patch.setattr(ShardServer, "restore", Attempts(world.scheduler, error))
        began_s = world.scheduler.monotonic_s()
        with pytest.raises(type(error)):
            world.start()
    assert world.scheduler.monotonic_s() - began_s < 10.0


def test_a_stop_interrupts_the_wait_for_the_leaders(started):
    world = started()
    world.leader(0).kill()
    world.until(lambda: world.leader(0) is None, "the leader is missed")
    stop = Event()
    stop.set()
    with pytest.raises(OperationCancelledError):
        world.coordinator.wait_for_leaders(100.0, stop)


def test_a_failover_keeps_the_leader_if_its_checkpoint_is_unreadable(started):
    world = started()
    damage(world, [block_name(0, checkpoint_at(world, 10).shards[0].cursor)])
    leader = world.coordinator.job.leaders.leader_of(0)
    with pytest.raises(CorruptFileError):
        world.target.failover(0)
    assert world.coordinator.job.leaders.leader_of(0) is leader
    world.train_to(20)


def test_a_lost_shard_with_an_unreadable_checkpoint_fails_the_job(started):
    world = started()
    damage(world, [block_name(0, checkpoint_at(world, 10).shards[0].cursor)])
    world.restart(world.leader(0))
    world.scheduler.sleep(70.0)
    assert isinstance(world.coordinator.failure, CorruptFileError)
    assert (world.target.state(), logged(world, "training has stopped")) == ("failed", 1)


def test_a_resharding_whose_rows_do_not_fit_keeps_the_old_shards(started):
    world = started()
    job = world.coordinator.job

    def tiny_shards(count):
        return tuple(
            replace(spec, tables=(replace(spec.tables[0], capacity_rows=1),))
            for spec in world.cluster.plan.shard_specs(count)
        )

    object.__setattr__(job, "plan", replace(job.plan, make_shards=tiny_shards))
    with pytest.raises(TableFullError, match="1 rows in each of 3 shards"):
        world.target.reshard(3, dry_run=False)
    assert len(world.finish_and_check().shards) == 2
    assert world.coordinator.failure is None


def test_a_failed_seal_is_logged_once_per_series(started, monkeypatch):
    world = started(replicas=1)
    for series in (1, 2):
        with monkeypatch.context() as patch:
            failing = Attempts(world.scheduler, MemoryError("injected"))
            patch.setattr(Checkpoints, "_seal_shards", failing)
            world.scheduler.sleep(4.0)
        world.scheduler.sleep(4.0)
        assert logged(world, "MemoryError: injected") == series


def test_a_rejected_follow_command_is_logged_once_and_reported(scheduler):
    job = Job(scheduler, standbys=1)
    standby, standbys = job.instances[0][1], Standbys(job)
    standby.port.follow.side_effect = SpecError("too wide")
    for _ in range(3):
        standbys.reconcile({standby.name: standby.status})
        scheduler.sleep(1.0)
    assert job.messages == ["shard-0.1 cannot be the standby of shard 0: too wide"]

    coordinator = Mock(job=job, standbys=standbys)
    coordinator.supervisor.seen = {standby.name: standby.status}
    assert standby_faults(coordinator) == {0: "too wide"}
