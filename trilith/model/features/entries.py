"""Read and append to per-ID lists of recent values, which store histories, attributes and vectors.

Rows are typed as float32, but hold 32-bit words. An entry has ENTRY words (its time in ticks, and the low and high 24
bits of its value) and a sort key of ORDER_WORDS words, which orders events. A time of 0 marks an empty entry. `rows`
has the stored state. `updates` has the same shape, and collects only the batch's additions for the push.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.model.batch import FidColumn
from trilith.model.columns.arrow import ListColumn
from trilith.model.fids import IDENTITY_MASK, MISSING_IDENTITY
from trilith.model.kernels.sequences import look_up_and_record
from trilith.ps.merge_rules import as_uint32
from trilith.ps.state.event_order import ENTRY, ORDER_WORDS, event_sort_keys

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.features.enricher import Examples

# The words that one entry takes in a row, with its event order.
ENTRY_WIDTH = ENTRY + ORDER_WORDS


class SequenceEntries(NamedTuple):
    """The values that a batch appends to per-ID lists: `bits` (48 bits each) where `happened` is True."""

    happened: Bool
    bits: I64


def latest_list_values(
    examples: Examples, places: I64, entries: SequenceEntries, rows: F32, updates: F32, most: int
) -> FidColumn:
    """Return up to `most` values from each example's per-ID list as of when it was shown, latest first.

    Also appends `entries` to both `rows` and `updates`. `places` has each example's index in `rows`, or -1.
    """
    batch = examples.batch
    slates = examples.slates
    ticks = examples.ticks
    if slates is None or ticks is None:
        # Serving reads the batch as one slate, so that no candidate's values reach another.
        slates = np.array([0, batch.size])
        ticks = np.ones(batch.size, np.int64)

    out = np.empty(batch.size * most, np.uint64)
    offsets = np.empty(batch.size + 1, np.int64)
    times = slates, ticks, event_sort_keys(batch.event_ts_us, batch.ranks)
    words = as_uint32(rows), as_uint32(updates)
    look_up_and_record(places, *times, *entries, *words, rows.shape[1], most, out, offsets)
    return FidColumn(out[: offsets[-1]], offsets)


class LatestSources(NamedTuple):
    """Where the latest value of each ID comes from, in a table whose rows hold one wide value each.

    read: For each example, 0 for its stored row, i + 1 for example i, or -1 if there is no value.
    changed, written: The rows that get a new value, and the examples that have those values.
    """

    read: I64
    changed: I64
    written: I64


def locate_latest_values(
    examples: Examples, places: I64, given: Bool, rows: F32, updates: F32
) -> LatestSources:
    """Find each example's latest value, and write the times of the new values to `updates`.

    A row begins with its time and ends with its sort key, as KeepLatest expects. `given` marks the examples
    that have a value.
    """
    size = examples.batch.size

    # Treat each row as a list of one entry. A stored entry has the value 0, and example i appends the value i + 1.
    stored, added = np.zeros((2, len(rows), ENTRY_WIDTH), np.float32)
    stored[:, 0] = rows[:, 0]
    stored[:, ENTRY:] = rows[:, -ORDER_WORDS:]
    entries = SequenceEntries(examples.mask_to_store(given), 1 + np.arange(size))
    latest = latest_list_values(examples, places, entries, stored, added, most=1)

    read = np.full(size, -1)
    read[latest.lengths > 0] = latest.fids

    # Copy the time and the sort key of each added entry to `updates`.
    ticks, low, high = added.view(np.uint32).T[:ENTRY]
    changed = np.flatnonzero(ticks)
    updates[changed, 0] = added[changed, 0]
    updates[changed, -ORDER_WORDS:] = added[changed, ENTRY:]

    # An added entry holds i + 1 for example i, as two halves of 24 bits.
    written = (high[changed] << 24 | low[changed]).astype(np.int64) - 1
    return LatestSources(read, changed, written)


def is_missing(fids: U64) -> Bool:
    """Return which feature IDs stand for a missing value."""
    missing: Bool = (fids & np.uint64(IDENTITY_MASK)) == np.uint64(MISSING_IDENTITY)
    return missing


def fids_to_values(fids: U64) -> I64:
    """Return the low 48 bits of feature IDs. Used as feature values, they give the same IDs again."""
    return (fids & np.uint64(IDENTITY_MASK)).view(np.int64)


def as_lists(column: FidColumn) -> Column:
    """Return each example's identities as one list, for the impression log."""
    offsets = np.append(0, np.cumsum(column.lengths))
    return ListColumn(offsets, pa.array(fids_to_values(column.fids))).column
