"""The operations of a user's own loop: become the writer, mark the tables, and restore a mark.

Each can be repeated after a lost response. The caller holds the operation lock, except for the checks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError, NoCheckpointError, ResumeError, TablesInUseError
from trilith.cluster.coordinator.checkpointing.loop_barrier import (
    fence_shards,
    paused_loop,
    require_loop,
)
from trilith.cluster.coordinator.loop.marks import mark_name, parse_mark
from trilith.cluster.coordinator.loop.reports import WriterStart
from trilith.cluster.coordinator.operations.rollback import roll_back
from trilith.cluster.coordinator.operations.snapshot import PAUSE_WORKERS_S, commit_current_state
from trilith.ps.loop import LOOP, Position
from trilith.ps.store.lifecycle.snapshots import create_snapshot

if TYPE_CHECKING:
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.ps.store.manifest import Manifest

_POLL_S = 0.05


def take_over(
    coordinator: Coordinator,
    writer: str,
    expected: Position | None,
    reporter: WaitReporter,
    *,
    continues: bool,
) -> WriterStart:
    """Make a session the writer of a new history, which begins at a checkpoint of the current state.

    expected: The position that the tables must be at, or None if they must be untrained. Raises ResumeError otherwise.
    continues: Accept any position instead.
    """
    job = coordinator.job
    gate = require_loop(job)
    with paused_loop(job, "starting the loop", PAUSE_WORKERS_S, reporter):
        manifest = commit_current_state(coordinator, reporter, forced=True)
        position = _position_of(job, manifest)

        is_repeated = gate.history.writer == writer
        if not is_repeated:
            if not continues:
                _check_start(job, position, expected)
            reporter.mark_uncancelable()
            gate.begin_history(gate.history.earliest_equal(position), writer)
            fence_shards(job)
        return WriterStart(_position_of(job, manifest), manifest.event_ts_us)


def _check_start(job: CoordinatorContext, position: Position, expected: Position | None) -> None:
    if expected is None and position.step:
        raise ResumeError(
            f"the tables of job {job.plan.name!r} have been trained for {position.step:,} steps, but "
            "this loop has not loaded a checkpoint"
        )
    earliest_equal = require_loop(job).history.earliest_equal
    if expected is not None and earliest_equal(position) != earliest_equal(expected):
        raise _moved_error(job, expected)


def find_mark(job: CoordinatorContext, position: Position) -> str | None:
    """Return the mark of a position, or None if it has no snapshot."""
    name = mark_name(require_loop(job).history.earliest_equal(position))
    with job.store.require_store("a mark").open_catalog() as catalog:
        return name if catalog.has_snapshot(name) else None


def create_mark(coordinator: Coordinator, expected: Position | None, reporter: WaitReporter) -> str:
    """Return the mark of the tables' current state, after creating its snapshot if there is none.

    expected: The position that the tables must be at, if any. Raises ResumeError if they cannot reach it.
    """
    job = coordinator.job
    if expected is not None and (mark := find_mark(job, expected)):
        return mark  # another rank has just created it

    store = job.store.require_store("a mark")
    gate = require_loop(job)
    with paused_loop(job, "a mark", PAUSE_WORKERS_S, reporter):
        manifest = commit_current_state(coordinator, reporter, forced=True)
        position = _position_of(job, manifest)
        if expected is not None and position != expected:
            is_behind = position.history == expected.history and position.step < expected.step
            if is_behind and gate.has_writer:
                raise JobBusyError("a mark: the writer has yet to resend some steps; try again")
            raise _moved_error(job, expected)

        if mark := find_mark(job, position):
            return mark
        mark = mark_name(gate.history.earliest_equal(position))
        reporter.mark_uncancelable()
        # A search for the checkpoint would read every snapshot, of which a loop can have thousands.
        with store.open_catalog() as catalog, store.maintenance.pin_checkpoint(manifest.at):
            create_snapshot(catalog, mark, manifest.at, now_us=job.clock.now_us())
        return mark


def position_at_mark(job: CoordinatorContext, mark: str) -> Position | None:
    """Return the tables' position if they are in the state of a mark, and otherwise None. The loop is not paused."""
    marked = parse_mark(mark)
    gate = require_loop(job)
    history = gate.history
    position = Position(history.number, marked.step)
    if history.earliest_equal(position) != marked:
        return None
    is_there = fence_shards(job) == {marked.step} and gate.history is history
    return position if is_there else None


def check_no_other_writer(
    job: CoordinatorContext, mark: str, writer: str, reporter: WaitReporter
) -> None:
    """Raise TablesInUseError if another session writes. One that has just died is awaited until it counts as gone."""
    gate = require_loop(job)
    heard_s = gate.heard_s
    while gate.has_writer and gate.history.writer != writer:
        if gate.heard_s > heard_s:
            raise TablesInUseError(
                f"another loop is training the tables of job {job.plan.name!r}, so they were not "
                f"rolled back to the mark {mark}; stop that loop first, or replace it with "
                "trilith.torch.connect(..., take_over=True)"
            )
        reporter.report_waiting("a sign of life from the previous loop")
        if job.lifecycle.stopped.wait(_POLL_S):
            raise JobBusyError("restoring a mark: the job has stopped; start it again")
    reporter.end_wait()


def check_snapshot_exists(job: CoordinatorContext, mark: str) -> None:
    """Raise NoCheckpointError if the store lacks the snapshot of a mark."""
    store = job.store.require_store("restoring a mark")
    with store.open_catalog() as catalog:
        if not catalog.has_snapshot(mark):
            raise NoCheckpointError(
                f"store {store.url} has no snapshot {mark}, so the tables cannot return to that mark: "
                "it was deleted, or belongs to another store. Load another checkpoint of the loop (see "
                "ps-admin list), or keep the current rows with trilith.torch.connect(..., "
                "continue_training=True)"
            )


def restore_mark(coordinator: Coordinator, mark: str, reporter: WaitReporter) -> Position:
    """Roll the tables back to a mark, and return their position in a new history without a writer."""
    job = coordinator.job
    gate = require_loop(job)
    marked = parse_mark(mark)
    with job.store.require_store("restoring a mark").open_catalog() as catalog:
        epoch = catalog.find(mark).epoch
    roll_back(coordinator, epoch, {}, reporter)

    gate.begin_history(origin=marked)
    position = Position(gate.history.number, marked.step)
    if fence_shards(job) != {marked.step}:
        raise _moved_error(job, marked)
    return position


def _position_of(job: CoordinatorContext, manifest: Manifest) -> Position:
    """Return the position of a checkpoint that was committed during the current pause."""
    return Position(require_loop(job).history.number, manifest.positions.get(LOOP, 0))


def _moved_error(job: CoordinatorContext, expected: Position) -> ResumeError:
    return ResumeError(
        f"the tables of job {job.plan.name!r} are no longer as this loop had them at step "
        f"{expected.step:,}, because of a rollback, a lost shard or another loop"
    )
