"""After a failure, a loop ends with the rows of an undisturbed run, or gets an error that says how to resume."""

from __future__ import annotations

import gc
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.conditions import until
from tests.tables.jobs import tables_job
from tests.tables.loops import (
    STEPS,
    all_rows,
    batch_gradients,
    let_writer_fall_silent,
    send_only_to_first_shard,
    shard_steps,
    train,
)
from trilith.base.clock import ManualClock, SystemClock
from trilith.base.errors import (
    BlockGapError,
    ResumeError,
    ShardUnavailableError,
    StoreUnavailableError,
)
from trilith.cluster.coordinator.coordinator import Coordinator
from trilith.cluster.coordinator.loop import operations
from trilith.cluster.fleet.running_job import RunningJob
from trilith.cluster.status_page.incidents import IncidentLog
from trilith.ps.server import shard_server
from trilith.ps.store.names import parse_cursor
from trilith.tables import writer
from trilith.tables.session import TableSession

pytestmark = pytest.mark.system

HOW_TO_RESUME = "to resume, load the loop's last checkpoint"
# With these, standbys and the store get a step only if a test or the writer requests that.
RARE_COPIES = {"serve": {"sync_interval": "1h"}, "store": {"checkpoint_every": "1h"}}


def wait_for_standbys(job):
    def standbys():
        seen = job.run.coordinator.supervisor.seen.values()
        return [status for status in seen if status.role == "following" and status.cursor]

    until(lambda: len(standbys()) == job.run.coordinator.job.shard_count, "the standbys")


@pytest.fixture
def job(tmp_path):
    with tables_job(tmp_path, shards=2, standbys=1, **RARE_COPIES) as job:
        wait_for_standbys(job)
        yield job


@pytest.fixture
def session(job):
    with TableSession(job.store, timeout_s=60) as session:
        yield session


def test_a_loop_trains_through_killed_leaders_with_standbys(job, session, undisturbed):
    train(session, 0, 3)
    job.run.coordinator.checkpoints.seal()
    train(session, 3, 6)
    job.kill_leader(0)
    train(session, 6, 9)
    gradients = batch_gradients(session, 9)
    job.kill_leader(1)
    session.step(gradients)
    train(session, 10, STEPS)

    assert all_rows(session) == undisturbed[STEPS]


@pytest.mark.parametrize("killed", [0, 1])
def test_a_leader_dies_in_the_middle_of_a_step(job, session, undisturbed, monkeypatch, killed):
    def kill():
        assert shard_steps(job) == [6, 5]
        job.kill_leader(killed)
        raise ShardUnavailableError(f"shard {killed}", "it was killed")

    train(session, 0, 5)
    send_only_to_first_shard(monkeypatch, kill)
    train(session, 5, STEPS)

    assert all_rows(session) == undisturbed[STEPS]


def test_a_reader_notices_a_failover_while_the_writer_is_idle(job, session, undisturbed):
    train(session, 0, 5)
    with TableSession(job.store, timeout_s=60) as reader:
        reader.follow(session.position)
        job.kill_leader(1)

        assert all_rows(reader) == undisturbed[5]


def test_a_mark_waits_for_the_steps_that_a_failover_has_lost(job, session, undisturbed):
    train(session, 0, 5)
    job.kill_leader(0)
    job.kill_leader(1)
    mark = session.mark()
    train(session, 5, 6)
    session.restore(mark)

    assert all_rows(session) == undisturbed[5]


@pytest.mark.slow
@pytest.mark.parametrize("has_standby", [True, False])
def test_a_full_log_is_copied_before_it_is_dropped(
    job, session, undisturbed, monkeypatch, has_standby
):
    monkeypatch.setattr(writer, "MOST_LOG_BYTES", 20_000)
    leader = job.run.coordinator.job.leaders.leader_of(0).instance
    [standby] = [instance for instance in job.run.fleet.instances(0) if instance is not leader]
    if not has_standby:
        standby.kill()

    train(session, 0, STEPS)
    assert session._writer._log.begin > 0
    job.kill_leader(0)

    assert all_rows(session) == undisturbed[STEPS]


