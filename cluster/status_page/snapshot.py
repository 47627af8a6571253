"""The point-in-time state of a job, from which its status page and metrics are built."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.ingest.joiner.balance import Balance, join_balances
from trilith.serving.server.request_counts import RequestCounts
from trilith.worker.counters import TrainingCounters
from trilith.worker.outcomes import training_balances

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.cluster.coordinator.mover import BlockedMove
    from trilith.cluster.coordinator.reports import JobStatus, Problem
    from trilith.ingest.joiner.records import JoinCounts
    from trilith.ingest.joiner.status import JoinStatus
    from trilith.ps.status import TableStatus
    from trilith.serving.heartbeat import ReplicaHeartbeat
    from trilith.worker.metrics.diagnosis import Underperformance
    from trilith.worker.metrics.loop_diagnosis import LoopProblem
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat


@dataclass(frozen=True, slots=True)
class DesiredProcesses:
    """The desired numbers of a job's processes. `standbys` is per shard."""

    shards: int
    standbys: int = 0
    workers: int = 1
    replicas: int = 0


@dataclass(frozen=True, slots=True)
class JobSnapshot:
    """The latest reports of all of a job's processes.

    ranked_labels: The indices of the labels whose scores are only ordered, and therefore have no calibration.
    tables, leaders, standby_faults: By shard, its tables, its leader's name, and why its standby cannot follow.
    absent: Why each failed process is down, by its name.
    blocked_moves: The processes that must leave their machines, but cannot.
    joined, joining: The joiner's counts and its status.
    outcomes: The number of records that training has read, by outcome.
    is_replaced: Whether the coordinator is restarted if it dies.
    lately: The counts of the last half minute's requests.
    backdated_s: The part of the replicas' staleness that is due to a pause or stall of training.
    evicts: Whether shards evict rows, so that full shards are intended.
    logged_share: The fraction of requests whose impressions are logged. Actions on the others match no impression.
    is_resumed: Whether the counts include earlier runs.
    guard_problems: The problems that the guard reports, apart from a hold.
    """

    status: JobStatus
    wanted: DesiredProcesses
    ranked_labels: Sequence[int] = ()
    tables: Mapping[int, Sequence[TableStatus]] = field(default_factory=dict)
    workers: Sequence[WorkerHeartbeat] = ()
    replicas: Sequence[ReplicaHeartbeat] = ()
    joined: JoinCounts | None = None
    counters: TrainingCounters = field(default_factory=TrainingCounters)
    absent: Mapping[str, str] = field(default_factory=dict)
    leaders: Mapping[int, str] = field(default_factory=dict)
    standby_faults: Mapping[int, str] = field(default_factory=dict)
    joining: JoinStatus | None = None
    is_replaced: bool = False
    lately: RequestCounts = field(default_factory=RequestCounts)
    underperformance: Underperformance | None = None
    loop_problem: LoopProblem | None = None
    sync_interval_s: float = 0.0
    backdated_s: float = 0.0
    evicts: bool = False
    logged_share: float = 1.0
    is_resumed: bool = False
    blocked_moves: Sequence[BlockedMove] = ()
    guard_problems: Sequence[Problem] = ()
    outcomes: Mapping[str, int] = field(default_factory=dict)
    admin_address: str | None = None

    @property
    def balances(self) -> tuple[Balance, ...]:
        """The balances of the joiner, if there is one, and then that of training."""
        return (*join_balances(self.joined), *training_balances(self.outcomes))
