"""Status records of shards, tables, rows, replicas and the store, for operators and the coordinator."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from trilith.base.metrics import counter, gauge, status_record

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.stream import Positions

_PUSHES = "Gradient pushes that a shard received: applied, or ignored as repeats."
GAP_ADVICE = "to keep them, raise the ttl and continue from a model that was saved before the gap"


@status_record
class ShardStatus:
    """The status of one shard. Only the last shard, which keeps the workers in step, knows how far they are apart.

    standby_epoch: The newest model version that the shard's standby has received, or None if there is no standby.
    gradient_delay: The moving average of the number of pushes between a batch's pull and its push.
    event_time_spread_s: The moving average of the event-time gap between the slowest and fastest worker.
    batches_behind: The number of batches trained without count or history features because a worker lagged.
    expiry_gap: The latest gap in the stream that expired most embeddings of a feature (ps.shard.gaps), or "".
    refilled_us: The event time from which that gap is no longer a problem.
    """

    shard: int
    generation: int
    epoch: int = gauge(
        "shard_epoch", "The newest model version (epoch) that a shard has completed."
    )
    event_ts_us: int
    positions: Positions
    rows: int = gauge("shard_rows", "Embedding rows in a shard.")
    allocated_bytes: int = gauge("shard_memory_bytes", "Memory allocated for a shard's tables.")
    pushes_applied: int = counter("shard_pushes", _PUSHES, outcome="applied")
    pushes_repeated: int = counter("shard_pushes", _PUSHES, outcome="repeated")
    standby_epoch: int | None = None
    gradient_delay: float = 0.0
    event_time_spread_s: float = 0.0
    batches_behind: int = 0
    memory_limit_bytes: int | None = gauge(
        "shard_memory_limit_bytes", "The memory limit for a shard's rows.", default=None
    )
    memory_fill: float = gauge(
        "shard_memory_fill_ratio", "The share of its memory limit that a shard uses.", default=0.0
    )
    memory_full_in_s: float | None = gauge(
        "shard_memory_full_in_seconds",
        "Time until a growing shard reaches its limit.",
        default=None,
    )
    failed_solves: int = counter(
        "shard_failed_solves", "Steps of a stacked regression that failed, and kept its weights."
    )
    expiry_gap: str = ""
    refilled_us: int = 0


@status_record
class ReplicaStatus:
    """The status of one serving replica.

    age_s: The staleness of the job's own model, as serving.replica.freshness defines it.
    staleness_p50_s, staleness_p99_s: Percentiles of that staleness just before recent updates with new examples.
    layers_age_s: The age of the dense weights, which exceeds age_s if they sync at their own pace.
    newest_event_ts_us: Like age_s, it is None until the replica is ready.
    serving_pid: The ID of the child process that answers requests, if there is exactly one.
    why_in_threads: Why threads of the process that trains answer requests instead, if they do.
    removed_features: The requests since its start that had a feature which the job has removed, by feature.
    """

    address: str
    ready: bool = gauge("serving_ready", "1 if a replica has loaded a complete model.")
    epochs: Sequence[int]
    generations: Sequence[int]
    rows: int = gauge("serving_rows", "Embedding rows in a replica.")
    staleness_p50_s: float | None
    staleness_p99_s: float | None
    last_error: str | None
    age_s: float | None = gauge(
        "serving_age_seconds", "Staleness of the job's own model on a replica.", default=None
    )
    newest_event_ts_us: int | None = gauge(
        "serving_event_timestamp_seconds",
        "Event time of the newest event that a replica's weights were trained on, in Unix seconds.",
        default=None,
    )
    serving_pid: int | None = None
    why_in_threads: str | None = None
    layers_age_s: float | None = gauge(
        "serving_layers_age_seconds",
        "Age of a replica's dense weights for the job's own model.",
        default=None,
    )
    removed_features: Mapping[str, int] = field(default_factory=dict)


@status_record
class StoreStatus:
    """The status of the job's checkpoint store. If `state` is "failing", last_error has the reason."""

    url: str
    state: Literal["ok", "failing"]
    committed_epoch: int | None = gauge(
        "store_checkpoint_epoch", "The model version (epoch) of the newest checkpoint."
    )
    committed_us: int | None = gauge(
        "store_checkpoint_timestamp_seconds",
        "Creation time of the newest checkpoint, in Unix seconds.",
    )
    checkpoints: int = gauge("store_checkpoints", "Checkpoints in the store.")
    stored_bytes: int = gauge("store_bytes", "Size of the checkpoint store.")
    compacting: bool
    last_error: str | None


@dataclass(frozen=True, slots=True)
class TableCounter:
    """A table's counters since training began. They survive restores."""

    rows_admitted: int = counter("table_rows_admitted", "Rows created for new IDs.")
    rows_expired: int = counter(
        "table_rows_expired", "Rows removed because their ID was not seen within its TTL."
    )
    rows_evicted: int = counter("table_rows_evicted", "Rows evicted because the table was full.")
    occurrences_refused: int = counter(
        "table_occurrences_refused", "Occurrences of IDs rejected by admission or the memory limit."
    )


@dataclass(frozen=True, slots=True)
class TableStats(TableCounter):
    """A table's counters and size, which add up over shards."""

    rows: int = gauge("table_rows", "Embedding rows in a table.", default=0)
    allocated_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class TableStatus(TableStats):
    """The status of one table across all shards. `slots` summarizes each feature's settings by number."""

    name: str
    width: int
    state_width: int
    optimizer: str
    initializer: str
    row_bytes: int
    rows_by_shard: Sequence[int]
    capacity_rows: int | None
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


def full_memory_effect(*, evicts: bool) -> str:
    """Return the clause that tells what happens to a shard or model at its memory limit."""
    effect = "replace the least valuable ones" if evicts else "are not learned"
    return f"its tables no longer grow, and new IDs {effect}"


def full_memory_advice(*, evicts: bool) -> str:
    """Return what to do about a shard or model that is at or near its memory limit."""
    if evicts:
        return "to keep more IDs, give it more memory (train.memory)"
    return "set train.on_full to evict, which usually predicts better, or give it more memory (train.memory)"
