"""The kernel that groups the entries of a state update by their IDs."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import I64, U64, Int
from trilith.base.jit.decorators import gil_kernel
from trilith.ps.kernels.intrinsics import load, store


@gil_kernel
def group_ids(fids: U64, order: I64, distinct: U64, places: I64) -> Int:
    """Write np.unique(fids, return_inverse=True) to `distinct` and `places`, and return the number of distinct IDs.

    order: The indexes that sort `fids`. All arrays have the same length.
    """
    count = 0
    for rank in range(order.shape[0]):
        i = load(order, rank)
        fid = load(fids, i)
        if count == 0 or fid != load(distinct, count - 1):
            store(distinct, count, fid)
            count += 1
        store(places, i, np.int64(count - 1))
    return count
