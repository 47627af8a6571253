"""The product's publishing guard, with alarms that the scenario raises instead of the data."""

from __future__ import annotations

from types import SimpleNamespace

from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.worker.guard.guard import RollbackState
from trilith.worker.guard.settings import GuardSection


def settings_of(setup):
    """Return the guard's settings, if the job has one. A window is five records of a partition."""
    on_alarm = "roll_back" if setup.rolls_back else "hold"
    return GuardSection(window_s=5.0, on_alarm=on_alarm) if setup.has_guard else None


class _Detector:
    """Raises an alarm for as long as `cluster.has_bad_data`."""

    has_bad_data = True  # as opposed to a stream that only stalled
    accepted = frozenset()
    rollback = RollbackState.DUE

    def __init__(self, cluster):
        self._cluster = cluster

    @property
    def alarms(self):
        return ["bad data"] if self._cluster.has_bad_data else []

    @property
    def is_model_only_anomaly(self):
        return not self._cluster.has_bad_data

    @property
    def has_anomalous_records(self):
        return self._cluster.has_bad_data

    def accept_as_normal(self):
        self._cluster.has_bad_data = False

    def is_ready(self, _):
        return True

    def has_learned(self, _):
        return True

    def close_window(self, *_):
        pass


class ScriptedGuard(PublishingGuard):
    """At each poll, it closes the window of the newest checkpoint."""

    def __init__(self, cluster, coordinator):
        super().__init__(coordinator, coordinator.plan.guard)
        store, number_at = coordinator.job.store, self._windows.window_index_at

        def closed(_):
            return [(number_at(0 if store.newest is None else store.newest.event_ts_us), None)]

        self._guard = _Detector(cluster)
        self._windows = SimpleNamespace(
            take_closed_windows=closed,
            current_window=lambda _: None,
            reset_to_window=lambda _: None,
            window_index_at=number_at,
            skipped=range(0),
        )

    def _drop_stale_predictions(self, _, seen):
        return seen

    def _save_baseline(self, *, at_once=False):
        """Save nothing, because the detector has no baseline."""

    def _save_verdict(self):
        """Save nothing, because no other job serves the simulated model."""
