"""Sort keys that order the events within one two-second time bucket (docs/design/state.md#event-order). Loads no kernels.

A sort key (`order` in the code) is an integer of 60 bits. From the highest bits down it holds:
- the microseconds since the start of the time bucket;
- the number of the event's stream partition, starting at 1, if several workers read the stream. A single
  worker uses 0, which places the event after all known events of the same microsecond;
- a sequence number, which counts an ID's events with the same time and partition number.

Table rows end with their sort keys. Rows from releases up to 499ec90 have none, and are read with keys of 0.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import I64

# The kernels in ps.kernels define the same constants; a test compares them.
TICK_S = 2
SEQUENCE_BITS = 22
RANK_BITS = 17
# A row stores a sort key in this many words, of _WORD_BITS bits each.
ORDER_WORDS = 2
# The words of one entry of a sequence, without its sort key.
ENTRY = 3

_WORD_BITS = 30
_TICK_US = 1_000_000 * TICK_S
_TIME_SHIFT = RANK_BITS + SEQUENCE_BITS
_MAX_RANK = (1 << RANK_BITS) - 1


def event_sort_keys(event_ts_us: I64, ranks: I64 | None) -> I64:
    """Return each event's sort key within its time bucket, given optional partition `ranks`."""
    orders = (event_ts_us % _TICK_US) << _TIME_SHIFT
    if ranks is None:
        return orders
    return orders | (np.minimum(ranks, _MAX_RANK) << SEQUENCE_BITS)


def times_of_sort_keys(ticks: I64, low: I64, high: I64) -> I64:
    """Return event times in microseconds, given stored time buckets and the two words of their sort keys."""
    bucket_starts_us = (ticks - 1) * _TICK_US  # stored time buckets start at 1
    sort_keys = (high << _WORD_BITS) | low
    return bucket_starts_us + (sort_keys >> _TIME_SHIFT)
