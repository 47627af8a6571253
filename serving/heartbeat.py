"""Heartbeat of a replica and the desired state it receives in reply: states, not events."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from trilith.serving.server.request_counts import RequestCounts
from trilith.serving.server.served_models import ModelsReport

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from trilith.ps.block.block import Cursor
    from trilith.ps.routing_table import RoutingTable
    from trilith.ps.status import ReplicaStatus
    from trilith.serving.server.served_models import ServedModels
    from trilith.serving.sharded.part import Part


@dataclass(frozen=True, slots=True)
class ReplicaCounts:
    """What a replica has counted since it started. staleness_by_shard_s: see Replica.staleness_by_shard."""

    requests: RequestCounts = field(default_factory=RequestCounts)
    blocks_applied: int = 0
    staleness_by_shard_s: Mapping[int, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ReplicaHeartbeat:
    """State of a replica. shards: how many it follows. part: of the rows, which it holds and hands out at rows_address;
    None: it holds all, and nobody asks. models: how it stands with the models that it is to serve. http_url: where it answers
    HTTP; empty: it does not.
    """

    replica: int
    process: str
    node: str
    fingerprint: str
    shards: int
    status: ReplicaStatus
    part: Part | None = None
    rows_address: str = ""
    models: ModelsReport = field(default_factory=ModelsReport)
    counts: ReplicaCounts = field(default_factory=ReplicaCounts)
    http_url: str = ""


@dataclass(frozen=True, slots=True)
class DesiredReplicaState:
    """What a replica is to do. publishing False: apply no block from now on. stop: end. rows_at: by the number of a part,
    host:port of the replicas that hand out its rows. models: to answer with; None: with those it has been told of.
    checkpoint: serve that meanwhile, whatever was applied since; None: what there is.
    """

    routing_table: RoutingTable
    publishing: bool = True
    stop: bool = False
    rows_at: Mapping[int, Sequence[str]] = field(default_factory=dict)
    models: ServedModels | None = None
    checkpoint: Cursor | None = None


def rows_at(heartbeats: Iterable[ReplicaHeartbeat]) -> dict[int, list[str]]:
    """See DesiredReplicaState."""
    found: dict[int, list[str]] = {}
    for one in heartbeats:
        if one.part is not None and one.rows_address:
            found.setdefault(one.part.number, []).append(one.rows_address)
    return found


class Coordination(Protocol):
    """The coordinator as replicas see it.

    Raises JobBusyError while it cannot be reached: the replica keeps the last desired state.
    """

    def replica_heartbeat(self, heartbeat: ReplicaHeartbeat) -> DesiredReplicaState:
        """Send a heartbeat and receive the desired state."""
        ...
