"""All that the processes of a job said last, as its status page and its metrics tell it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.serving.server.request_counts import RequestCounts

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.cluster.coordinator.reports import JobStatus
    from trilith.cluster.diagnosis import Underperformance
    from trilith.ingest.joiner.records import JoinCounts
    from trilith.ingest.joiner.standing import JoinStanding
    from trilith.ps.status import TableStatus
    from trilith.serving.heartbeat import ReplicaHeartbeat
    from trilith.worker.heartbeat import WorkerHeartbeat


@dataclass(frozen=True, slots=True)
class Wanted:
    """How many processes the job is to have. standbys: of each shard."""

    shards: int
    standbys: int = 0
    workers: int = 1
    replicas: int = 0


@dataclass(frozen=True, slots=True)
class JobSnapshot:
    """A job at one moment. window_positives: of the latest closed window; 0: not known, since
    its calibration is fine. tables: by shard. joined: None: the job joins nothing itself. underperformance, late, retimed, repeated,
    batches_dropped: see cluster.progress.RunProgress. absent: see cluster.coordinator.fleet.Fleet. leaders: the processes
    that lead, by shard. standby_faults: why standbys cannot follow just now, by shard. joining: how the joiner
    stands, if the job has one. is_replaced: should the process that tells this end or hang, another takes its place, and the
    job goes on meanwhile. lately: calls to Predict of about the last half minute.
    """

    status: JobStatus
    wanted: Wanted
    window_positives: float = 0.0
    tables: Mapping[int, Sequence[TableStatus]] = field(default_factory=dict)
    workers: Sequence[WorkerHeartbeat] = ()
    replicas: Sequence[ReplicaHeartbeat] = ()
    joined: JoinCounts | None = None
    late: int = 0
    retimed: int = 0
    repeated: int = 0
    batches_dropped: int = 0
    absent: Mapping[str, str] = field(default_factory=dict)
    leaders: Mapping[int, str] = field(default_factory=dict)
    standby_faults: Mapping[int, str] = field(default_factory=dict)
    joining: JoinStanding | None = None
    is_replaced: bool = False
    lately: RequestCounts = field(default_factory=RequestCounts)
    underperformance: Underperformance | None = None
