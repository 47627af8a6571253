"""The publishing guard's view of a live model that another job trains (docs/design/replicas.md#challengers).

That job's guard judges the model and rolls it back. An alarm in its verdict starts a hold in this job, and lasts until
that model may be published again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import PsError
from trilith.base.reasons import Reason, ReasonCode
from trilith.base.units import WarningLevel, WarningMessage
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.verdict import accept_verdict
from trilith.ps.store.removals.clean import unclean_reason

if TYPE_CHECKING:
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.ps.store.records.verdict import GuardVerdict
    from trilith.worker.guard.guard import Guard


class LiveModelWatch:
    """Follows the verdict of the job that trains the live model. Not thread-safe."""

    def __init__(self, coordinator: Coordinator, guard: Guard) -> None:
        self._coordinator = coordinator
        # The guard's saved state records which alarm an operator has overruled.
        self._guard = guard

        # This is None if this job trains the live model, or the other job does not check it.
        self._verdict: GuardVerdict | None = None
        # The live models that were reported as unchecked.
        self._unchecked_models: set[str] = set()

    def refresh(self, *, is_watching: bool) -> None:
        """Fetch the latest verdict, and log any new warning.

        is_watching: Whether this job's guard has warmed up. Until then, the other job's may be warming up too.
        """
        models = self._coordinator.models
        name = models.live_model
        report = models.trainers.verdict_of(name)
        self._verdict = None if report is None else report.verdict

        is_unchecked = report is not None and report.verdict is None
        if is_unchecked and is_watching:
            self._log_unchecked_model(name)

    def replaces_own_model(self) -> bool:
        """Return whether the live model is checked by its own job, and this job's model gets no traffic."""
        return self._verdict is not None and not self._coordinator.models.has_own_traffic

    def alarm_reasons(self) -> tuple[str, ...]:
        """Return the other job's alarms, unless an operator has overruled them."""
        verdict = self._verdict
        if verdict is None or verdict.is_accepted or verdict.since_us == self._guard.overruled_us:
            return ()
        name = self._coordinator.models.live_model
        return tuple(
            Reason(f"live model {name}: {reason}", ReasonCode.LIVE_MODEL_ALARM)
            for reason in verdict.reasons
        )

    def good_until_us(self) -> int:
        """Return the event time to which the other job's alarm reverts the live model, or 0."""
        verdict = self._verdict
        return verdict.good_until_us if verdict is not None and self.alarm_reasons() else 0

    def unclean_reason(self) -> str | None:
        """Return how the other job's model still contains skipped records, or None. Raises StoreError."""
        models = self._coordinator.models
        model = models.followed_model(models.live_model)
        if model is None or model.shares_replica:
            return None
        location = open_location(model.store)
        newest = CheckpointCatalog(location).newest_intact(warn=lambda _: None)
        reason = unclean_reason(location, newest, self._coordinator.job.skips.current)
        return None if reason is None else f"live model {model.name}: {reason}"

    def overrule_alarm(self) -> None:
        """Ignore the other job's current alarm, but not a later one."""
        if self._verdict is not None:
            self._guard.overruled_us = self._verdict.since_us

    def pass_on_acceptance(self) -> None:
        """Accept the current alarms of all served models, so that their jobs do not remove the accepted data."""
        for model in self._coordinator.models.trained_elsewhere():
            try:
                accept_verdict(open_location(model.store))
            except PsError as error:
                self._coordinator.job.notify(
                    WarningMessage(
                        f"cannot accept an alarm of model {model.name}: {error}; "
                        "run ps-admin resume publishing on its job too",
                        WarningLevel.GUARD,
                    )
                )

    def _log_unchecked_model(self, name: str) -> None:
        if name in self._unchecked_models:
            return
        self._unchecked_models.add(name)
        self._coordinator.job.notify(
            WarningMessage(
                f"the job that trains the live model {name} does not check it yet; "
                "let that job follow its stream with the guard on, for at least guard.warm_up",
                WarningLevel.GUARD,
            )
        )
