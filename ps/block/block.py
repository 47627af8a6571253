"""Blocks, the immutable records of what changed in one shard from one model version to the next."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import ShapeError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, U8, U32, U64
    from trilith.ps.status import TableCounter
    from trilith.ps.stream import Positions


class Cursor(NamedTuple):
    """The identifier of one update of a shard: its model version and the fencing token of its writer.

    `epoch`, the model version, only increases. `generation`, the token, tells apart two attempts at a
    version.
    """

    epoch: int
    generation: int


@dataclass(frozen=True, slots=True)
class TableDelta:
    """The rows of one table that changed since the previous model version, and the feature IDs removed.

    fids: uint64[n]. last_seen_s: uint32[n] event times. weights: float32[n, width].
    state: float32[n, state_width]. removed: uint64[m].
    Apply `removed` first, because an ID that was removed and then added again is also in `fids`.
    """

    fids: U64
    last_seen_s: U32
    weights: F32
    state: F32
    removed: U64


@dataclass(frozen=True, slots=True)
class DenseDelta:
    """The value of a changed dense variable: weights, float32[shape], and optimizer state, float32[k].

    indexes: If set, uint32[k], the positions of `state` in the whole state, whose other elements are unchanged.
    """

    weights: F32
    state: F32
    indexes: U32 | None = None


def check_state_indexes(name: str, delta: DenseDelta, state_size: int) -> None:
    """Raise ShapeError if a partial optimizer state does not fit a whole state of this size."""
    if delta.indexes is not None and (delta.indexes >= state_size).any():
        raise ShapeError(
            f"an update of dense variable {name!r} does not fit its optimizer state of {state_size} values"
        )


@dataclass(frozen=True, slots=True)
class FilterDelta:
    """The changes since the last model version to the count sketch that decides when IDs get embeddings.

    wide, total_lines: The sketch's configuration. period, keys, period_start_s, now_s: The sketch's clock.
    lines: The indices of the changed cache lines, uint32[n], ascending. cells: Their contents, uint8[n, 64].
    A full snapshot holds every line that has not expired.
    """

    wide: bool
    total_lines: int
    period: int
    keys: int
    period_start_s: int
    now_s: int
    lines: U32
    cells: U8


class ServedLayers(NamedTuple):
    """The dense weights that replicas get with a model version, and whether the version has newer ones."""

    weights: Mapping[str, F32]
    is_behind: bool


@dataclass(frozen=True, slots=True)
class Block:
    """The changes to one shard in one model version (epoch) or, if `base` is set, a full snapshot of the shard.

    after: The version that these changes apply to. None means the previous version from the same writer. It
        is set after a failover, restore or rollback, and when several versions are merged into one block.
    event_ts_us: The shard's latest event time.
    sealed_us: The wall time at which the version was completed, or at which training had stopped before that.
    has_new_examples: Whether the shard has applied a batch since the previous version.
    positions: Each stream partition's first unapplied offset. owners: The fencing token of its last worker.
    filters: The changes to the ID occurrence counts that decide when a new ID gets an embedding.
    lacks_layers: Whether `dense` omits changes. Training cannot resume from such a version, so it is never saved.
    served: If set, replicas get this instead of `dense` and `lacks_layers`. It is not serialized.
    """

    model: str
    shard: int
    generation: int
    epoch: int
    base: bool
    event_ts_us: int
    sealed_us: int
    has_new_examples: bool
    positions: Positions
    tables: Mapping[str, TableDelta]
    dense: Mapping[str, DenseDelta]
    filters: Mapping[str, FilterDelta]
    after: Cursor | None = None
    owners: Mapping[str, int] = field(default_factory=dict)
    counters: Mapping[str, TableCounter] = field(default_factory=dict)
    pushes_applied: int = 0
    pushes_repeated: int = 0
    examples: int = 0
    lacks_layers: bool = False
    served: ServedLayers | None = None

    @property
    def cursor(self) -> Cursor:
        """The model version and fencing token that a reader has after applying this update."""
        return Cursor(self.epoch, self.generation)

    @property
    def previous_cursor(self) -> Cursor:
        """The model version and fencing token that a reader must have to apply this incremental update."""
        return self.after or Cursor(self.epoch - 1, self.generation)
