"""Apply the ranges that another job has skipped or lifted to this job's model."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import IncompatibleModelError, OperationCancelledError, TrilithError
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.operations.rollback import roll_back, switch_to_checkpoint
from trilith.cluster.coordinator.operations.snapshot import PAUSE_WORKERS_S, commit_current_state
from trilith.cluster.coordinator.reports import Problem
from trilith.ps.store.removals.clean import (
    describe_trained,
    describe_unreplayable,
    newest_clean,
    trained_skips,
    unreplayable_partitions,
    with_all_offsets,
)
from trilith.ps.store.removals.ranges import subtract_ranges

if TYPE_CHECKING:
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operation_tracker import RunningOperation
    from trilith.ps.store.manifest import Manifest, Skips
    from trilith.ps.store.removals.skips import SkipHistory

_POLL_S = 1.0
# An attempt pauses training, so a failed one is not repeated at once.
_RETRY_S = 15.0
_OPERATION = "applying the ranges that another job has skipped"


class SkipWatch:
    """Rolls the job back to its newest clean checkpoint whenever the history of skipped ranges requires that."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._job = coordinator.job
        self._applied: SkipHistory | None = None
        self._problem: Problem | None = None

    def problems(self) -> list[Problem]:
        """Return why the model may still contain skipped records. Thread-safe."""
        problem = self._problem
        return [] if problem is None else [problem]

    def run(self) -> None:
        """Apply each change of the history until the job stops."""
        pause_s = 0.0
        while not self._job.lifecycle.stopped.wait(pause_s):
            pause_s = _POLL_S
            try:
                self.step()
            except OperationCancelledError:
                pause_s = _RETRY_S
            except TrilithError as error:
                pause_s = _RETRY_S
                self._report(f"Skipped records may still be in the model: {error}", "fix the cause")

    def step(self) -> None:
        """Apply the current history, unless that has been done. Raises the errors of a rollback."""
        job = self._job
        history = job.skips.current
        # An operator's restore may have solved the problem.
        if self._problem is not None and job.plan.store and self._is_obeyed_by(job.store.newest):
            self._problem = None
        if history is self._applied or not history.changes:
            return

        if job.plan.store is None:
            # The guard reports the ranges that it records itself.
            if subtract_ranges(history.skipped_by_others, job.ownership.skips):
                self._report(
                    "Another job has skipped records, but this job has no store to roll back to",
                    "restart the job, which then trains without them",
                )
            else:
                self._problem = None
        elif self._is_obeyed_by(job.store.newest):
            self._problem = None
        else:
            self._apply()
        self._applied = history

    def _is_obeyed_by(self, manifest: Manifest | None) -> bool:
        """Return whether a checkpoint is clean, and the workers leave out the right ranges after it."""
        job = self._job
        history = job.skips.current
        if manifest is None:
            return history.ranges == job.ownership.skips
        location = job.store.require_store(_OPERATION).location
        has_same_skips = (
            history.ranges_after(with_all_offsets(location, manifest)) == job.ownership.skips
        )
        return has_same_skips and not trained_skips(location, manifest, history)

    def _apply(self) -> None:
        coordinator = self._coordinator
        job = self._job
        location = job.store.require_store(_OPERATION).location
        with (
            coordinator.operations.track(_OPERATION) as operation,
            coordinator.operations.hold_operation_lock(operation, "rolling back"),
            paused_workers(job, _OPERATION, PAUSE_WORKERS_S, operation),
        ):
            present = commit_current_state(coordinator, operation, forced=job.store.newest is None)
            trained = trained_skips(location, present, job.skips.current)
            obstacle = self._go_back(present, trained, operation) if trained else None
            if obstacle is not None or not trained:
                self._skip_from_now_on(operation)

        job.lifecycle.woken.set()
        if obstacle is None:
            self._problem = None
        else:
            self._report(
                f"The model's {describe_trained(present, trained)}",
                f"{obstacle}. If those records are good after all, run `ps-admin restore {present.at.epoch} --lift-skips`",
            )

    def _go_back(
        self, present: Manifest, trained: Skips, operation: RunningOperation
    ) -> str | None:
        """Roll back to the newest clean checkpoint. Return why that is left to an operator, or None if it is done."""
        job = self._job
        history = job.skips.current
        location = job.store.require_store(_OPERATION).location
        clean = newest_clean(location, history)
        if clean is None:
            return "no checkpoint precedes them, so train a new model in another store"

        readable = job.plan.source.partitions()
        if lost := unreplayable_partitions(location, present, clean, history, readable):
            return describe_unreplayable(lost, f"run `ps-admin restore {clean.at.epoch}`")
        try:
            roll_back(self._coordinator, clean.at.epoch, {}, operation)
        except IncompatibleModelError:
            return "the earlier checkpoints have another model, so train a new one in another store"
        job.notify(
            f"{describe_trained(present, trained)}, so the job has gone back to checkpoint {clean.at.epoch}, "
            "and continues without them"
        )
        return None

    def _skip_from_now_on(self, operation: RunningOperation) -> None:
        """Give the paused workers the new ranges, by a rollback to the present that changes no weights."""
        coordinator = self._coordinator
        job = self._job
        location = job.store.require_store(_OPERATION).location
        with (
            coordinator.leadership.suspend_elections(PAUSE_WORKERS_S, operation),
            coordinator.checkpoints.block_checkpoints(operation),
        ):
            present = commit_current_state(coordinator, operation)
            skips = job.skips.current.ranges_after(with_all_offsets(location, present))
            if skips != job.ownership.skips:
                # A target without shards tells the leaders to keep their weights.
                target = replace(present, shards=())
                switch_to_checkpoint(coordinator, target, present, skips, None, operation)

    def _report(self, text: str, advice: str) -> None:
        problem = Problem(
            "bad" if self._coordinator.models.has_own_traffic else "warning", text, advice
        )
        if problem != self._problem:
            self._job.notify(f"{text}; {advice}")
        self._problem = problem
