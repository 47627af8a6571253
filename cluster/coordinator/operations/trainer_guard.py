"""The guard of a job that trains on a live stream without replicas (docs/design/replicas.md#challengers).

It holds nothing back. It only saves its verdict, on which another job's guard acts if that job serves the model.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.cluster.coordinator.operations.stream_watch import StreamWatch
from trilith.ps.store.names import HELD_BY

if TYPE_CHECKING:
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.worker.guard.settings import GuardSection

# A serving job reacts to an alarm within seconds. If none holds the model after this time, the alarm has no user.
_UNHELD_S = 60.0


class TrainerGuard(StreamWatch):
    """Judges a model for the jobs that may serve it. Not thread-safe."""

    def __init__(self, coordinator: Coordinator, plan: GuardSection) -> None:
        """Load the saved baseline. Raises StoreError."""
        super().__init__(coordinator, plan)
        # The last time at which there was no alarm, or a serving job held the model.
        self._heeded_s = self._job.clock.monotonic_s()
        self._load_baseline()

    def step(self) -> None:
        """Check the workers' latest data statistics for anomalies, and save the verdict. Raises StoreError."""
        live = self._collect_worker_statistics()
        # The serving job judges the served predictions, because only it knows which of them a hold has affected.
        for number, seen in self._windows.take_closed_windows(live):
            self._close_window(number, seen.without_served_stats())
            self._save_verdict()
            if not self._guard.alarms:
                self._save_baseline()

        open_window = self._windows.current_window(live)
        if open_window is not None:
            number, seen, elapsed_share = open_window
            self._guard.check_window(number, seen.without_served_stats(), elapsed_share)

        self._accept_unheeded_alarm()
        self._save_verdict()

    def _accept_unheeded_alarm(self) -> None:
        """Accept the data as normal if no job holds the model, because it is not live or an operator has resumed.

        The baseline does not adapt during an alarm, so a lasting change of the data would otherwise never end it.
        """
        now_s = self._job.clock.monotonic_s()
        if not self._guard.alarms:
            self._heeded_s = now_s
        if now_s - self._heeded_s < _UNHELD_S:
            return

        self._heeded_s = now_s
        with self._job.store.require_store("the guard").open_catalog() as catalog:
            snapshots = catalog.take_inventory().pins
        if not any(name.startswith(HELD_BY) for name in snapshots):
            self._guard.accept_as_normal()
            self._save_baseline(at_once=True)
