"""The guard of a job that trains on a live stream without replicas (docs/design/replicas.md#challengers).

It holds and rolls back like the guard of a serving job. Its hold applies to all readers of the job's store.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.formatting import summarize_reasons
from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.cluster.coordinator.reports import Problem
from trilith.ps.store.names import HELD_BY, OF_LIVE_MODEL

if TYPE_CHECKING:
    from trilith.cluster.coordinator.reports import GuardStatus
    from trilith.worker.guard.observation import Observation


class TrainerGuard(PublishingGuard):
    """Guards a model for the jobs that may serve it."""

    def status(self) -> GuardStatus | None:
        """Return None, because the job has no replicas whose state to report."""
        return None

    def problems(self) -> list[Problem]:
        """Return the current hold, if there is one."""
        hold = self._job.publishing.hold
        if hold is None:
            return []
        text = f"The guard has raised an alarm: {summarize_reasons(hold.reasons)}"
        advice = "training continues, but readers of the store get no newer model"
        return [Problem("bad", text, advice, "guard"), *super().problems()]

    def _drop_stale_predictions(self, number: int, seen: Observation) -> Observation:
        """Leave the served predictions to the serving job, because only it knows which of them a hold has affected."""
        del number
        return seen.without_served_stats()

    def _rollback_obstacle(self) -> str | None:
        # Even a range that is not binding is left out by every job that reads it later. A poor experiment would raise
        # alarm after alarm, and so remove most normal records from those jobs.
        incident = self._guard.incident
        has_bad_records = incident is not None and incident.has_bad_records
        obstacle = super()._rollback_obstacle()
        if obstacle or has_bad_records or self._is_served():
            return obstacle
        return "only the predictions were anomalous, and this is no serving job's live model"

    def _is_served(self) -> bool:
        with self._job.store.require_store("the guard").open_catalog() as catalog:
            snapshots = catalog.take_inventory().pins
        return any(name.startswith(HELD_BY) and name.endswith(OF_LIVE_MODEL) for name in snapshots)
