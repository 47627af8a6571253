"""The product's publishing guard, with alarms that the scenario raises instead of the data."""

from __future__ import annotations

from types import SimpleNamespace

from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.worker.guard.settings import GuardSection

# A window is five records of a partition.
SETTINGS = GuardSection(window_s=5.0)


class _Detector:
    """Raises an alarm for as long as `cluster.has_bad_data`."""

    has_bad_data = is_only_model = False

    def __init__(self, cluster):
        self._cluster = cluster

    @property
    def alarms(self):
        return ["bad data"] if self._cluster.has_bad_data else []

    def accept(self):
        self._cluster.has_bad_data = False

    def is_ready(self, _):
        return True

    def close(self, *_):
        pass


class ScriptedGuard(PublishingGuard):
    """At each poll, it closes the window of the newest checkpoint."""

    def __init__(self, cluster, coordinator):
        super().__init__(coordinator, SETTINGS)
        store, number_at = coordinator.job.store, self._windows.number_at

        def closed(_):
            return [] if store.newest is None else [(number_at(store.newest.event_ts_us), None)]

        self._guard = _Detector(cluster)
        self._windows = SimpleNamespace(closed=closed, open=lambda _: None, number_at=number_at)

    def _relevant(self, _, seen):
        return seen

    def _save(self, *, at_once=False):
        """Save nothing, because the detector has no baseline."""
