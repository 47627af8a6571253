"""The guard of a job that trains on a live stream without replicas (docs/design/replicas.md#challengers).

It holds nothing back. It only reports its alarms, and saves its verdict for the guard of any job that serves the model.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base import phrases
from trilith.base.formatting import summarize_reasons
from trilith.cluster.coordinator.operations.stream_watch import StreamWatch
from trilith.cluster.coordinator.reports import Problem
from trilith.ps.store.names import HELD_BY

if TYPE_CHECKING:
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.ps.store.records.verdict import GuardVerdict
    from trilith.worker.guard.settings import GuardSection

# A serving job reacts to an alarm within seconds. If none holds the model after this time, the alarm has no user.
_UNHELD_S = 60.0


class TrainerGuard(StreamWatch):
    """Judges a model for the jobs that may serve it."""

    def __init__(self, coordinator: Coordinator, plan: GuardSection) -> None:
        """Load the saved baseline. Raises StoreError."""
        super().__init__(coordinator, plan)
        # The last time at which there was no alarm, or a serving job held the model.
        self._heeded_s = self._job.clock.monotonic_s()
        self._load_baseline()

    def problems(self) -> list[Problem]:
        """Return the current alarm, if there is one."""
        verdict = self._saved_verdict
        if verdict is None or not verdict.reasons:
            return []
        text = f"The guard has raised an alarm: {summarize_reasons(verdict.reasons)}"
        return [Problem("bad", text, self._consequences(), "guard")]

    def step(self) -> None:
        """Check the workers' latest data statistics for anomalies, and save the verdict. Raises StoreError."""
        live = self._collect_worker_statistics()
        # The serving job judges the served predictions, because only it knows which of them a hold has affected.
        for number, seen in self._windows.take_closed_windows(live):
            self._close_window(number, seen.without_served_stats())
            # `trilith serve` may have left a hold in the store, so record whether that hold needs a rollback.
            self._update_rollback_state(has_alarm=bool(self._guard.alarms))
            self._save_verdict()
            if not self._guard.alarms:
                self._save_baseline()

        open_window = self._windows.current_window(live)
        if open_window is not None:
            number, seen, elapsed_share = open_window
            self._guard.check_window(number, seen.without_served_stats(), elapsed_share)
        self._update_rollback_state(has_alarm=bool(self._guard.alarms))

        is_requested = self._acceptance_requested.is_set()
        self._acceptance_requested.clear()
        if not self._guard.alarms and not self._has_restored_alarm:
            self._heeded_s = self._job.clock.monotonic_s()
        elif is_requested or self._is_alarm_unheeded():
            self._accept_as_normal()
            self._save_baseline(at_once=True)
        self._save_verdict()

    def _store_verdict(self, verdict: GuardVerdict | None) -> None:
        super()._store_verdict(verdict)
        if verdict is not None and verdict.reasons and verdict is self._saved_verdict:
            reasons = summarize_reasons(verdict.reasons)
            self._job.notify(f"{phrases.GUARD_PREFIX} alarm: {reasons}; {self._consequences()}")

    def _consequences(self) -> str:
        """Describe what the alarm does, and the settings that a job without replicas cannot apply."""
        text = "training continues, and a job that has promoted this model holds it"
        if self._plan.on_alarm == "roll_back":
            text += "; guard.on_alarm: roll_back needs trilith serve, so remove bad data with ps-admin rollback"
        if self._plan.webhook is not None:
            text += "; only that job posts to its guard.webhook"
        return text

    def _is_alarm_unheeded(self) -> bool:
        """Return whether no job holds the model, because it is not live or an operator has resumed.

        The baseline does not adapt during an alarm, so a lasting change of the data would otherwise never end it.
        """
        now_s = self._job.clock.monotonic_s()
        if now_s - self._heeded_s < _UNHELD_S:
            return False

        self._heeded_s = now_s
        with self._job.store.require_store("the guard").open_catalog() as catalog:
            snapshots = catalog.take_inventory().pins
        return not any(name.startswith(HELD_BY) for name in snapshots)
