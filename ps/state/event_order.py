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
TICK_S, SEQUENCE_BITS, RANK_BITS, ORDER_WORDS, ENTRY = 2, 22, 17, 2, 3


def event_sort_keys(event_ts_us: I64, ranks: I64 | None) -> I64:
    """Return each event's sort key within its time bucket, given optional partition `ranks`."""
    orders = event_ts_us % (1_000_000 * TICK_S) << RANK_BITS + SEQUENCE_BITS
    if ranks is None:
        return orders
    return orders | np.minimum(ranks, (1 << RANK_BITS) - 1) << SEQUENCE_BITS


def times_of_sort_keys(ticks: I64, low: I64, high: I64) -> I64:
    """Return event times in microseconds, given stored time buckets and the two words of their sort keys."""
    return (ticks - 1) * (1_000_000 * TICK_S) + ((high << 30 | low) >> RANK_BITS + SEQUENCE_BITS)
