"""The publishing guard, which keeps updates trained on anomalous data away from serving replicas.

The guard checks the stream in intervals of event time (`guard.window`). These guard windows are unrelated to the
windows that keep workers in step. An anomalous guard window starts a *hold*:
1. Replicas stop applying updates.
2. The last good checkpoint becomes the snapshot `last-good`, and replicas serve it. The models of other
   jobs revert to the same event time (cluster.coordinator.publishing.holds).
3. The alarm is logged and sent to the webhook.

Training and checkpoints continue during a hold, so the model becomes *tainted*, unless the stream only stalled. The hold
ends after a normal guard window, but never while the model is tainted. Only these end the taint:
- The guard's rollback. With `on_alarm: roll_back`, the shards return to the snapshot once the data is normal, and skip
  the records in between.
- An operator's rollback of this job, if it skips records after the snapshot.
- An operator's acceptance of the data, which also ends the hold at once. No guard skips accepted records later.

The guard checks both the predictions that were served and those made at training time. During a hold, it ignores
the served predictions, because they come from an older model.

If another job trains the live model, its alarms start a hold too (cluster.coordinator.operations.live_model). The
predictions of this job's own model then raise no alarm, unless that model still has a share of the traffic.

The store records a hold, its end, and the taint, so the next coordinator continues from them.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import PsError
from trilith.base.formatting import summarize_reasons
from trilith.base.reasons import ReasonCode, reason_code
from trilith.base.units import WarningLevel, WarningMessage
from trilith.cluster.coordinator.context import Hold
from trilith.cluster.coordinator.operations.good_checkpoints import GoodCheckpoints
from trilith.cluster.coordinator.operations.guard_reports import GuardEvents, reverted_epoch
from trilith.cluster.coordinator.operations.guard_rollback import IncidentRecords, Removal
from trilith.cluster.coordinator.operations.live_model import LiveModelWatch
from trilith.cluster.coordinator.operations.stream_watch import StreamWatch
from trilith.cluster.coordinator.reports import GuardStatus, Problem
from trilith.ps.store.names import LAST_GOOD
from trilith.worker.guard.incident import Incident
from trilith.worker.guard.window_metrics import OF_MODEL, OF_SERVED

if TYPE_CHECKING:
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.ps.block.block import Cursor
    from trilith.worker.guard.observation import Observation
    from trilith.worker.guard.settings import GuardSection

# These kinds of metric describe only the model that this job trains.
_OF_OWN_MODEL = OF_MODEL.difference(OF_SERVED)


class PublishingGuard(StreamWatch):
    """Blocks model updates while the data is anomalous, and while the model has trained on such data."""

    def __init__(self, coordinator: Coordinator, plan: GuardSection) -> None:
        """Load the anomaly guard's saved state. Call this before replicas start. Raises StoreError."""
        super().__init__(coordinator, plan)
        self._events = GuardEvents(self._job, plan.webhook)
        self._live_model = LiveModelWatch(coordinator, self._guard)
        self._checkpoints = GoodCheckpoints(coordinator)
        self._records = IncidentRecords(coordinator, self._guard, self._checkpoints)

        # Whether a restart or a rollback has cleared the alarms, and no guard window was evaluated since.
        self._awaits_evaluation = False
        # Whether this job's own data or model has raised an alarm during the current hold.
        self._has_own_alarm = False
        # This is set once the guard has found that it cannot roll back a tainted model.
        self._awaited_decision: Problem | None = None
        self._restore_state()

    def status(self) -> GuardStatus | None:
        hold = self._job.publishing.hold
        if hold is not None:
            epoch = 0 if hold.checkpoint is None else reverted_epoch(self._coordinator)
            return GuardStatus("holding", hold.reasons, hold.since_us, epoch)
        return GuardStatus("watching" if self._guard.is_ready(self._latest_window) else "learning")

    def problems(self) -> list[Problem]:
        problem = self._awaited_decision
        return [] if problem is None else [problem]

    def run(self) -> None:
        """Check the training data for anomalies until the job stops."""
        super().run()
        self._events.close()

    def step(self) -> None:
        """Check the workers' latest data statistics for anomalies. Raises rollback and store errors."""
        self._live_model.refresh(is_watching=self._guard.is_ready(self._latest_window))
        # The predictions of this job's model do not matter if another model has replaced it and is checked.
        is_replaced = self._live_model.replaces_own_model()
        self._guard.ignored = _OF_OWN_MODEL if is_replaced else frozenset()
        if self._take_acceptance():
            self._accept_data()

        if removal := self._records.follow_rollback():
            self._end_taint(removal)
        self._record_checkpoint()
        live = self._collect_worker_statistics()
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
        self._save_incident()
        self._save_verdict(self._held_reasons())

    def _alarm_reasons(self) -> tuple[str, ...]:
        return (*self._own_reasons(), *self._live_model.alarm_reasons())

    def _own_reasons(self) -> tuple[str, ...]:
        return tuple(map(str, self._guard.alarms))

    def _held_reasons(self) -> tuple[str, ...]:
        """Return this job's own reasons for the current hold."""
        hold = self._job.publishing.hold
        reasons = () if hold is None else hold.reasons
        return tuple(
            reason for reason in reasons if reason_code(reason) is not ReasonCode.LIVE_MODEL_ALARM
        )

    def _accept_data(self) -> None:
        if self._job.publishing.hold is None:
            return
        try:
            self._records.keep()
        except PsError as error:
            self._warn_once(str(error), "cannot record which data is accepted: ")

        self._guard.accept_as_normal()
        self._live_model.overrule_alarm()
        self._release_hold("an operator resumed it")
        self._live_model.pass_on_acceptance()

    def _extend_hold(self) -> None:
        """Let the current hold cover an alarm that came after it began."""
        hold = self._job.publishing.hold
        if hold is None:
            return

        own_reasons = self._own_reasons()
        self._has_own_alarm |= bool(own_reasons)
        if self._guard.is_tainted and not self._guard.is_rollback_due:
            self._awaited_decision = None  # the data is bad again, so report anew once it is normal
        self._records.record_earlier_skips()

        # A restart recognizes this job's own alarm by the hold's reasons.
        if own_reasons and not self._held_reasons():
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
        self._guard.close_window(number, self._drop_stale_predictions(number, seen))
        self._latest_window = number

        if self._job.publishing.hold is not None:
            self._extend_hold()
            self._handle_ongoing_hold()
        elif self._alarm_reasons():
            self._hold_publishing()
        else:
            # On a quiet stream, the records of this window may still raise an alarm together with later ones.
            if not self._guard.has_unchecked_records:
                self._checkpoints.mark_good_before(number)
                self._good_until_us = round(number * self._plan.window_s * 1e6)
            # If the end of an acceptance were lost, the guard would accept bad data after a restart.
            self._save_baseline(at_once=self._guard.accepted != accepted_before)

    def _drop_stale_predictions(self, number: int, seen: Observation) -> Observation:
        """Return the statistics `seen`, without served predictions unless window `number` began after the last hold."""
        is_current = self._job.publishing.hold is None and number >= self._guard.served_from
        return seen if is_current else seen.without_served_stats()

    def _record_checkpoint(self) -> None:
        """Track the newest complete checkpoint of each guard window, so that it can later be marked as good."""
        newest = self._job.store.newest
        if newest is not None and newest.includes_all_shards:
            window = self._windows.window_index_at(newest.event_ts_us)
            is_held = self._job.publishing.hold is not None
            self._checkpoints.record(newest.at, window, is_held=is_held)

    def _end_taint(self, removal: Removal) -> None:
        """Start again from a model without the bad data, and report the rollback."""
        self._guard.forget_anomalies()
        self._windows.discard_statistics()
        self._awaits_evaluation = True
        self._awaited_decision = None
        self._save_incident()
        self._events.report("rolled_back", f"{removal}; replicas follow after the next good window")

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
            self._checkpoints.return_to(history_end)

    def _handle_ongoing_hold(self) -> None:
        """Continue the hold, roll back or end the hold, after a guard window has closed."""
        guard = self._guard
        # On a quiet stream, it takes several guard windows to raise cleared alarms again.
        is_evaluated = bool(guard.alarms) or guard.has_learned(self._latest_window)
        if self._awaits_evaluation and not is_evaluated:
            return
        self._awaits_evaluation = False

        if guard.is_tainted:
            if guard.is_rollback_due:
                self._roll_back_or_ask_operator()
            return

        # End the hold only if the guard has a baseline. A restart can lose it, and the guard then raises no alarms.
        can_judge = guard.is_ready(self._latest_window) or not self._has_own_alarm
        if not can_judge or self._alarm_reasons():
            return

        # The job that trains the live model may not have followed this job's rollback yet.
        if reason := self._live_model.unclean_reason():
            self._warn_once(reason, "publishing stays held: ")
        else:
            self._release_hold("the data is normal again")

    def _roll_back_or_ask_operator(self) -> None:
        obstacle = self._rollback_obstacle()
        good = self._checkpoints.last
        if obstacle is None and good is not None:
            self._roll_back(good)
        elif self._awaited_decision is None:
            text = f"the model has trained on the anomalous data, and is not rolled back, because {obstacle}"
            advice = "accept the data with `ps-admin resume publishing`"
            if self._job.plan.store is not None:
                advice = f"remove the data with a rollback and --skip (see `ps-admin rollback --help`), or {advice}"
            elif self._skip_in_next_run():
                advice = f"restart the job, which then trains without the data, or {advice}"
            self._awaited_decision = Problem("bad", f"Publishing stays held: {text}", advice)
            self._events.report("held", f"publishing stays held: {text}; {advice}")

    def _skip_in_next_run(self) -> bool:
        """Record the incident's event times in the event log of a job without a store, and return whether it has one.

        The next run trains on the whole log again, too quickly for the guard to catch the same data.
        """
        job = self._job
        if self._plan.on_alarm == "hold" or not job.plan.source.removal_boards():
            return False
        end_us = round((self._latest_window + 1) * self._plan.window_s * 1e6)
        self._records.skip_in_next_run(self._good_until_us, end_us)
        return True

    def _rollback_obstacle(self) -> str | None:
        """Return why the guard must leave the rollback to an operator, or None. Raises StoreError."""
        if self._job.plan.store is None:
            return "the job has no store"
        if self._plan.on_alarm == "hold":
            return "guard.on_alarm is hold"
        good = self._checkpoints.read_last()
        if good is None:
            return "no checkpoint is known to be good"
        if self._records.has_lifted_records(good):
            return "an operator has accepted or lifted some of its records"
        return None

    def _is_served(self) -> bool:
        """Return whether users get this job's model, so that its rollback binds other jobs. Raises StoreError."""
        return True

    def _hold_publishing(self) -> None:
        job = self._job
        reasons = self._alarm_reasons()
        hold = Hold(
            reasons, job.clock.now_us(), live_good_until_us=self._live_model.good_until_us()
        )
        self._coordinator.holds.set_hold(hold)
        self._has_own_alarm = bool(self._own_reasons())
        self._awaits_evaluation = False
        self._guard.incident = self._guard.incident or Incident()
        self._records.record_earlier_skips()

        where = "replicas keep their current weights"
        try:
            good = self._pin_last_good()
            if good is not None:
                where = f"replicas revert to the checkpoint of epoch {good.epoch}"
        except PsError as error:
            self._warn_once(str(error), "cannot snapshot the last good checkpoint: ")

        self._save_baseline(at_once=True)
        self._events.report("held", f"publishing is held, {where}: {summarize_reasons(reasons)}")

    def _pin_last_good(self) -> Cursor | None:
        """Save the last good checkpoint as a snapshot, and return the checkpoint that replicas must now serve.

        Return None if updates are not held back, the snapshot was already saved, or no checkpoint is known to be good.
        Raises StoreError.
        """
        hold = self._job.publishing.hold
        if hold is None or hold.checkpoint is not None:
            return None
        self._checkpoints.pin_last(hold)
        return None if self._checkpoints.last is None else self._job.publishing.checkpoint

    def _release_hold(self, why: str) -> None:
        job = self._job
        if job.publishing.hold is not None and job.publishing.hold.checkpoint is not None:
            self._checkpoints.unpin()
        # Labels arrive late, so predictions that were served during the hold will still reach the guard. Their
        # event time is the time at which they were served, so ignore served predictions up to the present time.
        self._guard.served_from = 1 + self._windows.window_index_at(job.clock.now_us())
        self._coordinator.holds.set_hold(None)
        self._guard.incident = None
        self._awaited_decision = None
        self._save_verdict(())
        self._save_baseline(at_once=True)
        what = "stays paused, but the hold ends" if job.publishing.is_paused else "resumes"
        self._events.report("released", f"publishing {what}: {why}")

    def _roll_back(self, good: Cursor) -> None:
        """Remove the records since the last good checkpoint. If this fails, the next normal guard window retries."""
        is_accepted = self._acceptance_requested.is_set
        if removal := self._records.roll_back(good, is_accepted, is_served=self._is_served()):
            self._end_taint(removal)

    def _restore_state(self) -> None:
        """Protect the guard's checkpoints from pruning, and restore its baseline and any hold from the store."""
        job = self._job
        if job.plan.store is None:
            return
        store = job.store.require_store("the guard")
        store.maintenance.protect_from_pruning(self._checkpoints.protected)
        switch = self._coordinator.history_switch
        if switch is not None:
            store.maintenance.protect_from_pruning(lambda: [switch.checkpoint])

        with store.open_catalog() as catalog:
            last_good = catalog.take_inventory().pins.get(LAST_GOOD)
        self._load_baseline()

        # The saved hold, the snapshot `last-good` and an alarm in the verdict each show that publishing was held.
        hold = job.publishing.hold
        reasons = () if self._saved_verdict is None else self._saved_verdict.reasons
        if hold is None and (reasons or last_good is not None):
            hold = Hold(
                reasons or ("publishing was held when the job stopped",), job.clock.now_us()
            )
        if hold is None:
            self._guard.incident = None
        else:
            self._restore_hold(replace(hold, checkpoint=last_good))

    def _restore_hold(self, hold: Hold) -> None:
        """Continue the hold of an earlier run. Raises StoreError."""
        job = self._job
        self._checkpoints.return_to(hold.checkpoint or job.publishing.checkpoint)
        self._coordinator.holds.set_hold(hold, saves=False)
        self._has_own_alarm = bool(self._held_reasons())
        self._awaits_evaluation = self._has_own_alarm
        where = ""
        if hold.checkpoint is not None:
            where = f" at the checkpoint of epoch {hold.checkpoint.epoch}"
        job.notify(
            WarningMessage(
                f"publishing is still held{where}; it resumes when the data is normal and "
                "the model is free of bad data, or with ps-admin resume publishing",
                WarningLevel.GUARD,
            )
        )

        # If the incident was not saved, the model may have trained on bad data.
        is_own = self._has_own_alarm
        self._guard.incident = self._guard.incident or Incident(is_own, has_bad_records=is_own)
        if removal := self._records.find_interrupted_rollback():
            self._end_taint(removal)
        self._records.record_earlier_skips()