@pytest.mark.parametrize("shards", [1, 2])
def test_a_killed_leader_without_a_standby_needs_the_mark(tmp_path, undisturbed, shards):
    with (
        tables_job(tmp_path, shards=shards, **RARE_COPIES) as job,
        TableSession(job.store, timeout_s=60) as session,
        TableSession(job.store, timeout_s=60) as reader,
    ):
        train(session, 0, 3)
        mark = session.mark()
        train(session, 3, 8)
        reader.follow(session.position)
        gradients = batch_gradients(session, 8)
        job.kill_leader(0)

        lost = f"back at step 3, but the loop is at step 8.*{HOW_TO_RESUME}"
        calls = [lambda: all_rows(reader), lambda: session.step(gradients), session.mark]
        for call in calls:
            with pytest.raises(ResumeError, match=lost):
                call()

        session.restore(mark)
        train(session, 3, STEPS)
        reader.follow(session.position)
        assert all_rows(reader) == undisturbed[STEPS]


def test_a_loop_waits_through_a_graceful_restart_of_the_job(tmp_path, undisturbed):
    with tables_job(tmp_path, shards=2, **RARE_COPIES) as job:
        session = TableSession(job.store, timeout_s=60)
        train(session, 0, 5)
        gradients = batch_gradients(session, 5)

    with session, ThreadPoolExecutor(1) as pool:
        stepping = pool.submit(session.step, gradients)
        with tables_job(tmp_path, shards=2, **RARE_COPIES):
            stepping.result()
            train(session, 6, STEPS)
            assert all_rows(session) == undisturbed[STEPS]


@pytest.mark.slow
@pytest.mark.parametrize("restart", ["after a crash", "with more shards"])
def test_any_other_restart_needs_the_mark(tmp_path, undisturbed, restart):
    with tables_job(tmp_path, shards=2, **RARE_COPIES) as job:
        session = TableSession(job.store, timeout_s=60)
        train(session, 0, 3)
        mark = session.mark()
        train(session, 3, 8)
        if restart == "after a crash":
            job.run.coordinator.simulate_crash()

    shards = 3 if restart == "with more shards" else 2
    with session, tables_job(tmp_path, shards=shards, **RARE_COPIES):
        with pytest.raises(ResumeError, match=HOW_TO_RESUME):
            train(session, 8, 9)

        session.restore(mark)
        train(session, 3, STEPS)
        assert all_rows(session) == undisturbed[STEPS]


def test_a_lost_checkpoint_does_not_pass_for_the_history_after_it(tmp_path):
    with tables_job(tmp_path, **RARE_COPIES) as job:
        session = TableSession(job.store, timeout_s=60)
        mark = session.mark()
        train(session, 0, 2)
        old_epoch = job.run.coordinator.checkpoints.commit_all().at.epoch
        session.restore(mark)
        train(session, 5, 7)

    for manifest in (tmp_path / "store" / "commits").iterdir():
        if parse_cursor(manifest.name).epoch > old_epoch:
            manifest.unlink()
    with session, tables_job(tmp_path, **RARE_COPIES) as job:
        assert shard_steps(job) == [session.position.step]
        with pytest.raises(ResumeError, match=HOW_TO_RESUME):
            all_rows(session)


def test_a_step_gives_up_on_a_job_that_stays_away(tmp_path):
    with tables_job(tmp_path) as job:
        session = TableSession(job.store, timeout_s=0)
        train(session, 0, 1)
        gradients = batch_gradients(session, 1)

    with session, pytest.raises(ResumeError, match=HOW_TO_RESUME):
        session.step(gradients)


def test_a_mark_gives_up_on_a_failing_store_while_other_ranks_try_too(job, monkeypatch):
    def fail(*_, **__):
        clock.advance_s(20)
        raise StoreUnavailableError(job.store, "the disk is full")

    clock = ManualClock()
    with TableSession(job.store, timeout_s=60, clock=clock) as session:
        monkeypatch.setattr(operations, "commit_current_state", fail)
        # Another rank's attempt holds the loop whenever this one looks.
        with job.run.coordinator.job.loop.held(), pytest.raises(StoreUnavailableError):
            session.mark()


