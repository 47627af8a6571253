"""Kernels for per-example training on rows that are not all in one table (docs/design/parallel-training.md#copies)."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U8, U16, U32, U64, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.example_rows import RUN, prepare_chunk_rows
from trilith.ps.kernels.index import CLOCK_S
from trilith.ps.kernels.initialize import init_weights
from trilith.ps.kernels.intrinsics import load, lowest_bit, store
from trilith.ps.kernels.kalman import kalman_step
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.optimize import HYPER_WIDTH, KALMAN, init_state
from trilith.ps.kernels.policy import SlotPolicies, is_row_expired, policy_index
from trilith.ps.kernels.rows import copy_floats, mark_seen

_MASK_BITS = 64
_NO_LIMIT = np.int64(1 << 62)


@kernel
def place_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    buckets: U16,
    owned: U8,
    epoch: np.uint32,
    removed: U64,
    recent: U64,
    mixed: U64,
    found: I64,
    rows: I64,
    own: U64,
    order: I64,
    shift: Int,
    places: I64,
) -> None:
    """Find or create the row of each ID of this shard, mark it as seen, and set its place to `shift` + its first word.

    The table must admit every ID, and have room for all. owned: 1 for each bucket of the shard, or else 0.
    Scratch: own, uint64[RUN]; order, int64[RUN + 2]; the arrays of ps.kernels.example_rows.
    """
    now_s, bounds, n = load(t.counters, CLOCK_S), order[RUN:], np.int64(0)
    for begin in range(0, fids.shape[0], _MASK_BITS):
        mask, end = np.int64(0), min(fids.shape[0], begin + _MASK_BITS)
        for i in range(begin, end):
            mask |= np.int64(load(owned, np.int64(load(buckets, i)))) << (i - begin)
        while mask:
            store(order, n, begin + lowest_bit(mask))
            store(own, n, load(fids, begin + lowest_bit(mask)))
            mask, n = mask & (mask - 1), n + 1
        if n + _MASK_BITS > RUN or end == fids.shape[0]:
            bounds[0], bounds[1] = 0, n
            chunk = own, bounds, bounds[:0], np.int64(0), now_s, np.uint64(0), epoch, _NO_LIMIT
            prepare_chunk_rows(t, layout, policies, *chunk, removed, recent, mixed, found, rows)
            for i in range(n):
                mark_seen(t, layout, load(rows, i), now_s, epoch)
                store(places, load(order, i), shift + load(rows, i) * layout.stride)
            n = np.int64(0)


@kernel
def copy_rows(
    t: TableArrays, layout: RowLayout, policies: SlotPolicies, fids: U64, out: F32
) -> None:
    """Copy the weights and Kalman state of row i, which is that of fids[i] or zeros, to `out`.

    A missing or expired row gets its initial value.
    """
    width, size = layout.width, layout.width + layout.state_width
    kind, zeros, scale = policies.init_kind, policies.leading_zeros, policies.init_scale
    for i in range(fids.shape[0]):
        fid, at = load(fids, i), i * layout.stride
        is_missing = load(t.words, at + layout.state_at) == 0  # a variance is never 0
        if is_missing or is_row_expired(t, layout, policies, i, fid, load(t.counters, CLOCK_S)):
            settings = policy_index(policies, fid) * HYPER_WIDTH
            init_weights(kind, out, i * size, width, zeros, scale, policies.seed, fid)
            init_state(KALMAN, out, i * size, i * size + width, width, policies.hyper, settings)
        else:
            copy_floats(out, i * size, t.words, at + layout.weights_at, size)


@kernel
def step_rows(
    words: F32, layout: RowLayout, policies: SlotPolicies, fids: U64, grads: F32, counts: U32
) -> None:
    """Apply one Kalman step to each row that copy_rows() wrote, with the sum of counts[i] gradients."""
    width = layout.width
    for i in range(fids.shape[0]):
        at, settings = i * layout.stride, policy_index(policies, load(fids, i)) * HYPER_WIDTH
        if settings == policies.frozen * HYPER_WIDTH:
            continue
        count = np.int64(load(counts, i))
        kalman_step(words, at, at + width, width, grads, i * width, policies.hyper, settings, count)
