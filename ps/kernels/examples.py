"""Logistic regression and factorisation machines one example at a time, by a diagonal Kalman filter.

ps.optimizers.Kalman says what is learned. Row numbers are kept from reading to writing
(ps.kernels.example_rows). Rows are [weight | vector]; without a vector it is logistic regression.

An example's fids lie in columns, each step is a flat loop over them, and sums are added in the order of fids.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, I64, U64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.example_rows import begin_run, find_rows, make_rows
from trilith.ps.kernels.factors import pool_vectors, step_vectors
from trilith.ps.kernels.intrinsics import load, store
from trilith.ps.kernels.kalman import (
    KALMAN_FORGETTING,
    KALMAN_GAIN_RATE,
    KALMAN_REDUNDANCY,
    KALMAN_WEIGHT,
    kalman_factor_variance,
)
from trilith.ps.kernels.lanes import LANES, lanes_of, store_lanes
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.losses import (
    WEIGHTED_LOGISTIC,
    base_logit,
    note_label,
    prediction_of,
    slope_of,
)
from trilith.ps.kernels.optimize import HYPER_WIDTH, apply_gradient
from trilith.ps.kernels.policy import SlotPolicies, policy_of
from trilith.ps.kernels.rows import see

_ONE = np.float32(1.0)
_ZERO = np.float32(0.0)
_HALF = np.float32(0.5)
# Keeps a quotient of vanishing numbers at 0 instead of 0 / 0.
_TINY = np.float32(1e-20)
# Of the largest curvature that a logistic loss has.
_SQUARE_OF_A_QUARTER = np.float32(1 / 16)
# Columns of an example's fids, one after another in scratch memory.
COLUMNS = 6
_WEIGHT, _VARIANCE, _TRACE, _VALUE, _GAIN, _FIRST = range(COLUMNS)
# A gain moves by at most this share at a time, and stays between these bounds.
_LARGEST_MOVE = np.float32(0.1)
_LEAST_GAIN, _LARGEST_GAIN = np.float32(0.05), np.float32(7.5)
# What the mean square behind gains forgets at each example, once it has seen a thousand.
_GAIN_MEMORY = np.float32(1e-3)


@inlined
def _read_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    values: F32,
    rows: I64,
    field_of: I64,
    gains: F32,
    columns: F32,
) -> None:
    """The columns of an example. fids, values, rows: its own; values are empty where all are 1."""
    height = columns.shape[0] // COLUMNS
    for i in range(rows.shape[0]):
        row = load(rows, i)
        at = max(row, 0) * layout.stride
        known = _ONE if row >= 0 else _ZERO
        store(columns, _WEIGHT * height + i, known * load(t.words, at + layout.weights_at))
        store(columns, _VARIANCE * height + i, known * load(t.words, at + layout.state_at))
        store(columns, _TRACE * height + i, known * load(t.words, at + layout.state_at + 1))
        store(columns, _VALUE * height + i, load(values, i) if values.shape[0] else _ONE)
        store(columns, _GAIN * height + i, load(gains, 2 * load(field_of, i)) + _ONE)
        slot = policy_of(policies, load(fids, i)) * HYPER_WIDTH
        store(columns, _FIRST * height + i, load(policies.hyper, slot + KALMAN_WEIGHT))


@inlined
def _step_gains(
    gains: F32, slopes: F32, error: np.float32, memory: np.float32, rate: np.float32
) -> None:
    """Move each field's gain by how its last steps agree with this one. slopes: its sum of values times traces."""
    for f in range(slopes.shape[0]):
        slope = load(slopes, f) * error
        mean = load(gains, 2 * f + 1)
        mean += memory * (slope * slope - mean)
        move = rate * slope / np.float32(math.sqrt(mean + _TINY))
        move = min(max(move, -_LARGEST_MOVE), _LARGEST_MOVE)
        gain = (load(gains, 2 * f) + _ONE) * (_ONE - move)
        store(gains, 2 * f, min(max(gain, _LEAST_GAIN), _LARGEST_GAIN) - _ONE)
        store(gains, 2 * f + 1, mean)


