"""The pull kernel, which reads the weights of many feature IDs without side effects."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U8, U64, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.admit import has_admission_policy
from trilith.ps.kernels.index import CLOCK_S
from trilith.ps.kernels.initialize import ZEROS, init_weights
from trilith.ps.kernels.intrinsics import load, prefetch_line, store
from trilith.ps.kernels.layout import ReadArrays, RowLayout
from trilith.ps.kernels.lookup import GROUP, STAGES, advance, verified_row
from trilith.ps.kernels.policy import SlotPolicies, is_row_expired
from trilith.ps.kernels.rows import copy_floats

# The kinds of row that a pull returns (docs/design/tables.md#stand-ins). The numbers are part of the wire format.
STORED_ROW = 0
INITIAL_ROW = 1  # the values with which the ID's row would start
ZERO_ROW = 2  # zeros, although the ID's row would start with other values


@kernel
def pull(
    t: ReadArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    out: F32,
    kinds: U8,
    mixed: U64,
    found: I64,
) -> Int:
    """Write each feature ID's weights to `out` (float32[n * width]), and return the number of misses.

    A missing or expired row reads as its initial value, or as zeros if its feature has an admission policy.

    kinds: uint8[n] filled with STORED_ROW, which receives the kind of each miss. It may be empty instead.
    mixed, found: Scratch for the pipelined lookup (ps.kernels.lookup).
    """
    n = fids.shape[0]
    groups = (n + GROUP - 1) // GROUP
    width = layout.width
    clock_s = load(t.counters, CLOCK_S)
    missing = 0
    reach = layout.weights_at + width  # prefetch each row only up to its last weight

    for group in range(groups + STAGES - 1):
        advance(t, layout.stride, reach, fids, group, groups, mixed, found)
        if group < STAGES - 1:
            continue  # the pipeline is still filling

        # Handle the group that entered the pipeline STAGES - 1 calls ago.
        begin = (group - STAGES + 1) * GROUP
        for i in range(begin, min(n, begin + GROUP)):
            row = verified_row(t, layout.stride // 2, fids, i, mixed, found)
            fid = load(fids, i)
            prefetch_line(out, (i + GROUP) * width)
            if row >= 0 and not is_row_expired(t, layout, policies, row, fid, clock_s):
                copy_floats(out, i * width, t.words, row * layout.stride + layout.weights_at, width)
                continue

            missing += 1
            reads_zeros = has_admission_policy(fid, policies.admit_slot_policy)
            if kinds.shape[0]:
                is_initial = not reads_zeros or policies.init_kind == ZEROS
                store(kinds, i, np.uint8(INITIAL_ROW if is_initial else ZERO_ROW))
            if reads_zeros:
                for column in range(width):
                    store(out, i * width + column, np.float32(0.0))
            else:
                init_weights(
                    policies.init_kind,
                    out,
                    i * width,
                    width,
                    policies.leading_zeros,
                    policies.init_scale,
                    policies.seed,
                    fid,
                )
    return missing
