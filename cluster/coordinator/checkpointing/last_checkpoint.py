"""Save the final checkpoint when a job stops, and determine whether it covers the whole stream."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.crash_points import crash_point
from trilith.base.errors import (
    BlockGapError,
    JobBusyError,
    NotLeadingError,
    PsError,
    ShardUnavailableError,
)
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.ps.shard.layer_sync import Layers

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.operation_tracker import OperationTracker, WaitReporter
    from trilith.cluster.coordinator.training_state import TrainingState
    from trilith.ps.stream import Positions

# How long to wait for workers to pause.
_BARRIER_S = 20.0
# How often to retry while a shard is being replaced. After that, the shard keeps its stored state.
_ATTEMPTS = 20
_PAUSE_S = 0.2
# How long a job that has finished waits to reach the end again if a user stops it, and so expects a quick exit.
_RETRAIN_S = 10.0
# The same wait if the user waits for the end of the stream. It is limited, because cluster calls have a deadline.
_RETRAIN_TO_END_S = 300.0
# How long a job that has finished first waits for an operation that can no longer be canceled.
_OPERATION_S = 30.0


class LastCheckpoint:
    """The final checkpoint of a job.

    `end_workers` tells workers and replicas to exit. It is called while the workers are paused.
    `is_training_paused` returns whether an operator has paused training, so that waiting for the stream's end is futile.
    """

    def __init__(
        self,
        job: CoordinatorContext,
        checkpoints: Checkpoints,
        training: TrainingState,
        operations: OperationTracker,
        end_workers: Callable[[], None],
        is_training_paused: Callable[[], bool],
    ) -> None:
        self._is_saved_at_end = False
        # The offsets of the stream's end, if the job had reached it and the stop gave up waiting for an operation.
        self._end_offsets: Positions | None = None
        self._end_workers = end_workers
        self._is_training_paused = is_training_paused
        self._job = job
        self._checkpoints = checkpoints
        self._training = training
        self._operations = operations

    @property
    def holds_all(self) -> bool:
        """Whether the last checkpoint covers the whole stream in every shard."""
        if self._is_saved_at_end:
            return True
        # An operation that outlasted the stop may have rolled the job back or not, so the stored offsets decide.
        newest = self._job.store.newest
        if self._end_offsets is None or newest is None or self._job.lifecycle.replaced is not None:
            return False
        return all(chain.positions == self._end_offsets for chain in newest.shards)

    def commit(self, reporter: WaitReporter, *, to_end: bool) -> None:
        """Commit the final checkpoint, with all shards at the same stream offsets if possible.

        1. If the stream has ended and no operation is changing the job, record the current shard leaders.
        2. Pause the workers, with all shards at the same offsets.
        3. Save and commit.
        4. If a leader was replaced since step 1, start over. The new leader may lack the last records.

        to_end: Wait for the shards to reach the end of the stream.
        Raises StoreError, or ShardUnavailableError if even a partial checkpoint cannot be saved.
        """
        job = self._job
        if to_end:
            retrain_s = _RETRAIN_TO_END_S
        elif self._stays_finished(reporter):
            # After new assignments or new leaders, a finished job looks unfinished until its workers report again.
            retrain_s = _RETRAIN_S
        else:
            retrain_s = 0.0
        deadline_s = job.clock.monotonic_s() + retrain_s
        # Only a run that a user stops can have been idle. Repeated failures must not displace older checkpoints.
        keeps_version = not to_end and self._training.failed_heartbeat is None

        # `finished` is the routing table's version at the end of the stream, or None while training continues. Every
        # new leader changes the version, so only an equal version shows that the current leaders have reached the end.
        finished = self._finished_version()
        try:
            for _ in range(_ATTEMPTS):
                crash_point("last_checkpoint.wait")
                # A job that is stopped in mid-stream does not wait here, because its deadline has passed.
                if finished != job.leaders.routing_table.version:
                    finished = self._wait_until_done(deadline_s, reporter)

                crash_point("last_checkpoint.pause")
                with paused_workers(job, "stopping", _BARRIER_S, reporter):
                    crash_point("last_checkpoint.commit")
                    if not self._try_commit(whole=True, keeps_version=keeps_version):
                        continue

                    crash_point("last_checkpoint.check_leaders")
                    self._is_saved_at_end = (
                        finished == job.leaders.routing_table.version
                        and job.lifecycle.replaced is None
                    )
                    if self._is_saved_at_end or self._should_stop(deadline_s):
                        self._end_workers()
                        return
        except JobBusyError as error:
            job.notify(f"{error}; saving the current state")

        # The workers did not pause, or all attempts failed. Save the shards that respond.
        self._try_commit(whole=False)

    def _stays_finished(self, reporter: WaitReporter) -> bool:
        """Return whether the job has reached the end of the stream, and no operation has undone that.

        This first waits for an operation that is changing a finished job, because that may be a rollback. It returns
        False if the operation takes longer than _OPERATION_S.
        """
        training = self._training
        deadline_s = self._job.clock.monotonic_s() + _OPERATION_S
        while self._operations.is_changing_job:
            has_finished = training.is_finished or training.had_finished
            if not has_finished:
                return False
            if self._should_stop(deadline_s):
                self._end_offsets = training.end_offsets
                return False
            reporter.report_waiting("an operation that is changing the job")
            self._job.members.wait_for_heartbeat(_PAUSE_S)
        return training.is_finished or training.had_finished

    def _finished_version(self) -> tuple[int, int] | None:
        """Return the routing table's version if the stream has ended, and no operation can still undo that."""
        finished = self._training.finished_version
        return None if self._operations.is_changing_job else finished

    def _wait_until_done(self, deadline_s: float, reporter: WaitReporter) -> tuple[int, int] | None:
        """Wait for the end of the stream. Return the routing table's version, or None on giving up."""
        while True:
            finished = self._finished_version()
            if finished is not None or self._should_stop(deadline_s):
                return finished

            if self._operations.is_changing_job:
                reporter.report_waiting("an operation that is changing the job")
            else:
                reporter.report_waiting("the workers to reach the end of the stream again")
            self._job.members.wait_for_heartbeat(_PAUSE_S)

    def _should_stop(self, deadline_s: float) -> bool:
        job = self._job
        return (
            job.clock.monotonic_s() >= deadline_s
            or job.lifecycle.stopped.is_set()
            or self._training.failed_heartbeat is not None
            or self._is_training_paused()
        )

    def _try_commit(self, *, whole: bool, keeps_version: bool = False) -> bool:
        """Commit a checkpoint. Return False if `whole` requires all shards and one is unavailable."""
        job = self._job
        checkpoints = self._checkpoints
        try:
            if job.plan.store is None:
                checkpoints.seal(layers=Layers.SAVED | Layers.SERVED)
            elif checkpoints.commit(whole=whole, is_served=whole) is None:
                self._finish_without_changes(keeps_version=keeps_version)
        except ShardUnavailableError, NotLeadingError, BlockGapError:
            if not whole:
                raise
            job.lifecycle.woken.set()
            job.lifecycle.stopped.wait(_PAUSE_S)
            return False
        except PsError as error:
            if not job.lifecycle.stop_if_replaced(error):
                raise
        return True

    def _finish_without_changes(self, *, keeps_version: bool) -> None:
        """Save the latest metrics if the newest checkpoint has all training, and otherwise report what it lacks."""
        if self._checkpoints.left_out.includes_latest:
            self._job.notify(
                "the training since the last checkpoint is not saved, because the shards do not have one "
                "version of the layers; the next run repeats it"
            )
        else:
            self._checkpoints.commit_latest_metrics(keeps_version=keeps_version)
