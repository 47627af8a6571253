"""Skip or keep the records of the guard's incidents, and follow the rollbacks of others (docs/design/replicas.md#guard)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.operations.rollback import roll_back
from trilith.cluster.coordinator.operations.snapshot import PAUSE_WORKERS_S, commit_current_state
from trilith.cluster.coordinator.partitions.frozen_weights import reason_records_would_stay
from trilith.cluster.coordinator.partitions.skip_ranges import skip_ranges_since
from trilith.ps.store.removals.clean import with_all_offsets
from trilith.ps.store.removals.ranges import subtract_ranges
from trilith.ps.stream import EVENT_TIME
from trilith.worker.guard.window_metrics import OF_MODEL

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operations.good_checkpoints import GoodCheckpoints
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.manifest import Manifest, Skips
    from trilith.worker.guard.guard import Guard

# The name of the guard's operation in the job's status.
_ROLLBACK = "automatic rollback"
# How long a rollback waits for another operation, such as a resharding, to end.
_LOCK_TIMEOUT_S = 600.0


class Removal(NamedTuple):
    """A rollback that ends the taint. `outcome` is the beginning of its message."""

    outcome: str
    skipped: Skips

    def __str__(self) -> str:
        partitions = self.skipped.keys() - {EVENT_TIME}
        records = sum(end - begin for name in partitions for begin, end in self.skipped[name])
        has_only_times = bool(self.skipped) and not partitions
        amount = "a range of event times" if has_only_times else f"{records:,} records"
        return f"{self.outcome}, skipping {amount}"


class IncidentRecords:
    """Decides what becomes of the records since the last good checkpoint. Not thread-safe."""

    def __init__(
        self, coordinator: Coordinator, guard: Guard, checkpoints: GoodCheckpoints
    ) -> None:
        self._coordinator = coordinator
        self._job = coordinator.job
        self._guard = guard
        self._checkpoints = checkpoints

        # The checkpoint of the latest rollback that this object has made or followed.
        self._last_rollback = coordinator.rolled_back
        # The ranges that a job without a store has skipped in place of a rollback. An acceptance lifts them.
        self._skipped_in_next_run: Skips = {}

    def record_earlier_skips(self) -> None:
        """Remember the job's skipped ranges when the model becomes tainted, to recognize a later rollback."""
        incident = self._guard.incident
        if incident is not None and incident.is_tainted and incident.earlier_skips is None:
            newest = self._job.store.newest
            skips = {} if newest is None else newest.skips
            self._guard.incident = replace(incident, earlier_skips=skips)

    def roll_back(
        self, good: Cursor, is_accepted: Callable[[], bool], *, is_served: bool
    ) -> Removal | None:
        """Roll back to the last good checkpoint, and skip all records since. Raises the errors of a rollback.

        This is an operation like an operator's rollback, so a stop cancels it. It returns None if an operator has
        accepted the data, or another rollback has happened, while it waited for the lock.
        is_served: Whether users get this job's model.
        """
        coordinator = self._coordinator
        operations = coordinator.operations
        job = self._job
        with (
            operations.track(_ROLLBACK) as operation,
            operations.hold_operation_lock(operation, "rolling back", timeout_s=_LOCK_TIMEOUT_S),
            paused_workers(job, _ROLLBACK, PAUSE_WORKERS_S, operation),
        ):
            if is_accepted() or coordinator.rolled_back is not self._last_rollback:
                return None

            store = job.store.require_store("the guard")
            target = store.manifest_at(good.epoch)
            present = commit_current_state(coordinator, operation)
            skips = skip_ranges_since(store, target, present)

            # A job that has already skipped a range of this incident must not lose further records to this guard.
            is_binding = is_served and not self._skipped_since_taint(present)
            # A binding range in the frozen weights would make all of this job's checkpoints unusable.
            is_binding = is_binding and not reason_records_would_stay(job.plan, present, skips)
            report = roll_back(coordinator, good.epoch, skips, operation, is_binding=is_binding)
            self._last_rollback = coordinator.rolled_back

        self._checkpoints.return_to(good)
        return Removal(f"rolled back from epoch {report.from_epoch} to {good.epoch}", skips)

    def follow_rollback(self) -> Removal | None:
        """Adapt to another rollback since the last call, and return it if it ends the taint. Raises StoreError."""
        rolled_back = self._coordinator.rolled_back
        if rolled_back is None or rolled_back is self._last_rollback:
            return None

        # The checkpoints from before the rollback may have trained on the data that it removed.
        checkpoints = self._checkpoints
        hold = self._job.publishing.hold
        checkpoints.return_to(rolled_back.at if hold is None else checkpoints.last)

        removed = self._removed_ranges(rolled_back)
        is_clean = bool(removed) or not self._guard.is_tainted
        if hold is not None and (is_clean or self._skipped_since_taint(rolled_back)):
            good = checkpoints.read_last()
            replaces_good = is_clean if good is None else _is_behind(rolled_back, good)
            if replaces_good:
                checkpoints.return_to(rolled_back.at)
                checkpoints.pin_last(hold)

        # An operator has chosen this model. If it predicts poorly at first, each rollback would return to it again.
        if not self._guard.is_tainted:
            self._guard.accept_kinds(OF_MODEL)

        self._last_rollback = rolled_back
        return Removal("a rollback has removed the bad data", removed) if removed else None

    def find_interrupted_rollback(self) -> Removal | None:
        """Return a rollback that an earlier run committed without saving its effect, if any. Raises StoreError."""
        newest = self._job.store.newest
        removed = {} if newest is None else self._removed_ranges(newest)
        return Removal("an interrupted rollback has taken effect", removed) if removed else None

    def skip_in_next_run(self, begin_us: int, end_us: int) -> None:
        """Record event times in the event log of a job without a store. Raises JobBusyError."""
        job = self._job
        skips: Skips = {EVENT_TIME: ((begin_us, end_us),)}
        job.skips.change(lambda history: history.with_skipped(skips, job.clock.now_us()))
        self._skipped_in_next_run = skips

    def keep(self) -> None:
        """Lift the records that an operator has accepted, so that no guard skips them later. Raises PsError."""
        job = self._job
        if skips := self._skipped_in_next_run:
            job.skips.change(lambda history: history.with_lifted(skips, job.clock.now_us()))
            self._skipped_in_next_run = {}

        accepted = job.store.newest
        if accepted is None or not accepted.includes_all_shards or not self._guard.is_tainted:
            return
        good = self._checkpoints.read_last()
        self._checkpoints.return_to(accepted.at)
        if good is not None:
            records = skip_ranges_since(job.store.require_store("the guard"), good, accepted)
            job.skips.change(lambda history: history.with_kept(records, job.clock.now_us()))

    def has_lifted_records(self, good: Manifest) -> bool:
        """Return whether the model has trained on lifted records since a checkpoint. Raises StoreError."""
        store = self._job.store.require_store("the guard")
        earlier = with_all_offsets(store.location, good)
        later = with_all_offsets(store.location, store.require_checkpoint())
        return bool(self._job.skips.current.lifted_between(earlier, later))

    def _removed_ranges(self, manifest: Manifest) -> Skips:
        """Return the ranges that end the taint. Those of another job do not, because they may cover only a part."""
        skipped = self._skipped_since_taint(manifest)
        return self._job.skips.current.own_part(skipped) if skipped else {}

    def _skipped_since_taint(self, manifest: Manifest) -> Skips:
        """Return the ranges after the last good checkpoint that were skipped since the model became tainted."""
        incident = self._guard.incident
        if incident is None or incident.earlier_skips is None:
            return {}
        added = subtract_ranges(manifest.skips, incident.earlier_skips)

        good = self._checkpoints.read_last() if added else None
        if good is None:
            return added
        ends = {**good.positions, EVENT_TIME: good.event_ts_us}
        return subtract_ranges(added, {name: ((0, end),) for name, end in ends.items()})


def _is_behind(manifest: Manifest, other: Manifest) -> bool:
    """Return whether a checkpoint lacks any of the records that another has passed."""
    return any(manifest.positions.get(name, 0) < end for name, end in other.positions.items())
