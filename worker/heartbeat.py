"""What a worker reports to the coordinator, and how it is told to stand: states, not events.

A worker sends a heartbeat every so often and is answered with its desired state. A lost message, or a
restart on either side, is made up for by the next heartbeat. Between processes only the changes travel (worker.heartbeat_deltas).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.routing_table import RoutingTable
    from trilith.ps.store.manifest import Skips
    from trilith.ps.stream import Positions
    from trilith.worker.guard.observation import Observed
    from trilith.worker.state import WorkerState

# The time between two regular heartbeats, unless the job is large (cluster.coordinator.pace).
BEAT_S = 0.25

# waiting: for partitions, shards or a release. held: stands still as told, nothing under way.
WorkerPhase = Literal["waiting", "learning", "held", "finished", "failed"]


@dataclass(frozen=True, slots=True)
class Assignment:
    """The partitions of the stream that one worker reads, from where the shards stand.

    generation: of this ownership; higher than any before of these partitions. state: what was known
    of the stream when the assignment was made. continues: the worker is the only one, and counts on from
    that state. Else only its event-time guard and the positions counted so far are taken up: workers
    count from nothing, and the coordinator adds them up; a window of metrics that was open then loses
    its exact AUC. skips: ranges of the stream that are not learned from. partitions_in_job: how many all workers read together.
    """

    generation: int
    partitions: tuple[str, ...]
    skips: Skips
    state: WorkerState | None = None
    continues: bool = False
    partitions_in_job: int = 0


@dataclass(frozen=True, slots=True)
class WorkerHeartbeat:
    """How a worker stands.

    process: drawn anew whenever its process starts. generation: of the assignment it works on; None
    without one. state: what it counted itself under this assignment, and all before where it
    `continues`. counted: by partition, up to where
    that state has counted. barrier: the barrier it stands still at. answered: the newest state_request
    that the state is an answer to. suspects: shards that do not
    answer. stages: seconds spent so far, by stage (read, pull, compute, push, wait). error: why it
    failed; the job then stops. observed: of the stream, for the guard; None: there is none.
    stalled_s: for how long it has learned nothing though there was something to learn, at this stage (stalled_at); 0.0
    while it stands as told. unread: why its source cannot be read for now; None: it can. routing_version: of
    the routing table by which it stands so; other leaders may lack what it has finished.
    """

    worker: int
    process: str
    node: str
    fingerprint: str
    phase: WorkerPhase
    generation: int | None = None
    state: WorkerState | None = None
    continues: bool = False
    counted: Positions = field(default_factory=dict)
    examples: int = 0
    examples_per_s: float = 0.0
    event_ts_us: int = 0
    barrier: int | None = None
    answered: int = 0
    suspects: tuple[int, ...] = ()
    stages: Mapping[str, float] = field(default_factory=dict)
    error: Exception | None = None
    observed: Observed | None = None
    stalled_s: float = 0.0
    stalled_at: str = ""
    unread: str | None = None
    routing_version: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True)
class DesiredWorkerState:
    """How a worker is to stand.

    assignment: None: it reads nothing (yet). barrier: a number: stand still with nothing under way,
    and report it; None: go on. state_request: whenever this rises, report the state as of now: a
    checkpoint waits for it. wait: then learn nothing more, with all as it is, until this falls: shards
    cut an epoch between two batches. stop: end.
    """

    routing_table: RoutingTable
    assignment: Assignment | None = None
    barrier: int | None = None
    state_request: int = 0
    wait: bool = False
    stop: bool = False


class Coordination(Protocol):
    """The coordinator as workers see it.

    Raises JobBusyError where it cannot be reached for now: the worker goes on as it was told last.
    """

    def worker_heartbeat(self, heartbeat: WorkerHeartbeat) -> DesiredWorkerState:
        """Report, and be told how to stand."""
        ...
