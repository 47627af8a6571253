"""Blocks: immutable, ordered records of the changes to one shard during one sync epoch."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, U8, U32, U64
    from trilith.ps.stream import Positions


class Cursor(NamedTuple):
    """A position in one shard's sequence of updates, given by a sync epoch and a leader generation.

    A shard's epochs only increase. The generation distinguishes two attempts at the same epoch.
    """

    epoch: int
    generation: int


@dataclass(frozen=True, slots=True)
class TableDelta:
    """The rows of one table that changed in a sync epoch, and the feature IDs that were removed.

    fids: uint64[n]. last_seen_s: uint32[n] event times. weights: float32[n, width].
    state: float32[n, state_width]. removed: uint64[m].
    Apply `removed` first, because an ID that was removed and readmitted within the epoch is in both.
    """

    fids: U64
    last_seen_s: U32
    weights: F32
    state: F32
    removed: U64


@dataclass(frozen=True, slots=True)
class DenseDelta:
    """The full value of a changed dense variable: weights, float32[shape], and optimizer state, float32[k]."""

    weights: F32
    state: F32


@dataclass(frozen=True, slots=True)
class FilterDelta:
    """The changes to a table's admission filter in one sync epoch, as cache lines of its count sketch.

    wide, total_lines: The filter's configuration. period, keys, period_start_s, now_s: The filter's clock.
    lines: uint32[n], ascending. cells: uint8[n, 64]. A full snapshot holds every line that has not expired.
    """

    wide: bool
    total_lines: int
    period: int
    keys: int
    period_start_s: int
    now_s: int
    lines: U32
    cells: U8


@dataclass(frozen=True, slots=True)
class TableCounter:
    """A table's counters since training began. They survive restores."""

    rows_admitted: int = 0
    rows_expired: int = 0
    rows_evicted: int = 0
    occurrences_refused: int = 0


@dataclass(frozen=True, slots=True)
class Block:
    """The changes to one shard in one sync epoch or, if `base` is set, a full snapshot of the shard.

    after: The cursor that the block applies to. None means the previous epoch of the same generation. It is
        set after a promotion, restore or rollback, and when several epochs are merged into one block.
    event_ts_us: The shard's event clock. sealed_us: The wall time at which the epoch ended.
    ingest_us: The wall time at which the oldest example was read, or None if nothing was trained on.
    positions, owners: Each partition's first unapplied offset, and the generation of its last worker.
    filters: The admission filter changes of the tables that count occurrences.
    """

    model: str
    shard: int
    generation: int
    epoch: int
    base: bool
    event_ts_us: int
    sealed_us: int
    ingest_us: int | None
    positions: Positions
    tables: Mapping[str, TableDelta]
    dense: Mapping[str, DenseDelta]
    filters: Mapping[str, FilterDelta]
    after: Cursor | None = None
    owners: Mapping[str, int] = field(default_factory=dict)
    counters: Mapping[str, TableCounter] = field(default_factory=dict)
    pushes_applied: int = 0
    pushes_repeated: int = 0

    @property
    def cursor(self) -> Cursor:
        """The sync epoch and generation that a reader reaches by applying this block."""
        return Cursor(self.epoch, self.generation)

    @property
    def follows(self) -> Cursor:
        """The sync epoch and generation that a reader must be at to apply this incremental block."""
        return self.after or Cursor(self.epoch - 1, self.generation)
