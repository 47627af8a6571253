"""Report the guard's work: its events in the log and the webhook, and the checkpoint that replicas have reverted to."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Literal

from trilith.base.units import WarningLevel, WarningMessage
from trilith.cluster.coordinator.operations.webhook import Webhook
from trilith.cluster.coordinator.state.members import HEARD_WITHIN_S

if TYPE_CHECKING:
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.coordinator import Coordinator

_CLOSE_S = 5.0


class GuardEvents:
    """Logs the events of a hold, and posts them to the job's webhook, if it has one."""

    def __init__(self, job: CoordinatorContext, webhook_url: str | None) -> None:
        self._job = job
        self._webhook = None if webhook_url is None else Webhook(webhook_url)

    def report(self, event: Literal["held", "rolled_back", "released"], message: str) -> None:
        job = self._job
        job.notify(WarningMessage(message, WarningLevel.GUARD))
        if self._webhook is None:
            return

        hold = job.publishing.hold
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

    def close(self) -> None:
        """Wait briefly until the webhook has received all events."""
        if self._webhook is not None:
            self._webhook.close(_CLOSE_S)


def reverted_epoch(coordinator: Coordinator) -> int:
    """Return the epoch of the last good checkpoint once all ready replicas have reverted to it, and 0 until then."""
    job = coordinator.job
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
            if not has_own_checkpoint and coordinator.models.is_trained_here(model.name):
                continue
            serving = model.checkpoint
            reverted.append(serving is not None and serving == wanted.get(model.name))

    if checkpoint is None or not reverted or not all(reverted):
        return 0
    return checkpoint.epoch
