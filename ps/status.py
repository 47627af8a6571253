"""Status records of shards, tables, rows, replicas and the store, for operators and the coordinator."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.stream import Positions


@dataclass(frozen=True, slots=True)
class ShardStatus:
    """The status of one shard. The last two fields are set only on shard 0, which keeps the workers in step.

    standby_epoch: The model version of the shard's standby, or None if there is no standby.
    gradient_delay: The moving average of the number of pushes between a batch's pull and its push.
    event_time_spread_s: The moving average of the event-time gap between the slowest and fastest worker.
    batches_behind: The number of batches trained without count or history features because a worker lagged.
    memory_fill: The share of memory_limit_bytes in use. memory_full_in_s: The time left, if the shard grows.
    """

    shard: int
    generation: int
    epoch: int
    event_ts_us: int
    positions: Positions
    rows: int
    allocated_bytes: int
    pushes_applied: int
    pushes_repeated: int
    standby_epoch: int | None = None
    gradient_delay: float = 0.0
    event_time_spread_s: float = 0.0
    batches_behind: int = 0
    memory_limit_bytes: int | None = None
    memory_fill: float = 0.0
    memory_full_in_s: float | None = None


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """The status of one serving replica.

    staleness_p50_s, staleness_p99_s: Recent delays from reading an example to serving a model trained on it.
    age_s: The age of the oldest shard version that is being served. It grows while no updates arrive.
    newest_event_ts_us: The newest event time trained on. Like age_s, it is None until the replica is ready.
    serving_pid: The ID of the child process that answers requests, if there is exactly one.
    why_in_threads: Why threads of the process that trains answer requests instead, if they do.
    """

    address: str
    ready: bool
    epochs: Sequence[int]
    generations: Sequence[int]
    rows: int
    staleness_p50_s: float | None
    staleness_p99_s: float | None
    last_error: str | None
    age_s: float | None = None
    newest_event_ts_us: int | None = None
    serving_pid: int | None = None
    why_in_threads: str | None = None


@dataclass(frozen=True, slots=True)
class StoreStatus:
    """The status of the job's checkpoint store. If `state` is "failing", last_error has the reason."""

    url: str
    state: Literal["ok", "failing"]
    committed_epoch: int | None
    committed_us: int | None
    checkpoints: int
    stored_bytes: int
    compacting: bool
    last_error: str | None


@dataclass(frozen=True, slots=True)
class TableStatus:
    """The status of one table across all shards. `slots` summarizes each feature's settings by number."""

    name: str
    width: int
    state_width: int
    optimizer: str
    initializer: str
    row_bytes: int
    rows: int
    rows_by_shard: Sequence[int]
    capacity_rows: int | None
    rows_admitted: int
    rows_expired: int
    rows_evicted: int
    occurrences_refused: int
    allocated_bytes: int
    slots: Mapping[int, str]


@dataclass(frozen=True, slots=True)
class InspectedRow:
    """One feature ID's row in one table. If the row is absent, `weights` holds the default values.

    occurrences: The ID's recent count in the admission filter, or None if its feature has no such filter.
    name: The ID's original string, if it is stored.
    counted: A description of the ID's statistics, if it has any.
    """

    table: str
    fid: int
    slot: int
    shard: int
    bucket: int
    present: bool
    last_seen_s: int | None
    expires_s: int | None
    weights: Sequence[float]
    state: Sequence[float]
    occurrences: int | None
    name: str | None = None
    counted: str | None = None


@dataclass(frozen=True, slots=True)
class InspectedSlot:
    """A summary of one feature's rows in one table: its settings, its row count and some sample rows."""

    table: str
    slot: int
    settings: str
    rows: int
    oldest_seen_s: int | None
    newest_seen_s: int | None
    examples: Sequence[InspectedRow]
