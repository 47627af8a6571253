"""The coordinator's periodic tasks: create model versions, commit checkpoints, renew the store lock."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.errors import (
    NonFiniteWeightsError,
    NotSharedError,
    PsError,
    StoreError,
    StoreUnavailableError,
    error_signature,
)
from trilith.cluster.coordinator.checkpointing.saving_budget import (
    FINITE_PACE,
    LIVE_PACE,
    SavingBudget,
)
from trilith.cluster.coordinator.pace import (
    checkpoint_interval_s,
    heartbeat_interval_s,
    seal_interval_s,
)
from trilith.ps.shard.layer_sync import has_large_layers, layer_bytes
from trilith.worker.errors import WorkerStateError
from trilith.worker.reporting.heartbeat import REST_BEATS

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
    from trilith.cluster.coordinator.checkpointing.unsaved_changes import UnsavedChanges
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.loop_progress import LoopProgress

# Renew the lease at least this often, for observers that cannot see whether this process is alive.
_RENEW_S = 5.0
# The minimum pause, which keeps an interval of 0 from becoming a busy loop.
_LEAST_PAUSE_S = 0.005
# An idle job seals only if its last model version is this old. That is above the default checkpoint interval of 1 s, so
# that the versions which checkpoints create are usually enough. It is below 2 s, after which shards assume that the
# coordinator is away and seal on their own.
_IDLE_SEAL_S = 1.2
# A periodic seal waits for the shards for one interval, but at least this long.
_SHORTEST_SEAL_DEADLINE_S = 1.0
# Each purge pauses the workers and commits a checkpoint, so deletions are gathered for this long.
_PURGE_S = 0.5
# With a longer sync interval, milestones do not wait for the next model version.
LONG_SYNC_INTERVAL_S = 5.0
_MILESTONE_POLL_S = 0.5
# Unsaved changes may fill this share of store.compact_after.memory, because their buffers need room to grow.
_UNSAVED_SHARE = 0.75
# A job that does not serve ends if its training has waited this long for a save that keeps failing.
_LONGEST_PAUSE_S = 600.0
# The least time between two early saves, which keeps a shard that cannot save from causing a busy loop.
_EARLY_SAVE_PAUSE_S = 0.1
# Versions that nobody reads only detect divergence and clear the lists of changes, so each spans several intervals.
UNREAD_INTERVALS = 4


class IntervalTimer:
    """A timer that fires about every `every_s` seconds without drift, even if polled irregularly.

    A slightly early poll counts. After a delay the timer catches up, but it never fires twice within half an
    interval. Not thread-safe.
    """

    def __init__(self, every_s: float, now_s: float) -> None:
        self._every_s = every_s
        self._due_s = now_s + every_s
        self._polled_s = now_s

    def is_due(self, now_s: float) -> bool:
        """Return whether the timer fires now, and if so schedule the next time."""
        # Fire early if this poll is closer to the due time than the next one is expected to be.
        tolerance_s = min(now_s - self._polled_s, self._every_s) / 2
        self._polled_s = now_s
        if now_s < self._due_s - tolerance_s:
            return False
        self._due_s = max(self._due_s + self._every_s, now_s + self._every_s / 2)
        return True


class _IdleDetector:
    """Detects that a job has neither trained nor changed a leader for a while. Not thread-safe."""

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self._last_activity: object = None
        self._idle_from_s = 0.0

    def is_idle(self, now_s: float) -> bool:
        """Record any activity since the last call, and return whether the job is idle."""
        job = self._job
        if not job.fleet.workers:
            return False  # the user's own loop sends no heartbeat when it resumes training

        activity = job.members.changes, job.leaders.routing_table.version
        if activity != self._last_activity:
            self._last_activity = activity
            # A worker rests after REST_BEATS heartbeats without training, and then reports its next batch at once.
            # Waiting twice that long leaves all workers time to get there.
            self._idle_from_s = now_s + 2 * REST_BEATS * heartbeat_interval_s(job.fleet.workers)
        return now_s >= self._idle_from_s


class Schedule:
    """The coordinator's loops, which create model versions, commit checkpoints, purge IDs and renew the lease.

    Each loop runs in its own thread, and retries a task that fails. A failed checkpoint, purge or renewal is logged
    once. `state_error` is set if the model or the worker state can no longer be saved, which must end the job.
    """

    def __init__(
        self,
        job: CoordinatorContext,
        checkpoints: Checkpoints,
        is_worth_saving: Callable[[bool], bool],
    ) -> None:
        """Create the schedule.

        is_worth_saving: Returns whether the progress so far should be saved. Its argument is whether the workers'
            metrics are up to date.
        """
        self._job = job
        self._checkpoints = checkpoints
        self._is_worth_saving = is_worth_saving
        self.state_error: WorkerStateError | NonFiniteWeightsError | StoreError | None = None

    def run_seal_loop(self, intervals: int = 1) -> None:
        """Create a model version every `intervals` sync intervals, unless a checkpoint has just created one.

        An idle job creates at most one every _IDLE_SEAL_S.
        """
        job = self._job
        checkpoints = self._checkpoints
        idle_detector = _IdleDetector(job)
        wanted_s = intervals * job.plan.serve.sync_interval_s
        pause_s = seal_interval_s(job.shard_count, job.fleet.replicas, wanted_s)
        # The count of seals at the end of the previous iteration. Any seal beyond it was made by another thread.
        seen_seals = checkpoints.seals

        while not job.lifecycle.stopped.wait(max(pause_s, _LEAST_PAUSE_S)):
            # Resharding and scaling may change the interval.
            every_s = seal_interval_s(job.shard_count, job.fleet.replicas, wanted_s)
            since_seal_s = job.clock.monotonic_s() - checkpoints.sealed_s
            just_sealed_elsewhere = checkpoints.seals != seen_seals and since_seal_s < every_s / 2

            if just_sealed_elsewhere:
                pause_s = every_s - since_seal_s
            else:
                now_s = job.clock.monotonic_s()
                if idle_detector.is_idle(now_s) and since_seal_s < _IDLE_SEAL_S:
                    pause_s = every_s
                else:
                    pause_s = self._seal_and_choose_pause(every_s, began_s=now_s)
            seen_seals = checkpoints.seals

    def _seal_and_choose_pause(self, every_s: float, began_s: float) -> float:
        """Try to create a model version, and return the time until the next one is due."""
        deadline_s = max(every_s, _SHORTEST_SEAL_DEADLINE_S)
        self._try_task(partial(self._checkpoints.seal, deadline_s))

        # The interval includes the seal. If sealing is slow, training still gets half an interval to itself.
        took_s = self._job.clock.monotonic_s() - began_s
        return max(every_s - took_s, every_s / 2)

    def milestone_loop(self, milestone: Callable[[], object]) -> None:
        """Create an extra model version whenever the value of `milestone` changes."""
        job = self._job
        published = None
        while not job.lifecycle.stopped.wait(_MILESTONE_POLL_S):
            reached = milestone()
            is_due = reached != published and job.leaders.has_all_leaders
            if is_due and self._try_task(self._checkpoints.seal) is None:
                published = reached

    def checkpoint_loop(
        self,
        unsaved_bytes: Callable[[], int] = lambda: 0,
        loop_progress: Callable[[], LoopProgress | None] = lambda: None,
    ) -> None:
        """Commit checkpoints at the store's interval. Unless the user has set it, large ones come less often.

        unsaved_bytes: Returns the most memory that any process needs for its unsaved changes.
        loop_progress: Returns the progress of the user's own loop, if that trains the job.
        """
        job = self._job
        store = job.plan.store
        every_s = _RENEW_S if store is None else store.interval_s(job.plan.serve.sync_interval_s)
        every_s = checkpoint_interval_s(job.fleet.workers, every_s)
        interval = IntervalTimer(every_s, job.clock.monotonic_s())

        pace = LIVE_PACE if job.plan.source.is_live else FINITE_PACE
        if (guard := job.plan.active_guard) is not None:
            # The guard needs a checkpoint in each window, to which it can return.
            pace = replace(pace, longest_s=min(guard.window_s, pace.longest_s))

        budget = SavingBudget(pace)
        if has_large_layers(job.layout.specs):  # even the first checkpoint is large
            budget.spend(layer_bytes(job.layout.specs), job.clock.monotonic_s())

        def is_allowed(now_s: float) -> bool:
            # The budget does not apply to an interval that the user has set.
            if store is None or store.checkpoint_every_s is not None:
                return True
            if progress := loop_progress():
                budget.record_loop_step(progress.steps, now_s)
            if budget.allows_checkpoint(job.members.worker_heartbeats().values(), now_s):
                return True
            # Save anyway before the block outgrows the memory of its compaction.
            return unsaved_bytes() >= _UNSAVED_SHARE * store.compact_after.memory_bytes

        def commit() -> None:
            now_s = job.clock.monotonic_s()
            if interval.is_due(now_s) and is_allowed(now_s) and self._may_be_worth_saving():
                manifest = self._checkpoints.commit(is_wanted=self._is_worth_saving)
                budget.spend(0 if manifest is None else manifest.bytes_written, now_s)

        self._run_periodically(min(every_s, _RENEW_S), commit)

    def early_save_loop(self, unsaved: UnsavedChanges) -> None:
        """Commit a checkpoint whenever the unsaved changes need that, whatever the intervals are.

        Without a store, a model version is enough to free the changes.
        """
        job = self._job

        def save() -> bool:
            if job.plan.store is None:
                self._checkpoints.seal()
                return True
            if not self._may_be_worth_saving():
                return False
            return self._checkpoints.commit(is_wanted=self._is_worth_saving) is not None

        def save_when_due() -> None:
            unsaved.save_due.wait()
            if job.lifecycle.stopped.is_set():
                return
            try:
                has_saved = save()
            finally:
                unsaved.record_save_attempt()
                self._check_pause(unsaved.paused_s)
            if has_saved:
                job.lifecycle.woken.set()  # the next poll of the shards resumes paused workers

        self._run_periodically(_EARLY_SAVE_PAUSE_S, save_when_due)

    def _check_pause(self, paused_s: float) -> None:
        """End a job whose saves have failed for too long. One with replicas keeps waiting, because it serves."""
        job = self._job
        if paused_s < _LONGEST_PAUSE_S or job.fleet.replicas:
            return

        waited = f"training has waited {paused_s:.0f} s for a checkpoint"
        status = job.store.status()
        if status is not None and status.state == "failing":
            self.state_error = StoreUnavailableError(
                f"{waited}, but the store keeps failing ({status.last_error}); repair it, and start the job again"
            )
        elif error := self._checkpoints.shard_error:
            self.state_error = StoreError(
                f"{waited}, but a shard cannot be saved ({error}); fix that, and start the job again"
            )

    def purge_loop(self) -> None:
        """Complete the pending deletions of IDs, including those that a rollback has reopened."""
        reported = None
        while not self._job.lifecycle.stopped.wait(_PURGE_S):
            error = self.purge_deleted_ids()
            if error is not None and reported is None and not self._job.lifecycle.stopped.is_set():
                self._job.notify(f"a deletion is not complete yet, and will be retried: {error}")
            reported = error

    def purge_deleted_ids(self) -> str | None:
        """Try once to complete the pending deletions, and return any error."""
        job = self._job
        if job.deletions.current.pending and job.leaders.has_all_leaders:
            from trilith.cluster.coordinator.deletion.forgetting import purge

            return self._try_task(
                partial(purge, job, self._checkpoints, may_save=self._may_be_worth_saving())
            )
        return None

    def lease_loop(self) -> None:
        """Renew the checkpoint store lock regularly, even while a checkpoint takes minutes."""
        self._run_periodically(_RENEW_S, self._job.store.renew_lease)

    def _may_be_worth_saving(self) -> bool:
        """Return whether a checkpoint is worth starting, assuming that the workers' metrics will arrive in time."""
        has_metrics = True
        return self._is_worth_saving(has_metrics)

    def _run_periodically(self, every_s: float, do: Callable[[], object]) -> None:
        """Call `do` until the coordinator stops. An error is not logged again until a checkpoint has succeeded."""
        job = self._job
        logged_signature = None
        newest_at_error = job.store.newest
        while not job.lifecycle.stopped.wait(max(every_s, _LEAST_PAUSE_S)):
            error = self._try_task(do)
            if error is not None and error_signature(error) != logged_signature:
                job.notify(f"{error}; training continues, and saving will be retried")
                logged_signature = error_signature(error)
                newest_at_error = job.store.newest
            elif error is None and job.store.newest is not newest_at_error:
                # A call without an error proves nothing, because most calls write nothing. A new checkpoint does.
                logged_signature = None

    def _try_task(self, do: Callable[[], object]) -> str | None:
        """Run a task, and return an error message to log, or None. Fatal errors set `state_error`."""
        try:
            do()
        except NonFiniteWeightsError as error:
            self.state_error = error
        except NotSharedError as error:
            # One lost file is written again, but a shard with its own disk loses them all.
            status = self._job.store.status()
            if status is not None and status.state == "failing":
                self.state_error = error
            return str(error)
        except PsError as error:
            return None if self._job.lifecycle.stop_if_replaced(error) else str(error)
        except WorkerStateError as error:
            # The state only grows, so retrying cannot help and the job must end.
            self.state_error = error
            return str(error)
        except Exception as error:  # noqa: BLE001  # reported and retried
            return f"{type(error).__name__}: {error}"
        return None
