"""Status: how shards, tables, rows, the store and replicas stand, for operators and coordinators."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.stream import Positions


@dataclass(frozen=True, slots=True)
class ShardStatus:
    """One shard. standby_epoch: of the standby that follows it; None: there is none.

    gradient_delay: the recent mean of the pushes that it applied between a batch's pull and its push.
    The other two fields are set on shard 0, which aligns the workers. event_time_spread_s: the recent mean of the event
    time between the slowest worker and the foremost one. batches_behind: the batches that got no statistics or
    histories since this shard began to lead, because their worker was behind the others.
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


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """One serving replica. staleness_s: from reading an example to serving what it taught, of late.

    age_s: how long ago what it serves was sealed, by the shard furthest behind: it grows while nothing
    reaches the replica. newest_event_ts_us: event time of the newest event learned, which stands still while
    the stream does. Both are None until it is ready.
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


@dataclass(frozen=True, slots=True)
class StoreStatus:
    """The job's block store. state: ok, failing (last_error says why)."""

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
    """One table over all shards. slots: number -> ttl, admission and learning rate in words."""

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
    """One fid in one table. Without a row: present False, weights as a pull reads them.

    occurrences: how often admission has counted it of late; None where its slot does not count. name: the
    text it was made of; None where names are not kept. counted: its statistics, in words; None: there are none.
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
    """One slot of one table: how many rows, and the latest seen of them (at most `rows` asked for)."""

    table: str
    slot: int
    settings: str
    rows: int
    oldest_seen_s: int | None
    newest_seen_s: int | None
    examples: Sequence[InspectedRow]
