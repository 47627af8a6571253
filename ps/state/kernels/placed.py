"""Kernels for per-example training on rows that are not all in one table (ADR 0119)."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U32, U64, Int
from trilith.base.jit.decorators import kernel
from trilith.ps.kernels.example_rows import begin_run
from trilith.ps.kernels.index import CLOCK_S
from trilith.ps.kernels.initialize import init_weights
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.kalman import kalman
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.optimize import HYPER_WIDTH, KALMAN, init_state
from trilith.ps.kernels.policy import SlotPolicies, is_overdue, policy_of
from trilith.ps.kernels.rows import copy_floats, see


@kernel
def place_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    bounds: I64,
    epoch: np.uint32,
    capacity_rows: Int,
    removed: U64,
    recent: U64,
    mixed: U64,
    found: I64,
    rows: I64,
    order: I64,
    shift: Int,
    places: I64,
) -> None:
    """Find or create each ID's row, mark it as seen, and set places[order[i]] to `shift` + its first word.

    The table must admit every ID, and have room for all. bounds: The limits of chunks of at most RUN IDs.
    """
    first, now_s = np.int64(0), load(t.counters, CLOCK_S)
    while first + 1 < bounds.shape[0]:
        begin = load(bounds, first)
        first, _ = begin_run(
            t,
            layout,
            policies,
            fids,
            bounds,
            bounds[:0],
            first,
            now_s,
            np.uint64(0),
            epoch,
            capacity_rows,
            removed,
            recent,
            mixed,
            found,
            rows,
        )
        for i in range(begin, load(bounds, first)):
            row = load(rows, i - begin)
            see(t, layout, row, now_s, epoch)
            store(places, load(order, i), shift + row * layout.stride)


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
        if is_missing or is_overdue(t, layout, policies, i, fid, load(t.counters, CLOCK_S)):
            settings = policy_of(policies, fid) * HYPER_WIDTH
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
        at, settings = i * layout.stride, policy_of(policies, load(fids, i)) * HYPER_WIDTH
        count = np.int64(load(counts, i))
        kalman(words, at, at + width, width, grads, i * width, policies.hyper, settings, count)
