"""The order of events within a tick, which decides which of two is the latest (ADR 0078). Loads no kernels.

An order is an integer of 60 bits. From the highest bits down it holds:

- the microseconds since the start of the tick;
- the rank of the event's partition, from 1 on, if several workers read the stream. A single worker reads in stream order
  anyway, and uses 0: such an event follows all known events of the same microsecond;
- a sequence number, which counts an ID's events with the same time and rank.

Rows store orders in their last words. Rows of releases up to 499ec90 had none, and are read with orders of 0.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import I64

# The kernels in ps.kernels define the same constants; a test compares them.
TICK_S, SEQUENCE_BITS, RANK_BITS, ORDER_WORDS, ENTRY = 2, 22, 17, 2, 3


def orders_of(event_ts_us: I64, ranks: I64 | None) -> I64:
    """Return the order of each event, int64[n], without a sequence number. ranks: int64[n]; None: all are 0."""
    orders = event_ts_us % (1_000_000 * TICK_S) << RANK_BITS + SEQUENCE_BITS
    if ranks is None:
        return orders
    return orders | np.minimum(ranks, (1 << RANK_BITS) - 1) << SEQUENCE_BITS
