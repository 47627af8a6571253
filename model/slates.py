"""Group examples into slates, the items that one user was shown at once (ADR 0077).

A slate is a record with lists, a click with its drawn negatives, or the records that have the same value in the job's
slate column. Those records need not be adjacent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.fids import column_fids, identify_nothing
from trilith.model.values import identifiers

if TYPE_CHECKING:
    from collections.abc import Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.missing import MissingTexts

# A record that comes this many records after the previous one with its key begins a new slate.
SLATE_REACH = 4_096
# The column in which a source that draws negatives identifies each click.
DRAWN_SLATE = "@slate"
_ALONE = np.uint64(1 << 63)


def slate_keys(columns: pa.RecordBatch, names: Sequence[str], missing: MissingTexts) -> U64:
    """Return a key for each row, uint64[n]: its value in the first of the named columns that has one.

    A row without such a value gets a key that no other row of these columns has.
    """
    keys = np.arange(columns.num_rows, dtype=np.uint64) | _ALONE
    for slot, name in reversed(list(enumerate(names))):
        if name in columns.schema.names:
            own = column_fids(np.uint64(0), identifiers(columns.column(name))[0], missing)
            keys = np.where(identify_nothing(own), keys, own | np.uint64(slot << 48))
    return keys


def is_in_slate(keys: U64) -> Bool:
    """Return which keys come from a value, and so can be compared with the keys of other columns."""
    return keys < _ALONE


def slate_starts(keys: U64, places: I64) -> I64:
    """Return for each row the place of the first row of its slate. places: of each row's record in the stream, ascending."""
    if not len(keys):
        return places
    # Most slates are runs of adjacent rows, so only the runs are sorted.
    breaks = np.flatnonzero((keys[1:] != keys[:-1]) | (np.diff(places) >= SLATE_REACH)) + 1
    begins, ends = np.append(0, breaks), np.append(breaks, len(keys))
    order = np.argsort(keys[begins], kind="stable")
    first, last = begins[order], ends[order] - 1
    is_new = np.ones(len(order), np.bool_)
    is_new[1:] = (keys[first[1:]] != keys[first[:-1]]) | (
        places[first[1:]] - places[last[:-1]] >= SLATE_REACH
    )
    starts = np.empty(len(order), np.int64)
    starts[order] = places[first[is_new]][np.cumsum(is_new) - 1]
    return np.repeat(starts, ends - begins)


def run_bounds(numbers: U64 | I64) -> I64:
    """Return where each run of equal numbers begins, and the end of the last: int64[runs + 1]. There must be a number."""
    begins = np.flatnonzero(numbers[1:] != numbers[:-1]) + 1
    return np.concatenate([[0], begins, [len(numbers)]])


def are_adjacent(starts: I64) -> bool:
    """Return whether the rows of each slate are adjacent. starts: see slate_starts()."""
    return not (starts[1:] < starts[:-1]).any()