@inlined
def _step_weights(
    hyper: F32, columns: F32, n: Int, damped: np.float32, flat: np.float32, fading: np.float32
) -> None:
    """The filter's step on the columns of n fids, and on the zeros behind them up to whole lanes."""
    height = columns.shape[0] // COLUMNS
    redundancy, forgetting = load(hyper, KALMAN_REDUNDANCY), load(hyper, KALMAN_FORGETTING)
    for i in range((n + LANES - 1) // LANES * LANES):
        value = load(columns, _VALUE * height + i)
        first = load(columns, _FIRST * height + i)
        variance = load(columns, _VARIANCE * height + i)
        gained = load(columns, _GAIN * height + i) * variance
        seen_here = value * value * flat * gained
        move = gained * value * damped
        weight = load(columns, _WEIGHT * height + i) - move
        kept = load(columns, _TRACE * height + i) * max(_ONE - seen_here, _ZERO)
        added = forgetting * first * first * fading * value * value
        lowered = variance / (_ONE + redundancy * seen_here)
        store(columns, _WEIGHT * height + i, weight)
        store(columns, _TRACE * height + i, kept - move)
        store(columns, _VARIANCE * height + i, min(lowered + added, first))


@inlined
def _write_rows(
    t: TableArrays, layout: RowLayout, rows: I64, columns: F32, now_s: Int, epoch: np.uint32
) -> None:
    height = columns.shape[0] // COLUMNS
    for i in range(rows.shape[0]):
        row = load(rows, i)
        if row >= 0:
            see(t, layout, row, now_s, epoch)
            at = row * layout.stride
            store(t.words, at + layout.weights_at, load(columns, _WEIGHT * height + i))
            store(t.words, at + layout.state_at, load(columns, _VARIANCE * height + i))
            store(t.words, at + layout.state_at + 1, load(columns, _TRACE * height + i))


@kernel
def learn_examples(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    offsets: I64,
    steps: I64,
    ends: I64,
    field_offsets: I64,
    values: F32,
    fields: Int,
    inputs: F32,
    loss: Int,
    labels: F32,
    importance: F32,
    logits: F32,
    dense_words: F32,
    dense_kind: Int,
    dense_hyper: F32,
    dense_grads: F32,
    base_rate: F32,
    horizon: np.float32,
    gains: F32,
    now_s: Int,
    salt: np.uint64,
    epoch: np.uint32,
    capacity_rows: Int,
    removed: U64,
    mixed: U64,
    found: I64,
    rows: I64,
    field_of: I64,
    columns: F32,
    pooled: F32,
    by_field: F32,
    probabilities: F32,
) -> None:
    """Predict, then learn, example by example; probabilities (one for each step) are from before learning.

    steps, ends: see ps.table.slate_steps.
    fids: uint64[m]; example i has those at offsets[i] up to the next, its field f those at field_offsets[i * fields + f]
    up to the next; field_offsets: int64[n * fields + 1], or empty where every field has one fid.
    values: float32[m], or empty where all are 1.
    inputs: float32[n * k] dense inputs. loss: one of ps.kernels.losses. importance: float32[n], how many examples
    each stands for, or empty.
    logits: float32[n], added to those of the examples, or empty.
    dense_words: bias, k weights, then their optimizer state; dense_grads: float32[1 + k], scratch.
    base_rate: how many labels were seen, and their mean; or empty. gains: float32[2 * fields],
    each gain less one and the mean square behind it.
    Scratch: rows, see ps.kernels.example_rows; field_of: int64[longest example]; columns: float32[COLUMNS * (longest +
    LANES)]; pooled: float32[(2 + fields) * dim]; by_field: float32[2 * fields]. removed has room for 2 * m more fids.

    A fid that an example has twice in one field is read twice, and steps once.
    """
    n = labels.shape[0]
    k = dense_grads.shape[0] - 1
    dim = layout.width - 1
    height = columns.shape[0] // COLUMNS
    gain_rate = load(policies.hyper, KALMAN_GAIN_RATE)
    factor_variance = kalman_factor_variance(policies.hyper, 0, layout.width) if dim else _ZERO
    distances, slopes = by_field[:fields], by_field[fields:]
    for i in range(field_of.shape[0]):
        store(field_of, i, np.int64(i))
    run_end: Int = np.int64(0)
    run_begin, are_made = np.int64(0), True
    for step in range(steps.shape[0] or n):
        example = load(steps, step) if steps.shape[0] else np.int64(step)
        only_predicts = example < 0
        example = ~example if only_predicts else example
        begin, end = load(offsets, example), load(offsets, example + 1)
        length = end - begin
        if example >= run_end:
            run_begin = load(offsets, run_end)
            run_end, are_made = begin_run(
                t,
                layout,
                policies,
                fids,
                offsets,
                ends,
                run_end,
                now_s,
                salt,
                epoch,
                capacity_rows,
                removed,
                mixed,
                found,
                rows,
            )
        own, own_fids = rows[begin - run_begin : end - run_begin], fids[begin:end]
        if not are_made and only_predicts:
            find_rows(t, layout, policies, own_fids, own)
        elif not are_made:
            make_rows(
                t,
                layout,
                policies,
                own_fids,
                now_s,
                salt + np.uint64(example),
                epoch,
                capacity_rows,
                removed,
                own,
                columns,
            )
        for f in range(fields if field_offsets.shape[0] else 0):
            at = example * fields + f
            for i in range(load(field_offsets, at), load(field_offsets, at + 1)):
                store(field_of, i - begin, np.int64(f))
        for column in range(COLUMNS):
            store_lanes(columns, column * height + length // LANES * LANES, lanes_of(_ZERO))
        _read_rows(t, layout, policies, own_fids, values[begin:end], own, field_of, gains, columns)
        own_values = columns[_VALUE * height :]

        # Predict, and how sure that is.
        logit = load(dense_words, 0)
        if logits.shape[0]:
            logit += load(logits, example)
        if base_rate.shape[0] and load(base_rate, 0) > _ZERO:
            logit += base_logit(loss, base_rate)
        for j in range(k):
            logit += load(dense_words, 1 + j) * load(inputs, example * k + j)
        uncertainty = _ZERO
        for i in range(length):
            value = load(own_values, i)
            logit += load(columns, _WEIGHT * height + i) * value
            variance = load(columns, _GAIN * height + i) * load(columns, _VARIANCE * height + i)
            uncertainty += variance * value * value
        if dim:
            product, uncertainty = pool_vectors(
                t, layout, own, field_of, own_values, pooled, distances, uncertainty
            )
            logit += _HALF * product
        prediction = prediction_of(loss, logit, base_rate)
        store(probabilities, step, prediction)
        if only_predicts or prediction != prediction:
            # Infinite logits of both signs met: a NaN teaches nothing and must reach no row.
            continue

        # Learn: the step that the filter would take, no further than the label. The label itself moves the
        # observed rate.
        label = load(labels, example)
        count = load(importance, example) if importance.shape[0] else _ONE
        if count == _ZERO:
            continue
        seen = _ONE
        if base_rate.shape[0]:
            seen = load(base_rate, 0) + count
            if loss >= WEIGHTED_LOGISTIC:
                # The first labels move the mean by any factor: what is left to learn is what the new one leaves.
                logit -= base_logit(loss, base_rate) if load(base_rate, 0) > _ZERO else _ZERO
            note_label(loss, base_rate, label, prediction, count, horizon)
            if loss >= WEIGHTED_LOGISTIC:
                logit += base_logit(loss, base_rate)
        error, curvature, distance = slope_of(loss, logit, label, count, base_rate)
        certain = _ONE / (_ONE + curvature * uncertainty)
        damped = error * certain
        flat = curvature * certain
        fading = curvature
        if loss >= WEIGHTED_LOGISTIC:
            if -damped * uncertainty > distance:
                damped = -distance / uncertainty
            # However much one example says, the past reaches back as many examples.
            fading = min(curvature, _SQUARE_OF_A_QUARTER * count * count / max(curvature, _TINY))
        if gain_rate > _ZERO:
            for f in range(fields):
                store(slopes, f, _ZERO)
            for i in range(length):
                f, trace = load(field_of, i), load(columns, _TRACE * height + i)
                store(slopes, f, load(slopes, f) + load(own_values, i) * trace)
            _step_gains(gains, slopes, error, max(_GAIN_MEMORY, _ONE / (seen + _ONE)), gain_rate)
        _step_weights(policies.hyper, columns, length, damped, flat, fading)
        _write_rows(t, layout, own, columns, now_s, epoch)
        if dim:
            step_vectors(
                t,
                layout,
                own,
                field_of,
                own_values,
                pooled,
                distances,
                damped,
                flat,
                factor_variance,
            )
        store(dense_grads, 0, damped)
        for j in range(k):
            store(dense_grads, 1 + j, damped * load(inputs, example * k + j))
        apply_gradient(dense_kind, dense_words, 0, 1 + k, 1 + k, dense_grads, 0, dense_hyper, 0, 1)
