"""The heartbeat that a worker sends to the coordinator, and the instructions that it gets back.

Both messages carry state, not events, so the next heartbeat makes up for a lost message or a restart on
either side. Between processes, only the changes are sent (heartbeat_deltas.py).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, Protocol

from trilith.base.metrics import counter, gauge
from trilith.ps.deletions import NO_DELETIONS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.deletions import Deletions
    from trilith.ps.net.routing_table import RoutingTable
    from trilith.ps.store.manifest import Skips
    from trilith.ps.stream import Positions
    from trilith.worker.accounting.state import WorkerState
    from trilith.worker.guard.observation import ObservedWindows
    from trilith.worker.metrics.recent_records import QuarantinedShare

# The time between two regular heartbeats, unless the job is large (cluster.coordinator.pace).
BEAT_S = 0.25
# After this many heartbeats without training, a worker rests: it reports its next batch at once, and until then
# it waits this many times as long between heartbeats. The coordinator nudges it if there are new instructions.
REST_BEATS = 4

# waiting: for partitions, shards or a release. held: paused on request, with no call in flight.
WorkerPhase = Literal["waiting", "learning", "held", "finished", "failed"]


@dataclass(frozen=True, slots=True)
class Assignment:
    """The stream partitions that the coordinator assigns to one worker.

    generation: The fencing token, which is higher than any earlier one for these partitions.
    state: The stream offsets and metrics known when the assignment was made.
    continues: Whether the worker, as the job's only one, resumes the metrics in `state`. Otherwise each
        worker counts from zero, the coordinator sums the counts, and an open metrics window loses its exact
        AUC.
    partitions_in_job: The total number of partitions across all workers.
    skips: The ranges of offsets or event times whose records to leave out.
    retired: The offsets of deleted input files, of which the shards hold only the sums (docs/design/checkpoints.md#retention).
    member, members: This worker's number among those that take turns at the same partitions, and their count.
    """

    generation: int
    partitions: tuple[str, ...]
    skips: Skips
    state: WorkerState | None = None
    continues: bool = False
    partitions_in_job: int = 0
    retired: Positions = field(default_factory=dict)
    member: int = 0
    members: int = 1

    @property
    def is_idle(self) -> bool:
        """Whether other workers own all partitions."""
        return self.partitions_in_job > 0 and not self.partitions

    @property
    def share(self) -> float:
        """The worker's share of the stream, if all partitions are equally busy."""
        owned = len(self.partitions)
        return owned / max(1, owned, self.partitions_in_job) / self.members


@dataclass(frozen=True, slots=True)
class WorkerHeartbeat:
    """A worker's status report to the coordinator.

    process: A random ID that changes whenever the worker's process starts.
    generation: The fencing token of the current assignment, if any.
    state, counted: The worker's metrics, and the stream offsets that those metrics cover.
    continues: Whether those metrics resume the ones in the assignment (Assignment.continues).
    observed: The data statistics for the anomaly guard, if any.
    barrier, responded: The pause request that the worker is paused for, and the latest state_request served.
    suspects: The shards that do not respond.
    stages: Total seconds by stage (read, pull, compute, push, wait).
    error, unread: Why the worker failed, which stops the job, and why its source is currently unreadable.
    stalled_at: The stage at which training has stalled.
    routing_version: The version of the routing table under which `phase` was reached.
    recent_examples: The assignment's latest examples (model.recent_examples), encoded. Empty if there are none yet.
    behind_s: The time since the worker last reached the end of a live stream, or infinity if it never has.
    quarantined: The share of its recent records that were quarantined, or None unless those are the majority.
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
    responded: int = 0
    suspects: tuple[int, ...] = ()
    stages: Mapping[str, float] = counter(
        "worker_stage_seconds", "Time that each worker has spent in each stage.", by="stage"
    )
    error: Exception | None = None
    observed: ObservedWindows | None = None
    stalled_s: float = gauge(
        "worker_stalled_seconds",
        "How long a worker has been stalled although records are waiting. 0 if the stream is idle.",
        default=0.0,
    )
    stalled_at: str = ""
    unread: str | None = None
    routing_version: tuple[int, int] | None = None
    backlog_s: float = gauge(
        "worker_backlog_seconds",
        "How far a worker has fallen behind since it last reached the end of a live stream.",
        default=0.0,
    )
    recent_examples: bytes = field(default=b"", repr=False)
    behind_s: float = 0.0
    quarantined: QuarantinedShare | None = None


@dataclass(frozen=True, slots=True)
class DesiredWorkerState:
    """The state that the coordinator wants a worker to be in.

    assignment: The partitions to read, if any.
    barrier: If set, pause with no call in flight and report this number.
    state_request: When this increases, report the current state for a checkpoint.
    wait: Publish any kept layers before that report, and then pause until this is cleared, so that a model version
        falls between two batches. It is also set while a shard has no memory for more unsaved changes.
    wait_limit_s: If set, that pause ends at the latest this long after the report.
    beat_s: If set, the heartbeat interval for the current number of workers.
    deletions: The IDs whose records to skip.
    """

    routing_table: RoutingTable
    assignment: Assignment | None = None
    barrier: int | None = None
    state_request: int = 0
    wait: bool = False
    stop: bool = False
    beat_s: float | None = None
    deletions: Deletions = NO_DELETIONS
    wait_limit_s: float | None = None


class WorkerCoordination(Protocol):
    """The coordinator methods that workers call.

    They raise JobBusyError if the coordinator is unreachable. The worker then keeps its last instructions.
    """

    def worker_heartbeat(self, heartbeat: WorkerHeartbeat) -> DesiredWorkerState:
        """Send a worker's status to the coordinator, and return the coordinator's instructions."""
        ...
