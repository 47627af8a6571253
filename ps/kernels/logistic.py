"""Per-example training of logistic regression, in which each example sees all earlier updates.

This is Algorithm 1 of McMahan et al. 2013, with any row optimizer in place of FTRL-Proximal. Each row is
looked up once for both reading and writing (ps.kernels.example_rows).
"""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, I64, U8, U64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.example_rows import (
    example_occurrences,
    prepare_chunk_rows,
)
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.lanes import LANES, broadcast, store_lanes
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.losses import loss_example_weight, loss_probability, sigmoid
from trilith.ps.kernels.optimize import apply_gradient, ftrl_step
from trilith.ps.kernels.policy import SlotPolicies
from trilith.ps.kernels.push import update_row
from trilith.ps.kernels.rows import mark_seen, seen_time_s

_ZERO = np.float32(0.0)
# The scratch array `columns` holds an example's weights, then their z, then their n, in `height` floats each. An FTRL row
# stores the same three values in consecutive words.
COLUMNS = 3


@inlined
def _read_rows(t: TableArrays, layout: RowLayout, rows: I64, columns: F32) -> None:
    """Copy an example's weights and FTRL state to the scratch array `columns`. Missing rows read as zeros."""
    n = rows.shape[0]
    height = columns.shape[0] // COLUMNS

    # Zero the padding, because _apply_ftrl_to_rows() processes whole SIMD vectors.
    for column in range(COLUMNS):
        store_lanes(columns, column * height + n // LANES * LANES, broadcast(_ZERO))

    for i in range(n):
        row = load(rows, i)
        # A missing row reads row 0 instead, and the values are discarded.
        at = max(row, 0) * layout.stride + layout.weights_at
        for column in range(COLUMNS):
            stored = load(t.words, at + column)
            store(columns, column * height + i, stored if row >= 0 else _ZERO)


@inlined
def _apply_ftrl_to_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    rows: I64,
    error: np.float32,
    now_s: Int,
    epoch: np.uint32,
    columns: F32,
) -> None:
    """Apply one FTRL step with the same gradient to distinct rows. Call _read_rows() first.

    The step is vectorized across rows, because square roots and divisions dominate the cost of training.
    """
    n = rows.shape[0]
    height = columns.shape[0] // COLUMNS
    for i in range((n + LANES - 1) // LANES * LANES):
        weight, z, squares = ftrl_step(
            load(columns, i),
            load(columns, height + i),
            load(columns, 2 * height + i),
            error,
            policies.hyper,
            0,
        )
        store(columns, i, weight)
        store(columns, height + i, z)
        store(columns, 2 * height + i, squares)

    # Copy the results back to the table.
    for i in range(n):
        row = load(rows, i)
        if row >= 0:
            mark_seen(t, layout, row, now_s, epoch)
            at = row * layout.stride + layout.weights_at
            for column in range(COLUMNS):
                store(t.words, at + column, load(columns, column * height + i))


@kernel
def learn_logistic(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    offsets: I64,
    is_new: U8,
    steps: I64,
    ends: I64,
    values: F32,
    inputs: F32,
    loss: Int,
    labels: F32,
    importance: F32,
    logits: F32,
    dense_words: F32,
    dense_kind: Int,
    dense_hyper: F32,
    dense_grads: F32,
    now_s: Int,
    salt: np.uint64,
    epoch: np.uint32,
    removed: U64,
    recent: U64,
    mixed: U64,
    found: I64,
    rows: I64,
    columns: F32,
    distinct: bool,
    probabilities: F32,
) -> None:
    """Predict and then train on each example in turn. `probabilities` gets the predictions before training.

    The batch has n examples, with m feature IDs in all and k dense inputs each. `probabilities` has one entry per step.

    steps: An entry i predicts and trains on example i, and ~i only predicts it. If empty, step i is example i.
    ends: Keeps a chunk of examples from ending inside a slate (ps.table.slate_steps). It is empty if `steps` is.
    is_new: The examples that count for admission and expiry (ps.kernels.example_rows).
    loss: A constant from ps.kernels.losses.
    fids: uint64[m]. Example i has the feature IDs fids[offsets[i]:offsets[i + 1]].
    values: float32[m], or empty if all are 1. inputs: float32[n * k], the dense inputs.
    importance, logits: float32[n] or empty, the example weights and the logit offsets.
    dense_words: The bias, k weights, then their optimizer state. dense_grads: float32[1 + k], scratch.
    distinct: True if no example repeats an ID, all values are 1 and all features share one FTRL-Proximal
        optimizer. This enables a faster path with identical results.
    Scratch: recent, mixed and rows (ps.kernels.example_rows); columns, float32[COLUMNS * (longest + LANES)].
    `removed` needs space for m more IDs.
    """
    n = labels.shape[0]
    k = dense_grads.shape[0] - 1
    has_values = values.shape[0] > 0
    grad = dense_grads[:1]  # scratch for one row's gradient, until the dense update overwrites it

    # `rows` covers the current chunk, which starts at fids[chunk_fids_at] and ends before example `chunk_end`.
    chunk_end: Int = np.int64(0)
    chunk_fids_at = np.int64(0)

    for step in range(steps.shape[0] or n):
        # A step of ~i only predicts example i.
        example = load(steps, step) if steps.shape[0] else np.int64(step)
        only_predicts = example < 0
        example = ~example if only_predicts else example
        begin, end = load(offsets, example), load(offsets, example + 1)

        # Find the rows for a whole chunk.
        if example >= chunk_end:
            chunk_fids_at = load(offsets, chunk_end)
            chunk_end = prepare_chunk_rows(
                t,
                layout,
                policies,
                fids,
                offsets,
                is_new,
                ends,
                chunk_end,
                now_s,
                salt,
                epoch,
                True,  # creates_rows
                removed,
                recent,
                mixed,
                found,
                rows,
            )
        example_rows = rows[begin - chunk_fids_at : end - chunk_fids_at]

        # Copy the weights to `columns`. The vectorized step also needs z and n.
        if distinct:
            _read_rows(t, layout, example_rows, columns)
        else:
            for i in range(end - begin):
                row = load(example_rows, i)
                at = row * layout.stride + layout.weights_at
                store(columns, i, load(t.words, at) if row >= 0 else _ZERO)

        # Predict.
        logit = load(dense_words, 0)
        for j in range(k):
            logit += load(dense_words, 1 + j) * load(inputs, example * k + j)
        for i in range(end - begin):
            logit += load(columns, i) * load(values, begin + i) if has_values else load(columns, i)
        if logits.shape[0]:
            logit += load(logits, example)
        probability = sigmoid(logit)
        store(probabilities, step, loss_probability(loss, probability))

        if only_predicts or probability != probability:
            # Opposite infinite logits produce NaN, which must not reach any row.
            continue

        label = load(labels, example)
        error = loss_example_weight(loss, probability, label) * (probability - label)
        if importance.shape[0]:
            if load(importance, example) == _ZERO:
                continue
            error *= load(importance, example)

        # Update the rows all at once, or else one by one.
        seen_s = seen_time_s(now_s, example_occurrences(is_new, example))
        if distinct:
            _apply_ftrl_to_rows(t, layout, policies, example_rows, error, seen_s, epoch, columns)
        else:
            for i in range(begin, end):
                row = load(example_rows, i - begin)
                if row >= 0:
                    store(grad, 0, error * load(values, i) if has_values else error)
                    update_row(t, layout, policies, row, load(fids, i), grad, 0, 1, seen_s, epoch)

        # Update the bias and the weights of the dense inputs, as one row of 1 + k weights whose state follows them.
        store(dense_grads, 0, error)
        for j in range(k):
            store(dense_grads, 1 + j, error * load(inputs, example * k + j))
        apply_gradient(dense_kind, dense_words, 0, 1 + k, 1 + k, dense_grads, 0, dense_hyper, 0, 1)
