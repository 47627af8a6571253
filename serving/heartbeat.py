"""A serving replica's heartbeat and the coordinator's reply. Each holds a full state, not only changes."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from trilith.base.metrics import counter, gauge
from trilith.serving.server.rejections import RecentRejections
from trilith.serving.server.request_counts import RequestCounts
from trilith.serving.server.served_models import ModelsReport

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from trilith.ps.block.block import Cursor
    from trilith.ps.deletions import Deletions
    from trilith.ps.net.routing_table import RoutingTable
    from trilith.ps.status import ReplicaStatus
    from trilith.ps.withdrawals import Withdrawals
    from trilith.serving.server.served_models import ServedModels
    from trilith.serving.sharded.part import Part


@dataclass(frozen=True, slots=True)
class ReplicaCounts:
    """A replica's counts of requests and applied model updates since it started, and its staleness by shard."""

    requests: RequestCounts = field(default_factory=RequestCounts)
    blocks_applied: int = counter(
        "serving_blocks_applied", "Incremental model updates that a replica has applied."
    )
    staleness_by_shard_s: Mapping[int, float] = gauge(
        "serving_staleness_seconds",
        "Time since training last updated a replica's weights or confirmed that no examples were waiting.",
        by="shard",
    )


@dataclass(frozen=True, slots=True)
class ReplicaHeartbeat:
    """The state that a replica reports to the coordinator.

    process: A random ID of the replica's process, which changes at a restart.
    shards: The number of shards that it replicates.
    part: The partition of the embeddings that it serves to peers at `rows_address`, or None if it holds all embeddings.
    deletions_version, withdrawals_version: The versions of those lists that the replica has applied.
    http_url: Empty if HTTP is disabled.
    layer_requests: Increases whenever the replica needs large layers before their next regular sync.
    port_fault: Why the replica does not get a port that the job file sets, or "".
    rejections: The requests that it has rejected recently.
    silent_pids: Its serving processes that are stopped or hung.
    machine_bytes: The memory of its container or machine.
    """

    replica: int
    process: str
    node: str
    fingerprint: str
    shards: int
    status: ReplicaStatus
    part: Part | None = None
    rows_address: str = ""
    deletions_version: int = 0
    models: ModelsReport = field(default_factory=ModelsReport)
    counts: ReplicaCounts = field(default_factory=ReplicaCounts)
    http_url: str = ""
    withdrawals_version: int = 0
    layer_requests: int = 0
    port_fault: str = ""
    rejections: RecentRejections = field(default_factory=RecentRejections)
    silent_pids: tuple[int, ...] = ()
    machine_bytes: int = 0


@dataclass(frozen=True, slots=True)
class DesiredReplicaState:
    """The state that the coordinator wants a replica to be in.

    publishing: If False, stop applying model updates, and serve `checkpoint` if given.
    stop: Shut down.
    rows_at: Replica addresses by model partition.
    models: The models to serve, or None for no change.
    deletions: The deleted IDs, or None if the replica has them.
    other_checkpoints: Like `checkpoint`, for the models of other jobs, by name.
    withdrawals: The withdrawn items, or None for no change.
    beat_s: The time until the next regular heartbeat, or None for the replica's default.
    """

    routing_table: RoutingTable
    publishing: bool = True
    stop: bool = False
    rows_at: Mapping[int, Sequence[str]] = field(default_factory=dict)
    models: ServedModels | None = None
    deletions: Deletions | None = None
    checkpoint: Cursor | None = None
    other_checkpoints: Mapping[str, Cursor] = field(default_factory=dict)
    withdrawals: Withdrawals | None = None
    beat_s: float | None = None


def addresses_by_partition(heartbeats: Iterable[ReplicaHeartbeat]) -> dict[int, list[str]]:
    """Return the addresses of the replicas that serve each model partition, by partition number."""
    addresses: dict[int, list[str]] = {}
    for heartbeat in heartbeats:
        if heartbeat.part is not None and heartbeat.rows_address:
            addresses.setdefault(heartbeat.part.number, []).append(heartbeat.rows_address)
    return addresses


class ReplicaCoordination(Protocol):
    """The coordinator's interface for replicas.

    Calls raise JobBusyError if the coordinator is unreachable. The replica then keeps its last desired state.
    """

    def replica_heartbeat(self, heartbeat: ReplicaHeartbeat) -> DesiredReplicaState:
        """Send a replica's heartbeat to the coordinator, and return the coordinator's instructions."""
        ...
