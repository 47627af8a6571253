"""The product's publishing guard, with alarms that the scenario raises instead of the data."""

from __future__ import annotations

from types import SimpleNamespace

from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.worker.guard.guard import Alarm, Guard
from trilith.worker.guard.observation import ObservedColumns
from trilith.worker.guard.settings import GuardSection

CAUGHT = "a hold ends only after a rollback or an acceptance"


def settings_of(setup):
    """Return the guard's settings, if the job has one. A window is five records of a partition."""
    on_alarm = "roll_back" if setup.rolls_back else "hold"
    return GuardSection(window_s=5.0, on_alarm=on_alarm) if setup.has_guard else None


class _BadData(Alarm):
    def __str__(self):
        return "bad data"


class _Detector(Guard):
    """Raises an alarm in each window for as long as `cluster.has_bad_data`."""

    def __init__(self, cluster):
        super().__init__(ObservedColumns(()))
        self._cluster = cluster

    def accept_as_normal(self):
        self._cluster.has_bad_data = False
        self.forget_anomalies()

    def is_ready(self, _):
        return True

    def has_learned(self, _):
        return True

    def close_window(self, number, _):
        self.alarms = ()
        if self._cluster.has_bad_data:
            self._raise_alarms(number, (_BadData("label", 1.0, 0.0),))


class ScriptedGuard(PublishingGuard):
    """At each poll, it closes the window of the newest checkpoint."""

    def __init__(self, cluster, coordinator):
        super().__init__(coordinator, coordinator.plan.guard)
        store, number_at = coordinator.job.store, self._windows.window_index_at

        def closed(_):
            return [(number_at(0 if store.newest is None else store.newest.event_ts_us), None)]

        incident = self._guard.incident
        self._guard = self._records._guard = _Detector(cluster)
        self._guard.incident = incident
        self._cluster = cluster
        # Whether an alarm was raised that no operator has accepted, and the job's latest rollback before it.
        self._has_caught = False
        self._rollback_before_alarm = None
        self._windows = SimpleNamespace(
            take_closed_windows=closed,
            current_window=lambda _: None,
            discard_statistics=lambda: None,
            window_index_at=number_at,
            skipped=range(0),
        )

    def _check_closed_window(self, number, seen):
        if self._cluster.has_bad_data:
            self._has_caught = True
            self._rollback_before_alarm = self._records._last_rollback
        super()._check_closed_window(number, seen)

    def _accept_data(self):
        self._has_caught = False
        super()._accept_data()

    def _release_hold(self, why):
        if self._has_caught and self._coordinator.rolled_back is self._rollback_before_alarm:
            self._cluster.scheduler.fail(CAUGHT, "the model still has the data of an alarm")
        self._has_caught = False
        super()._release_hold(why)

    def _drop_stale_predictions(self, _, seen):
        return seen

    def _save_baseline(self, *, at_once=False):
        """Save nothing, because the detector has no baseline."""

    def _save_verdict(self, _):
        """Save nothing, because no other job serves the simulated model."""
