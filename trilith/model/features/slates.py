"""Group examples into slates, the items that one user was shown at once (docs/design/sources.md#slates).

A slate is one record with item lists, a click with its sampled negatives, or all records with the same value
in the job's slate column. The records of a slate need not be adjacent. Other jobs may have InferredSlates.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.columns.values import to_identifiers
from trilith.model.fids import column_fids, is_anonymous

if TYPE_CHECKING:
    from collections.abc import Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.columns.missing import MissingStrings

# A record that comes this many records after the previous one with its key begins a new slate.
SLATE_REACH = 4_096
# The column that links each click to the negatives that the source sampled for it.
DRAWN_SLATE = "@slate"
# The number of latest records from which those negatives are drawn by default.
DEFAULT_POOL = 20_000
# Below this mean size, slates count as single records. It is low because overlooking real slates costs more.
LEAST_MEAN_SIZE = 1.25
# This bit marks the key of a record that has no slate ID.
_ALONE = np.uint64(1 << 63)


@dataclass(frozen=True, slots=True)
class InferredSlates:
    """Slates without an ID: nearby records with the same value in `column`, or with any value if it `is_time`.

    A record continues a slate if it follows fewer than `reach` records, and at most `gap_us`, later.
    """

    column: str
    reach: int
    gap_us: int | None
    is_time: bool = False

    def __str__(self) -> str:
        return f"records near in {self.column}" if self.is_time else f"runs of {self.column}"

    def starts(self, keys: U64, places: I64, times_us: I64) -> I64:
        """Return the stream position at which each row's slate starts.

        keys, places, times_us: Each row's key in `column`, its stream position and its event time.
        """
        keys = np.zeros_like(keys) if self.is_time else keys
        # A stable sort puts each row directly after the previous row with its key.
        order = np.argsort(keys, kind="stable")

        has_other_key = np.diff(keys[order]) != 0
        is_out_of_reach = np.diff(order) >= self.reach
        is_new = np.ones(len(keys), np.bool_)
        is_new[1:] = has_other_key | is_out_of_reach
        is_new[1:] |= np.diff(places[order]) >= SLATE_REACH  # the stream looks no further ahead
        if self.gap_us is not None:
            is_new[1:] |= np.abs(np.diff(times_us[order])) > self.gap_us

        starts = np.empty_like(places)
        # In sorted order, cumsum(is_new) - 1 numbers the slates. It indexes the positions of their first rows.
        starts[order] = places[order[is_new]][np.cumsum(is_new) - 1]
        return starts


def slate_keys(columns: pa.RecordBatch, names: Sequence[str], missing: MissingStrings) -> U64:
    """Return each row's slate key (uint64[n]), from the first of the named columns that has a value.

    A row without such a value gets a key that is unique within these rows.
    """
    keys = np.arange(columns.num_rows, dtype=np.uint64) | _ALONE
    # Earlier columns overwrite later ones. The column's index, above the 48 bits of the ID, keeps equal values of
    # different columns apart.
    for slot, name in reversed(list(enumerate(names))):
        if name in columns.schema.names:
            ids = column_fids(np.uint64(0), to_identifiers(columns.column(name))[0], missing)
            keys = np.where(is_anonymous(ids), keys, ids | np.uint64(slot << 48))
    return keys


def is_in_slate(keys: U64) -> Bool:
    """Return a mask of the slate keys read from a slate column. Other keys are only unique in one batch."""
    return keys < _ALONE


def slate_starts(keys: U64, places: I64) -> I64:
    """Return the stream position at which each row's slate starts. `places` holds the rows' positions.

    The keys [a, a, b, a] at the positions [10, 11, 12, 13] give [10, 10, 12, 10].
    """
    if not len(keys):
        return places

    # Most slates are runs of adjacent rows, so only the runs are sorted.
    breaks = np.flatnonzero((keys[1:] != keys[:-1]) | (np.diff(places) >= SLATE_REACH)) + 1
    begins = np.append(0, breaks)
    ends = np.append(breaks, len(keys))

    # Sort the runs by key, so that each follows the previous run with its key. `first` and `last` are their rows.
    order = np.argsort(keys[begins], kind="stable")
    first = begins[order]
    last = ends[order] - 1

    has_other_key = keys[first[1:]] != keys[first[:-1]]
    is_out_of_reach = places[first[1:]] - places[last[:-1]] >= SLATE_REACH
    is_new = np.ones(len(order), np.bool_)
    is_new[1:] = has_other_key | is_out_of_reach

    starts = np.empty(len(order), np.int64)
    # In sorted order, cumsum(is_new) - 1 numbers the slates. It indexes the positions of their first rows.
    starts[order] = places[first[is_new]][np.cumsum(is_new) - 1]
    return np.repeat(starts, ends - begins)


def equal_run_bounds(numbers: U64 | I64) -> I64:
    """Return the boundaries (int64[runs + 1]) of the runs of equal values in a non-empty array."""
    begins = np.flatnonzero(numbers[1:] != numbers[:-1]) + 1
    return np.concatenate([[0], begins, [len(numbers)]])


def are_slates_contiguous(starts: I64) -> bool:
    """Return whether each slate's rows are adjacent, given the result of slate_starts()."""
    return not (starts[1:] < starts[:-1]).any()
