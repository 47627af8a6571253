"""The publishing guard, which keeps updates trained on anomalous data away from serving replicas.

The guard checks the stream in intervals of event time (`guard.window`). These guard windows are unrelated to the
windows that keep workers in step. An anomalous guard window starts a *hold*:
1. Replicas stop applying updates.
2. The last good checkpoint becomes the snapshot `last-good`, and replicas serve it. The models of other
   jobs revert to the same event time (cluster.coordinator.publishing.holds).
3. The alarm is logged and sent to the webhook.

Training and checkpoints continue during a hold. The key `on_alarm` decides how the hold ends:
- `hold`: Replicas get updates again after a normal guard window.
- `roll_back`: Once the data is normal, the shards return to the snapshot and skip the records in between. Replicas
  get updates again after the next normal guard window. A stream that only stalled is not rolled back.

The guard checks both the predictions that were served and those made at training time. During a hold, it ignores
the served predictions, because they come from an older model.

If another job trains the live model, its alarms start a hold too (cluster.coordinator.operations.live_model). The
predictions of this job's own model then raise no alarm, unless that model still has a share of the traffic.

The store records a hold, its end, and whether its rollback is due, so the next coordinator continues from them.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from trilith.base import phrases
from trilith.base.errors import NoCheckpointError, PsError
from trilith.base.formatting import summarize_reasons
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers
from trilith.cluster.coordinator.context import Hold
from trilith.cluster.coordinator.operations.live_model import LiveModelWatch, is_live_model_reason
from trilith.cluster.coordinator.operations.rollback import roll_back
from trilith.cluster.coordinator.operations.snapshot import (
    PAUSE_WORKERS_S,
    commit_current_state,
    pin_checkpoint,
)
from trilith.cluster.coordinator.operations.stream_watch import StreamWatch
from trilith.cluster.coordinator.operations.webhook import Webhook
from trilith.cluster.coordinator.partitions.skip_ranges import skip_ranges_since
from trilith.cluster.coordinator.reports import GuardStatus, Problem
from trilith.cluster.coordinator.state.members import HEARD_WITHIN_S
from trilith.ps.store.lifecycle.snapshots import delete_snapshot
from trilith.ps.store.names import LAST_GOOD
from trilith.ps.stream import EVENT_TIME
from trilith.worker.guard.guard import RollbackState
from trilith.worker.guard.window_metrics import OF_MODEL, OF_SERVED

if TYPE_CHECKING:
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.ps.block.block import Cursor
    from trilith.worker.guard.observation import Observation
    from trilith.worker.guard.settings import GuardSection

_CLOSE_S = 5.0
# The name of the guard's operation in the job's status.
_ROLLBACK = "automatic rollback"
# How long a rollback waits for another operation, such as a resharding, to end.
_LOCK_TIMEOUT_S = 600.0
# The guard protects up to this many recent checkpoints from pruning, until it knows whether their data was normal.
_MOST_LATER_CHECKPOINTS = 4
# These metrics describe only the model that this job trains.
_OF_OWN_MODEL = OF_MODEL.difference(OF_SERVED)


class _LaterCheckpoint(NamedTuple):
    """A checkpoint that is not yet known to be good, and the index of the guard window of its newest example."""

    window: int
    at: Cursor


class PublishingGuard(StreamWatch):
    """Blocks model updates while the data is anomalous."""

    def __init__(self, coordinator: Coordinator, plan: GuardSection) -> None:
        """Load the anomaly guard's saved state. Call this before replicas start. Raises StoreError."""
        super().__init__(coordinator, plan)
        self._webhook = None if plan.webhook is None else Webhook(plan.webhook)
        self._live_model = LiveModelWatch(coordinator, plan, self._guard)

        # At an alarm, replicas revert to the last good checkpoint, which is the newest checkpoint from before the
        # latest normal guard window.
        newest = self._job.store.newest
        self._good_checkpoint = (
            newest.at if newest is not None and newest.includes_all_shards else None
        )
        # The checkpoints after _good_checkpoint, oldest first, with at most one per guard window.
        self._later_checkpoints: deque[_LaterCheckpoint] = deque()

        # Whether the hold was restored from an earlier run, and this run has not yet evaluated a guard window.
        self._awaits_evaluation = False
        # Whether this job's own data or model has raised an alarm during the current hold.
        self._has_own_alarm = False
        # The guard windows that were skipped up to the previous step(), because the job read them too quickly.
        self._unchecked = range(0)
        # The checkpoint of the latest rollback that _record_checkpoint() has handled.
        self._last_rollback = coordinator.rolled_back
        self._restore_baseline()

    def status(self) -> GuardStatus:
        hold = self._job.publishing.hold
        if hold is not None:
            epoch = 0 if hold.checkpoint is None else self._served_epoch()
            return GuardStatus("holding", hold.reasons, hold.since_us, epoch)
        return GuardStatus("watching" if self._guard.is_ready(self._latest_window) else "learning")

    def problems(self) -> list[Problem]:
        warning = self._live_model.rollback_warning()
        return [] if warning is None else [warning]

    def run(self) -> None:
        """Check the training data for anomalies until the job stops."""
        super().run()
        if self._webhook is not None:
            self._webhook.close(_CLOSE_S)

    def step(self) -> None:
        """Check the workers' latest data statistics for anomalies. Raises rollback and store errors."""
        self._live_model.refresh(is_watching=self._guard.is_ready(self._latest_window))
        if self._acceptance_requested.is_set():
            self._acceptance_requested.clear()
            if self._job.publishing.hold is not None:
                self._accept_as_normal()
                self._live_model.overrule_alarm()
                self._release_hold("an operator resumed it")

        live = self._collect_worker_statistics()
        self._record_checkpoint()
        # Decide after each guard window. Otherwise a later, normal one could hide an anomalous one.
        for number, seen in self._windows.take_closed_windows(live):
            self._check_closed_window(number, seen)
        self._report_unchecked_windows()

        # The guard window that is still open can raise an alarm too.
        open_window = self._windows.current_window(live)
        if open_window is not None:
            number, seen, elapsed_share = open_window
            self._mark_history_good(number)
            self._guard.check_window(
                number, self._drop_stale_predictions(number, seen), elapsed_share
            )
        if self._alarm_reasons() and self._job.publishing.hold is None:
            self._hold_publishing()
        else:
            self._extend_hold()
            self._pin_last_good()  # retry, in case the store was down at the time of the alarm
        self._save_verdict()

    def _alarm_reasons(self) -> tuple[str, ...]:
        return (*self._own_reasons(), *self._live_model.alarm_reasons())

    def _own_reasons(self) -> tuple[str, ...]:
        """Return this job's alarms, except those about its model if another model has replaced it and is checked."""
        alarms = self._guard.alarms
        if self._live_model.replaces_own_model():
            alarms = tuple(alarm for alarm in alarms if alarm.figure not in _OF_OWN_MODEL)
        return tuple(map(str, alarms))

    def _extend_hold(self) -> None:
        """Let the current hold cover an alarm that came after it began."""
        hold = self._job.publishing.hold
        if hold is None:
            return

        own_reasons = self._own_reasons()
        self._has_own_alarm |= bool(own_reasons)
        self._update_rollback_state(has_alarm=bool(own_reasons))

        # A restart recognizes this job's own alarm by the hold's reasons.
        if own_reasons and not _has_own_reason(hold):
            hold = replace(hold, reasons=(*own_reasons, *hold.reasons))
            self._coordinator.holds.set_hold(hold)

        good_until_us = self._live_model.good_until_us()
        if good_until_us and not hold.live_good_until_us:
            self._coordinator.holds.set_hold(replace(hold, live_good_until_us=good_until_us))

    def _check_closed_window(self, number: int, seen: Observation) -> None:
        """Check a closed guard window. Then handle the current hold, begin one, or advance the last good checkpoint."""
        self._mark_history_good(number)
        # These are the metrics whose anomalies an operator has accepted. A normal guard window ends that acceptance.
        accepted_before = self._guard.accepted
        self._close_window(number, self._drop_stale_predictions(number, seen))

        if self._job.publishing.hold is not None:
            self._extend_hold()
            self._handle_ongoing_hold()
        elif self._alarm_reasons():
            self._hold_publishing()
        else:
            self._mark_last_good(number)
            # If the end of an acceptance were lost, the guard would accept bad data after a restart.
            self._save_baseline(at_once=self._guard.accepted != accepted_before)

    def _report_unchecked_windows(self) -> None:
        """Log that the job reads too quickly for the guard's checks. Once they resume, log the unchecked time range.

        `_windows` collects the skipped guard windows in a range, which this method clears once it is reported or
        ignored. Checks have resumed if the range has stopped growing and a later guard window has closed.
        """
        previously_skipped = self._unchecked
        skipped = self._windows.skipped
        is_suspension_logged = bool(previously_skipped)

        if not is_suspension_logged:
            # Do not report a single skipped guard window, which a worker's restart can cause. Also report nothing
            # while the guard is warming up, because it checks nothing then.
            if len(skipped) > 1 and self._guard.is_ready(skipped.start):
                self._job.notify(
                    f"{phrases.GUARD_PREFIX} checks are suspended, because event time advances faster than the guard can follow"
                )
            else:
                skipped = range(0)
        elif skipped == previously_skipped and self._latest_window >= skipped.stop:
            begin, end = (
                datetime.fromtimestamp(number * self._plan.window_s, UTC).isoformat()
                for number in (skipped.start, skipped.stop)
            )
            self._job.notify(
                f"{phrases.GUARD_PREFIX} checks have resumed; if the unchecked events were bad, roll back with "
                f"--skip-time {begin}/{end}"
            )
            skipped = range(0)
        self._unchecked = self._windows.skipped = skipped

    def _served_epoch(self) -> int:
        """Return the epoch of the last good checkpoint once all ready replicas have reverted to it, and 0 until then."""
        job = self._job
        checkpoint = job.publishing.checkpoint
        wanted = {**job.publishing.others, job.plan.name: checkpoint}

        # On each ready replica, both the job's own model and the live model must serve their wanted checkpoints.
        reverted = []
        for replica in job.members.replica_heartbeats(HEARD_WITHIN_S):
            must_revert = (job.plan.name, replica.models.live)
            for model in replica.models.models:
                if not replica.status.ready or model.name not in must_revert:
                    continue
                # Ignore a model that is this job's own with other label weights. It shares the job's replica.
                has_own_checkpoint = model.name in wanted
                if not has_own_checkpoint and self._coordinator.models.is_trained_here(model.name):
                    continue
                serving = model.checkpoint
                reverted.append(serving is not None and serving == wanted.get(model.name))

        if checkpoint is None or not reverted or not all(reverted):
            return 0
        return checkpoint.epoch

    def _drop_stale_predictions(self, number: int, seen: Observation) -> Observation:
        """Return the statistics `seen`, without served predictions unless window `number` began after the last hold."""
        is_current = self._job.publishing.hold is None and number >= self._guard.served_from
        return seen if is_current else seen.without_served_stats()

    def _record_checkpoint(self) -> None:
        """Track the newest complete checkpoint of each guard window, so that it can later be marked as good."""
        newest = self._job.store.newest
        is_held = self._job.publishing.hold is not None
        rolled_back = self._coordinator.rolled_back
        if rolled_back is not None and rolled_back is not self._last_rollback:
            # Forget the checkpoints from before the rollback, which may have trained on the data that it removed.
            self._last_rollback = rolled_back
            if not is_held:
                self._good_checkpoint = rolled_back.at
            self._later_checkpoints.clear()
            return
        if newest is None or not newest.includes_all_shards:
            return

        window = self._windows.window_index_at(newest.event_ts_us)
        is_same_window = (
            bool(self._later_checkpoints) and self._later_checkpoints[-1].window == window
        )
        self._later_checkpoints.append(_LaterCheckpoint(window, newest.at))
        if is_same_window:
            del self._later_checkpoints[-2]  # the new entry replaces the previous one
        elif len(self._later_checkpoints) > _MOST_LATER_CHECKPOINTS:
            # The list is full. Normally, keep the oldest checkpoint, because it is the next to be marked as good.
            # During a hold, drop the oldest, because it may have trained on the anomalous data.
            del self._later_checkpoints[0 if is_held else 1]

    def _mark_last_good(self, number: int) -> None:
        """Mark the newest checkpoint from before guard window `number` as the last good checkpoint."""
        while self._later_checkpoints and self._later_checkpoints[0].window < number:
            self._good_checkpoint = self._later_checkpoints.popleft().at

    def _mark_history_good(self, number: int) -> None:
        """Mark the last checkpoint of the history stage as good, so that no alarm undoes the training on that stage.

        This does nothing if guard window `number` ends before the live stage begins.
        """
        switch = self._coordinator.history_switch
        if switch is None or number < self._windows.window_index_at(switch.until_us):
            return
        history_end = switch.checkpoint
        switch.checkpoint = None  # so that each switch is handled once
        if history_end is not None and self._job.publishing.hold is None:
            self._good_checkpoint = history_end
            self._later_checkpoints.clear()

    def _handle_ongoing_hold(self) -> None:
        """Continue the hold, roll back or end the hold, after a guard window has closed."""
        guard = self._guard
        # A restart clears the alarms. On a quiet stream, it takes several guard windows to raise them again.
        is_evaluated = bool(guard.alarms) or guard.has_learned(self._latest_window)
        if self._awaits_evaluation and not is_evaluated:
            return
        self._awaits_evaluation = False

        is_due = self._has_own_alarm and guard.rollback is RollbackState.DUE
        if is_due and self._plan.on_alarm == "roll_back" and self._good_checkpoint is not None:
            # Wait while the data itself is anomalous.
            if guard.is_model_only_anomaly:
                self._roll_back(self._good_checkpoint)
                guard.rollback = RollbackState.DONE
                self._save_baseline(at_once=True)
            return

        # End the hold only if the guard has a baseline. A restart can lose it, and the guard then raises no alarms.
        can_judge = guard.is_ready(self._latest_window) or not self._has_own_alarm
        if can_judge and not self._alarm_reasons():
            self._release_hold("the data is normal again")

    def _hold_publishing(self) -> None:
        job = self._job
        reasons = self._alarm_reasons()
        hold = Hold(
            reasons, job.clock.now_us(), live_good_until_us=self._live_model.good_until_us()
        )
        self._coordinator.holds.set_hold(hold)
        self._has_own_alarm = bool(self._own_reasons())
        self._awaits_evaluation = False
        has_bad_data = self._has_own_alarm and self._guard.has_bad_data
        self._guard.rollback = RollbackState.DUE if has_bad_data else RollbackState.NOT_NEEDED

        where = "replicas keep their current weights"
        try:
            good = self._pin_last_good()
            if good is not None:
                where = f"replicas revert to the checkpoint of epoch {good.epoch}"
        except PsError as error:
            self._warn_once(str(error), "cannot snapshot the last good checkpoint: ")

        self._save_baseline(at_once=True)
        self._report_event("held", f"publishing is held, {where}: {summarize_reasons(reasons)}")

    def _pin_last_good(self) -> Cursor | None:
        """Save the last good checkpoint as a snapshot, and return the checkpoint that replicas must now serve.

        Return None if updates are not held back, the snapshot was already saved, or no checkpoint is known to be good.
        Raises StoreError.
        """
        state = self._job.publishing
        hold = self._job.publishing.hold
        if hold is None or hold.checkpoint is not None or self._good_checkpoint is None:
            return None
        store = self._job.store.require_store("the guard")
        self._unpin_last_good()
        kept = pin_checkpoint(store, LAST_GOOD, self._good_checkpoint.epoch, self._job.clock)
        self._good_checkpoint = store.manifest_at(kept.epoch).at
        self._coordinator.holds.set_hold(replace(hold, checkpoint=self._good_checkpoint))
        return state.checkpoint

    def _unpin_last_good(self) -> None:
        with suppress(NoCheckpointError):
            delete_snapshot(self._job.store.require_store("the guard").location, LAST_GOOD)

    def _release_hold(self, why: str) -> None:
        job = self._job
        if job.publishing.hold is not None and job.publishing.hold.checkpoint is not None:
            self._unpin_last_good()
        # Labels arrive late, so predictions that were served during the hold will still reach the guard. Their
        # event time is the time at which they were served, so ignore served predictions up to the present time.
        self._guard.served_from = 1 + self._windows.window_index_at(job.clock.now_us())
        self._coordinator.holds.set_hold(None)
        # The next hold may fail to save its own state, and must not inherit this one's.
        self._guard.rollback = RollbackState.DUE
        self._save_baseline(at_once=True)
        what = "stays paused, but the hold ends" if job.publishing.is_paused else "resumes"
        self._report_event("released", f"publishing {what}: {why}")

    def _roll_back(self, good: Cursor) -> None:
        """Roll back to the last good checkpoint, and skip all records since.

        This is an operation like an operator's rollback, so a stop cancels it. The hold then remains, and the guard
        rolls back after the next normal guard window.
        """
        coordinator = self._coordinator
        operations = coordinator.operations
        job = self._job
        with (
            operations.track(_ROLLBACK) as operation,
            operations.hold_operation_lock(operation, "rolling back", timeout_s=_LOCK_TIMEOUT_S),
            paused_workers(job, _ROLLBACK, PAUSE_WORKERS_S, operation),
        ):
            # An operator may have accepted the data while this waited for the lock.
            if self._acceptance_requested.is_set():
                return

            store = job.store.require_store("the guard")
            target = store.manifest_at(good.epoch)
            present = commit_current_state(coordinator, operation)
            skips = skip_ranges_since(store, target, present)

            # A repeated rollback would also skip the good records since, so record this one before it commits.
            self._guard.rollback = RollbackState.BEGUN
            self._guard.rollback_skips = skips
            self._save_baseline(at_once=True)
            report = roll_back(coordinator, good.epoch, skips, operation)

        self._report_rollback(f"rolled back from epoch {report.from_epoch} to {good.epoch}")
        self._later_checkpoints.clear()
        # Resume the checks at the next guard window, because the current one was only partly observed.
        self._windows.reset_to_window(1 + self._windows.window_index_at(present.event_ts_us))

    def _report_rollback(self, outcome: str) -> None:
        """Report a committed rollback to the log and the webhook, with the number of skipped records."""
        skips = self._guard.rollback_skips
        skipped = sum(
            end - begin
            for partition in skips.keys() - {EVENT_TIME}
            for begin, end in skips[partition]
        )
        self._report_event(
            "rolled_back",
            f"{outcome}, skipping {skipped:,} records; replicas follow after the next good window",
        )

    def _report_event(self, event: str, message: str) -> None:
        job = self._job
        hold = self._job.publishing.hold
        if warning := self._live_model.rollback_warning():
            message += f"; {warning.text}"
        job.notify(f"{phrases.GUARD_PREFIX} {message}")
        if self._webhook is not None:
            checkpoint = None if hold is None else hold.checkpoint
            self._webhook.post(
                {
                    "text": f"{job.plan.name}: {message}",
                    "job": job.plan.name,
                    "event": event,
                    "reasons": [] if hold is None else list(hold.reasons),
                    "epoch": None if checkpoint is None else checkpoint.epoch,
                    "at": datetime.fromtimestamp(job.clock.now_us() / 1e6, UTC).isoformat(),
                }
            )

    def _restore_baseline(self) -> None:
        """Protect the guard's checkpoints from pruning, and restore its baseline and any hold from the store."""
        job = self._job
        if job.plan.store is None:
            return
        store = job.store.require_store("the guard")
        # Pruning calls this from another thread, so it iterates over a copy of the deque.
        store.maintenance.protect_from_pruning(
            lambda: [*(at for _, at in tuple(self._later_checkpoints)), self._good_checkpoint]
        )
        switch = self._coordinator.history_switch
        if switch is not None:
            store.maintenance.protect_from_pruning(lambda: [switch.checkpoint])

        with store.open_catalog() as catalog:
            last_good = catalog.take_inventory().pins.get(LAST_GOOD)
        self._load_baseline()

        hold = job.publishing.hold
        # Either the snapshot `last-good` or the saved hold shows that publishing was held.
        if last_good is None and hold is None:
            return
        self._good_checkpoint = last_good or job.publishing.checkpoint
        hold = hold or Hold(("publishing was held when the job stopped",), job.clock.now_us())
        self._has_own_alarm = _has_own_reason(hold)
        self._awaits_evaluation = self._has_own_alarm
        self._coordinator.holds.set_hold(replace(hold, checkpoint=last_good), saves=False)
        where = "" if last_good is None else f" at the checkpoint of epoch {last_good.epoch}"
        job.notify(
            f"{phrases.GUARD_PREFIX} publishing is still held{where}; it resumes when the data is normal, or with "
            "ps-admin resume publishing"
        )


def _has_own_reason(hold: Hold) -> bool:
    """Return whether this job raised one of the hold's alarms, and not only the job that trains the live model."""
    return not all(map(is_live_model_reason, hold.reasons))
