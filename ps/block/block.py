"""A block: what one epoch changed in one shard, immutable and in order."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, U8, U32, U64
    from trilith.ps.stream import Positions


class Cursor(NamedTuple):
    """A reader's position in one shard's blocks.

    Epochs of a shard only rise; the generation distinguishes two attempts at the same epoch.
    """

    epoch: int
    generation: int


@dataclass(frozen=True, slots=True)
class TableDelta:
    """The rows of one table that an epoch changed, in full, and the fids whose rows it removed.

    fids: uint64[n]; last_seen_s: uint32[n] event time; weights: float32[n, width];
    state: float32[n, state_width]; removed: uint64[m]. Apply removed first: a fid that was removed
    and came back within the epoch is in both.
    """

    fids: U64
    last_seen_s: U32
    weights: F32
    state: F32
    removed: U64


@dataclass(frozen=True, slots=True)
class DenseDelta:
    """A dense variable that an epoch changed, in full: weights float32[shape], state float32[k]."""

    weights: F32
    state: F32


@dataclass(frozen=True, slots=True)
class FilterDelta:
    """The lines of one table's admission filter that an epoch wrote (ps.kernels.sketch).

    wide, total_lines: the filter's configuration; period to now_s: its clock. lines: uint32[n]
    ascending; cells: uint8[n, 64], each line in full. A base has every line that still counts; all
    others are empty.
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
class TableTally:
    """Counts of one table since the model began. A restored shard continues them."""

    rows_admitted: int = 0
    rows_expired: int = 0
    rows_evicted: int = 0
    occurrences_refused: int = 0


@dataclass(frozen=True, slots=True)
class Block:
    """One sealed epoch of one shard, or (base) the shard's whole state as of that epoch.

    after: the cursor at which an ordinary block is applied; None: the epoch before, of the same
    generation. It is set if the shard was promoted, restored or rolled back, and if several epochs
    were merged into this block. event_ts_us: the shard's event clock. sealed_us: wall time of
    sealing. ingest_us: wall time at which the block's oldest example was read from the stream; None
    if the epoch learned nothing. positions: per partition, the first offset not applied. owners:
    per partition, the generation of the worker that moved it last. filters: by table, for tables
    whose filter counts occurrences.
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
    tallies: Mapping[str, TableTally] = field(default_factory=dict)
    pushes_applied: int = 0
    pushes_repeated: int = 0

    @property
    def cursor(self) -> Cursor:
        """The cursor of a reader that has applied this block."""
        return Cursor(self.epoch, self.generation)

    @property
    def follows(self) -> Cursor:
        """The cursor a reader must have to apply an ordinary block."""
        return self.after or Cursor(self.epoch - 1, self.generation)
