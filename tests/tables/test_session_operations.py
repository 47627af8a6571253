"""Marks and an operator's commands, with a loop that is running or idle."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from tests.conditions import until
from tests.tables.jobs import tables_job
from tests.tables.loops import (
    IDS,
    STEPS,
    all_rows,
    batch_gradients,
    fids,
    gradients_of,
    kill_writer,
    let_writer_fall_silent,
    send_only_to_first_shard,
    shard_steps,
    train,
)
from trilith.base.errors import (
    JobBusyError,
    NoCheckpointError,
    ResumeError,
    ShardUnavailableError,
    TablesInUseError,
)
from trilith.cluster.admin.offline.store import OfflineStore
from trilith.cluster.coordinator.checkpointing import unsaved_changes
from trilith.cluster.coordinator.state.loop import SILENT_S
from trilith.ps.kernels.pull import INITIAL_ROW, STORED_ROW
from trilith.ps.store.lifecycle.snapshots import delete_snapshot
from trilith.tables.retries import Retries
from trilith.tables.session import TableSession

pytestmark = pytest.mark.system


@pytest.fixture
def job(tmp_path):
    with tables_job(tmp_path, shards=2) as job:
        yield job


@pytest.fixture
def session(job):
    with TableSession(job.store, timeout_s=60) as session:
        yield session


def snapshots(job):
    return [saved.pinned_by for saved in job.run.target.checkpoints() if saved.pinned_by]


def test_a_step_has_one_snapshot_whichever_session_marks_it(job, session):
    train(session, 0, 3)
    with TableSession(job.store) as reader, TableSession(job.store) as stranger:
        reader.follow(session.position)
        with ThreadPoolExecutor(3) as pool:
            [mark] = set(pool.map(TableSession.mark, [session, reader, stranger]))

    train(session, 3, 4)
    session.restore(mark)
    assert session.mark() == mark
    session.continue_training()
    assert session.mark() == mark
    assert snapshots(job) == [mark]


def test_marks_of_the_same_step_in_two_histories_restore_their_own_rows(session, undisturbed):
    untrained = session.mark()
    train(session, 0, 3)
    first = session.mark()
    session.restore(untrained)
    assert all_rows(session) == undisturbed[0]

    train(session, 5, 8)
    second = session.mark()
    second_rows = all_rows(session)
    session.restore(first)
    assert all_rows(session) == undisturbed[3] != second_rows
    session.restore(second)
    assert all_rows(session) == second_rows


def test_restoring_the_current_state_neither_rolls_back_nor_fences(job, session, undisturbed):
    train(session, 0, 3)
    mark = session.mark()
    with TableSession(job.store, read_only=True) as evaluation:
        evaluation.restore(mark)
        assert all_rows(evaluation) == undisturbed[3]
    session.restore(mark)
    train(session, 3, 4)

    assert job.run.coordinator.rolled_back is None
    assert all_rows(session) == undisturbed[4]


def test_an_old_mark_does_not_roll_back_a_running_loop(job, session, undisturbed):
    train(session, 0, 3)
    mark = session.mark()
    train(session, 3, 5)

    with TableSession(job.store) as evaluation:
        with pytest.raises(TablesInUseError, match="another loop is training"):
            evaluation.restore(mark)
        train(session, 5, 6)
        assert all_rows(session) == undisturbed[6]

        evaluation.restore(mark, force=True)
        assert all_rows(evaluation) == undisturbed[3]
        with pytest.raises(ResumeError):
            train(session, 6, 7)


@pytest.mark.parametrize("end", ["closed", "killed"])
def test_only_a_session_that_may_write_rolls_back_a_loop_that_has_ended(
    job, session, undisturbed, end
):
    train(session, 0, 3)
    mark = session.mark()
    train(session, 3, 5)
    if end == "killed":
        let_writer_fall_silent(job, session)
    session.close()

    evaluation = TableSession(job.store, read_only=True)
    with evaluation, pytest.raises(TablesInUseError, match="read-only"):
        evaluation.restore(mark)
    with TableSession(job.store) as successor:
        successor.restore(mark)
        train(successor, 3, STEPS)
        assert all_rows(successor) == undisturbed[STEPS]


def test_a_loop_that_has_just_been_killed_is_awaited_and_then_rolled_back(
    job, session, undisturbed
):
    train(session, 0, 3)
    mark = session.mark()
    train(session, 3, 5)
    kill_writer(session)
    operations = job.run.coordinator.operations

    with TableSession(job.store) as successor, ThreadPoolExecutor(1) as pool:
        restoring = pool.submit(successor.restore, mark)
        until(lambda: restoring.done() or any(op.waits_for for op in operations.list_running()))
        job.run.coordinator.job.loop.heard_s -= SILENT_S
        restoring.result()
        assert all_rows(successor) == undisturbed[3]


def test_another_rank_waits_for_the_restore_of_a_mark(job, session, undisturbed):
    train(session, 0, 3)
    mark = session.mark()
    train(session, 3, 5)

    with TableSession(job.store, timeout_s=0) as impatient:
        with pytest.raises(JobBusyError, match="have not returned to the mark"):
            impatient.follow_mark(mark)
        with pytest.raises(NoCheckpointError):
            impatient.follow_mark("step-3-1")
    assert all_rows(session) == undisturbed[5]

    with TableSession(job.store, timeout_s=60) as reader, ThreadPoolExecutor(1) as pool:
        following = pool.submit(reader.follow_mark, mark)
        session.restore(mark)
        following.result()
        assert reader.position == session.position
        assert all_rows(reader) == undisturbed[3]


def test_a_restored_loop_does_not_start_if_another_has_trained_since(job, session):
    train(session, 0, 3)
    with TableSession(job.store) as late:
        late.restore(session.mark())
        gradients = batch_gradients(late, 3)
        train(session, 3, 4)

        with pytest.raises(ResumeError, match="no longer as this loop had them at step 3"):
            late.step(gradients)
    train(session, 4, 5)


def test_a_mark_survives_retention_and_resharding(tmp_path, undisturbed):
    store = {"keep": {"checkpoints": 1, "history": None}}
    with tables_job(tmp_path, shards=2, store=store) as job, TableSession(job.store) as session:
        train(session, 0, 3)
        mark = session.mark()
        train(session, 3, 4)
        unmarked = job.run.coordinator.checkpoints.commit_all().at.epoch
        train(session, 4, 6)
        job.run.target.reshard(3, dry_run=False)

        def is_pruned():
            job.run.target.prune(dry_run=False)
            return unmarked not in [saved.epoch for saved in job.run.target.checkpoints()]

        until(is_pruned, "the unmarked checkpoint to be pruned")
        session.restore(mark)
        train(session, 3, STEPS)

        assert all_rows(session) == undisturbed[STEPS]
        assert shard_steps(job) == [STEPS] * 3


def test_a_deleted_mark_is_reported_and_the_loop_continues(job, session, undisturbed):
    train(session, 0, 3)
    mark = session.mark()
    train(session, 3, 5)
    delete_snapshot(OfflineStore.open(job.store).location, mark)

    with pytest.raises(NoCheckpointError, match=f"no snapshot {mark}.*it was deleted"):
        session.restore(mark)
    train(session, 5, 6)
    assert all_rows(session) == undisturbed[6]


@pytest.mark.parametrize("steps_since", [0, 2])
def test_an_operators_rollback_stops_the_loop(job, session, undisturbed, steps_since):
    train(session, 0, 2)
    mark = session.mark()
    train(session, 2, 4)
    epoch = job.run.target.create_snapshot("good").epoch
    train(session, 4, 4 + steps_since)
    gradients = batch_gradients(session, 0)

    job.run.target.rollback(epoch, {}, dry_run=False)
    for call in (lambda: all_rows(session), lambda: session.step(gradients), session.mark):
        with pytest.raises(ResumeError, match=r"rolled back.*to resume"):
            call()

    session.continue_training()
    assert all_rows(session) == undisturbed[4]
    session.restore(mark)
    train(session, 2, STEPS)
    assert all_rows(session) == undisturbed[STEPS]


@pytest.fixture
def is_waiting(monkeypatch):
    """An event that is set once a step waits because training is paused."""
    is_waiting = threading.Event()
    wait = Retries.wait

    def record_wait(retries, reason):
        if "paused" in reason:
            is_waiting.set()
        wait(retries, reason)

    monkeypatch.setattr(Retries, "wait", record_wait)
    return is_waiting


def test_a_loop_waits_while_the_shards_have_no_memory_for_unsaved_changes(
    job, session, undisturbed, is_waiting
):
    unsaved = job.run.coordinator.supervisor.unsaved
    with ThreadPoolExecutor(1) as pool:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                unsaved_changes, "_measure_process", lambda _: unsaved_changes._Usage(1, fill=1.0)
            )
            until(lambda: unsaved.pauses_training, "the job to notice")
            training = pool.submit(train, session, 0, STEPS)
            until(is_waiting.is_set, "the loop to wait")
            assert shard_steps(job) == [0, 0]
        training.result()

    assert all_rows(session) == undisturbed[STEPS]


def test_a_paused_loop_waits_and_then_continues(job, session, undisturbed, is_waiting):
    train(session, 0, 3)
    job.run.target.pause("training")

    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(train, session, 3, STEPS)
        until(is_waiting.is_set, "the loop to wait")
        # The step that learns of the pause is completed.
        assert job.run.target.create_snapshot("paused").positions["loop"] <= 4
        job.run.target.resume("training")
        training.result()

    assert all_rows(session) == undisturbed[STEPS]


OPERATIONS = {
    "reshard": lambda target: target.reshard(3, dry_run=False),
    "snapshot": lambda target: target.create_snapshot("middle"),
    "failover": lambda target: target.failover(1),
}


@pytest.mark.parametrize("operation", OPERATIONS)
def test_an_operation_on_an_idle_loop_changes_no_row(job, session, undisturbed, operation):
    train(session, 0, 5)
    OPERATIONS[operation](job.run.target)
    train(session, 5, STEPS)

    assert all_rows(session) == undisturbed[STEPS]


def test_a_barrier_lets_the_writer_complete_its_step(job, session, undisturbed, monkeypatch):
    operations = job.run.coordinator.operations
    with ThreadPoolExecutor(1) as pool:
        reshardings = []

        def start_resharding():
            reshardings.append(pool.submit(OPERATIONS["reshard"], job.run.target))
            until(
                lambda: any(
                    "latest step" in (op.waits_for or "") for op in operations.list_running()
                )
            )
            raise ShardUnavailableError("shard 1", "the connection was lost")

        train(session, 0, 5)
        send_only_to_first_shard(monkeypatch, start_resharding)
        train(session, 5, STEPS)
        assert reshardings[0].result().shards_after == 3

    assert all_rows(session) == undisturbed[STEPS]


def test_a_loop_trains_through_a_series_of_operations(job, session, tmp_path_factory):
    def operate():
        for operation in OPERATIONS.values():
            operation(job.run.target)
        job.run.target.reshard(1, dry_run=False)

    train(session, 0, 1)
    with ThreadPoolExecutor(1) as pool:
        operating = pool.submit(operate)
        while not operating.done():
            train(session, session.position.step, session.position.step + 1)
        operating.result()

    with tables_job(tmp_path_factory.mktemp("calm")) as calm, TableSession(calm.store) as reference:
        train(reference, 0, session.position.step)
        assert all_rows(session) == all_rows(reference)


def test_a_deleted_user_stays_deleted_through_steps_and_restores(job, session):
    everyone = {"default": gradients_of(fids("default"), np.ones((len(IDS), 8)))}
    expected = [INITIAL_ROW if user == 7 else STORED_ROW for user in IDS]

    def kinds():
        return session.read({"default": fids("default")})["default"].kinds.tolist()

    session.step(everyone)
    mark = session.mark()
    assert job.run.target.forget("user", ["7"]).ids == 1
    until(lambda: not job.run.coordinator.job.deletions.current.pending, "the purge")
    assert kinds() == expected

    session.step(everyone)
    assert kinds() == expected
    session.assign({"default": (fids("default"), np.ones((len(IDS), 8), np.float32))})
    assert kinds() == expected
    session.restore(mark)
    assert kinds() == expected
    job.run.target.reshard(3, dry_run=False)
    session.step(everyone)
    assert kinds() == expected
