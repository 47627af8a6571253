"""A kernel that makes sure that IDs have embeddings, without training them."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import U64, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.expire import evict_one, living_row
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import ADMITTED, LIVE
from trilith.ps.kernels.intrinsics import load
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.policy import SlotPolicies
from trilith.ps.kernels.push import create_row
from trilith.ps.kernels.rows import see


@kernel
def keep_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    now_s: Int,
    epoch: np.uint32,
    capacity_rows: Int,
    removed: U64,
) -> None:
    """Create the missing rows regardless of admission, and mark all rows as seen and changed.

    `removed` needs space for two more IDs for each of `fids`.
    """
    for i in range(fids.shape[0]):
        fid = load(fids, i)
        mixed = mix64(fid)
        row = living_row(t, layout, policies, fid, mixed, removed)
        if row < 0:
            if t.counters[LIVE] >= capacity_rows:
                evict_one(t, layout, policies, removed)
            t.counters[ADMITTED] += 1
            row = create_row(t, layout, policies, fid, mixed, now_s)
        see(t, layout, row, now_s, epoch)
