"""The status and the final result that a coordinator's actor returns to commands."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat


@dataclass(frozen=True, slots=True)
class JobPoll:
    """The current status of a job on a cluster.

    process: The coordinator's process ID. said: The new messages for the user.
    step: The current startup step, or None once training runs. progress: None during startup.
    ended: Whether the stream has ended. result: The final result, after a graceful stop.
    serving, http, admin, events, page: The addresses of the replicas and services.
    admin_secret: The admin service's token, unless the job file lists its tokens.
    stages: The seconds that workers spent in each stage of the training loop.
    """

    process: str
    step: str | None
    said: tuple[str, ...]
    progress: RunProgress | None = None
    ended: bool = False
    failure: Exception | None = None
    serving: tuple[str, ...] = ()
    http: tuple[str, ...] = ()
    admin: str | None = None
    page: str | None = None
    events: str | None = None
    stages: Mapping[str, float] = field(default_factory=dict)
    result: JobResult | None = None
    admin_secret: str | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class JobResult:
    """The final result of a job, with its serialized metrics and, if requested, a hash of its model.

    unsaved: Why the last checkpoint is incomplete, if it is.
    is_handed_over: Whether a new run replaces this one.
    """

    progress: RunProgress
    metrics: Mapping[str, Any] = field(repr=False)
    digest: str | None = None
    unsaved: str | None = None
    is_handed_over: bool = False


def total_stage_seconds(workers: Iterable[WorkerHeartbeat]) -> dict[str, float]:
    """Return the seconds spent in each stage of the training loop, summed over all workers."""
    spent_s: dict[str, float] = {}
    for worker in workers:
        for stage, seconds in worker.stages.items():
            spent_s[stage] = spent_s.get(stage, 0.0) + seconds
    return spent_s