def test_a_mark_waits_for_a_leader_that_must_be_restored(job, session, undisturbed, monkeypatch):
    def fail_once(*_):
        monkeypatch.undo()
        raise BlockGapError(0, 2, 1)

    train(session, 0, 5)
    monkeypatch.setattr(shard_server, "save_blocks", fail_once)
    mark = session.mark()
    train(session, 5, 6)
    session.restore(mark)

    assert all_rows(session) == undisturbed[5]


@contextmanager
def successor_of(job):
    """Start a new coordinator for the running shards, as Ray does after a crash."""
    clock = SystemClock()
    plan = job.run.coordinator.plan
    coordinator = Coordinator(plan, job.run.fleet, clock=clock, notify=print, successor=True)
    running = RunningJob(coordinator, IncidentLog(clock))
    try:
        coordinator.start()
        coordinator.wait_for_leaders(60)
        running.start_admin()
        yield
    finally:
        running.close()
        coordinator.stop()


def test_a_loop_trains_through_a_restart_of_the_coordinator(job, session, undisturbed):
    train(session, 0, 4)
    job.run.job.close()
    job.run.coordinator.simulate_crash()
    job.run.coordinator.job.store.close()
    train(session, 4, 8)

    with successor_of(job):
        train(session, 8, STEPS)
        assert session.mark().startswith(f"step-{STEPS}-")
        assert all_rows(session) == undisturbed[STEPS]


def die_in_a_step(job, session, monkeypatch):
    """Leave the shards at steps 6 and 5, and return the mark of step 3."""

    def die():
        session._writer._connection.writer = ""
        raise KeyboardInterrupt

    train(session, 0, 3)
    mark = session.mark()
    train(session, 3, 5)
    send_only_to_first_shard(monkeypatch, die)
    with pytest.raises(KeyboardInterrupt):
        train(session, 5, 6)
    let_writer_fall_silent(job, session)
    assert shard_steps(job) == [6, 5]
    return mark


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["none", "snapshot", "reshard"])
def test_a_loop_that_died_in_a_step_blocks_no_operation(
    job, session, undisturbed, monkeypatch, operation
):
    mark = die_in_a_step(job, session, monkeypatch)
    if operation == "snapshot":
        assert job.run.target.create_snapshot("torn").positions == {"loop": 6}
    elif operation == "reshard":
        job.run.target.reshard(3, dry_run=False)

    with TableSession(job.store, timeout_s=60) as successor:
        with pytest.raises(ResumeError, match="trained for 6 steps"):
            train(successor, 0, 1)
        successor.restore(mark)
        train(successor, 3, STEPS)
        assert all_rows(successor) == undisturbed[STEPS]

    with pytest.raises(ResumeError, match="may have reached only some shards"):
        train(session, 5, 6)


def test_a_new_loop_may_continue_from_a_torn_step(job, session, monkeypatch):
    die_in_a_step(job, session, monkeypatch)
    with TableSession(job.store, timeout_s=60) as successor:
        torn = all_rows(successor)
        successor.continue_training()

        assert all_rows(successor) == torn
        train(successor, 6, 7)
        assert shard_steps(job) == [7, 7]


def test_a_second_writer_fences_the_first_and_its_readers(job, session, undisturbed):
    train(session, 0, 5)
    gradients = batch_gradients(session, 7)
    with TableSession(job.store) as second, TableSession(job.store) as reader:
        reader.follow(session.position)
        with pytest.raises(ResumeError, match="has not loaded a checkpoint"):
            second.step(gradients)
        train(session, 5, 6)
        with pytest.raises(ResumeError, match="to step 6, but this one expects step 5"):
            all_rows(reader)

        reader.follow(session.position)
        second.continue_training()
        for call in (lambda: session.step(gradients), lambda: all_rows(reader)):
            with pytest.raises(ResumeError, match="another loop has taken over"):
                call()

        train(second, 6, STEPS)
        assert all_rows(second) == undisturbed[STEPS]


def test_a_dropped_session_stops_writing(job):
    session = TableSession(job.store)
    train(session, 0, 1)
    thread = session._writer._thread
    del session
    gc.collect()

    until(lambda: not thread.is_alive(), "the writer's thread to end")
    assert not job.run.coordinator.job.loop.has_writer
