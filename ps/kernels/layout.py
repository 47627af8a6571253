"""The arrays of an embedding table and the layout of its rows, as kernels see them.

A row has `stride` float32 words: key (2 words) | weights | optimizer state | last_seen_s | sync epoch, padded
to an even length. Keeping the key next to the weights lets a read of 16 floats touch only two cache lines. If
rows expire, reads also need last_seen_s, so the order is key | last_seen_s | sync epoch | weights | state.

`keys` is a uint64 view, so the key of a row is keys[row * (stride // 2)].
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

import numpy as np

from trilith.base.arrays import F32, I64, U16, U32, U64
from trilith.ps.kernels.references import by_reference

_KEY_WORDS = 2
_META_WORDS = 2  # last_seen_s and the sync epoch

# A snapshot of changed rows has three adjacent words per 64 rows (ps.kernels.cut).
FROZEN = 0  # a bit for every row of the snapshot
WAITING = 1  # a bit for every row not yet copied
PLACE = 2  # the output position of the first of these rows
CUT_WIDTH = 3

# The epoch value that marks a free row. Its key field then links to the next free row.
FREE_EPOCH = np.uint32(0xFFFFFFFF)


class HasRows(Protocol):
    """The arrays needed to find and read rows. Both ReadArrays and TableArrays provide them."""

    @property
    def words(self) -> F32: ...
    @property
    def meta(self) -> U32: ...
    @property
    def keys(self) -> U64: ...
    @property
    def tags(self) -> U16: ...
    @property
    def rows(self) -> U32: ...
    @property
    def counters(self) -> I64: ...


@by_reference
class ReadArrays(NamedTuple):
    """The subset of a table's arrays that readers need. Each extra array adds overhead to a kernel call."""

    words: F32
    meta: U32
    keys: U64
    tags: U16
    rows: U32
    counters: I64


@by_reference
class TableArrays(NamedTuple):
    """All arrays of one embedding table.

    words, meta, keys: Three views of the same rows, for the floats, for last_seen_s and the epoch, and for the keys.
    tags, rows: Two views of the hash index, for its hash tags and its row numbers (ps.kernels.index).
    counters: The table's counters, indexed by the constants of ps.kernels.index.
    touched: A dirty bit for each row that changed in the current sync epoch.
    cut: The bitmaps of the snapshot of changed rows that is being copied out (ps.kernels.cut).
    The n copied rows go to out_fids (uint64[n]), out_seen_s (uint32[n]), out_weights (float32[n * width]) and
    out_state (float32[n * state_width]).
    """

    words: F32
    meta: U32
    keys: U64
    tags: U16
    rows: U32
    counters: I64
    touched: U64
    cut: U64
    out_fids: U64
    out_seen_s: U32
    out_weights: F32
    out_state: F32


class RowLayout(NamedTuple):
    """The sizes and offsets of the fields of an embedding row, in 32-bit words."""

    stride: int
    width: int
    weights_at: int
    state_at: int
    state_width: int
    last_seen_at: int
    epoch_at: int


def row_layout(width: int, state_width: int, *, expires: bool = False) -> RowLayout:
    """Return the layout of rows with `width` weights and `state_width` floats of optimizer state."""
    last_seen_at = _KEY_WORDS if expires else _KEY_WORDS + width + state_width
    weights_at = _KEY_WORDS + _META_WORDS if expires else _KEY_WORDS
    words = _KEY_WORDS + width + state_width + _META_WORDS
    return RowLayout(
        stride=words + words % 2,
        width=width,
        weights_at=weights_at,
        state_at=weights_at + width,
        state_width=state_width,
        last_seen_at=last_seen_at,
        epoch_at=last_seen_at + 1,
    )
