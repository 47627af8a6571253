"""A job on a cluster at a glance, and what it came to: what its coordinator tells whoever asks."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from trilith.cluster.progress import RunProgress
    from trilith.worker.heartbeat import WorkerHeartbeat


@dataclass(frozen=True, slots=True)
class JobGlance:
    """The job now. process: of the coordinator. step: what is being done before it learns; None: it
    learns. said: what a person should know, from the number that was asked for. progress: None before
    it learns. ended: the end of the stream. failure: why it goes no further. serving: addresses of
    replicas that are there; http: their URLs; admin, events: of those services. page: URL of the status page. stages: seconds that workers have spent, by what on (worker.stages).
    result: what the job came to, once somebody has ended it in order.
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


@dataclass(frozen=True, slots=True)
class JobResult:
    """What the job came to. metrics: ProgressiveMetrics.to_dict(). digest: as RunningJob.digest(), None
    where it was not asked for. unsaved: why the store does not have it all; None: it has. is_handed_over: to a new run, for which its
    replicas go on answering.
    """

    progress: RunProgress
    metrics: Mapping[str, Any] = field(repr=False)
    digest: str | None = None
    unsaved: str | None = None
    is_handed_over: bool = False


def stages_of(workers: Iterable[WorkerHeartbeat]) -> dict[str, float]:
    """What all workers have spent their time on, in seconds."""
    spent_s: dict[str, float] = {}
    for worker in workers:
        for stage, seconds in worker.stages.items():
            spent_s[stage] = spent_s.get(stage, 0.0) + seconds
    return spent_s
