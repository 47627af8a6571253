"""Per-example training of logistic regression and factorization machines with a diagonal Kalman filter.

ps.optimizers.Kalman describes the algorithm. A row is [weight | embedding]; logistic regression has no
embedding. Each row is looked up once for both reading and writing (ps.kernels.example_rows). An example's
values are copied into scratch columns, so that each step is a flat loop with a fixed summation order.

With the loss's gradient `error` and its `curvature` at the logit, the step of a linear weight is:

    uncertainty = sum(gain * variance * value^2) + the embeddings' share (ps.kernels.factors)
    damped = error / (1 + curvature * uncertainty)
    flat = curvature / (1 + curvature * uncertainty)
    weight -= gain * variance * value * damped

`damped` and `flat` are thus the damped gradient and the damped curvature. `flat` sets how much the variances shrink.

The scratch array `columns` is COLUMNS arrays of `height` floats each, so the weight of an example's ID i is at
columns[_WEIGHT * height + i]. `gains` has two floats per field: its gain minus 1, and the mean square that normalizes
the gain's updates.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, I64, U8, U64, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.example_rows import (
    example_occurrences,
    prepare_chunk_rows,
)
from trilith.ps.kernels.factors import pool_vectors, step_vectors
from trilith.ps.kernels.intrinsics import load, prefetch_line, store
from trilith.ps.kernels.kalman import (
    KALMAN_FLOOR,
    KALMAN_FORGETTING,
    KALMAN_GAIN_RATE,
    KALMAN_REDUNDANCY,
    KALMAN_WEIGHT,
    kalman_factor_variance,
)
from trilith.ps.kernels.lanes import LANES, USUAL_DIM, broadcast, store_lanes
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.lookup import prefetch_tail
from trilith.ps.kernels.losses import (
    WEIGHTED_LOGISTIC,
    base_logit,
    logit_to_prediction,
    loss_derivatives,
    record_label,
)
from trilith.ps.kernels.optimize import HYPER_WIDTH, apply_gradient
from trilith.ps.kernels.policy import SlotPolicies, policy_index
from trilith.ps.kernels.rows import copy_floats, mark_seen, seen_time_s

_ONE = np.float32(1.0)
_ZERO = np.float32(0.0)
_HALF = np.float32(0.5)
# Prevents 0 / 0 when both numbers vanish.
_TINY = np.float32(1e-20)
# The square of the logistic loss's maximum curvature.
_SQUARE_OF_A_QUARTER = np.float32(1 / 16)
# Per-fid columns of an example, stored consecutively in scratch memory. The trace is a decaying sum of
# a weight's steps, the gain is its field's step-size multiplier, and the prior is its initial variance.
COLUMNS = 6
_WEIGHT, _VARIANCE, _TRACE, _VALUE, _GAIN, _PRIOR = range(COLUMNS)
# The offset of the trace in a row's optimizer state, which starts with the variance.
_TRACE_IN_STATE = 1
# The largest relative change of a gain per step, and the bounds of a gain.
_LARGEST_MOVE = np.float32(0.1)
_LEAST_GAIN, _LARGEST_GAIN = np.float32(0.05), np.float32(7.5)
# The decay rate of the mean square that normalizes gain updates, after the first 1,000 examples.
_GAIN_MEMORY = np.float32(1e-3)


@inlined
def _number_fields(starts: I64, field_of: I64) -> None:
    """Write the field of each ID of an example, given the start of each field and the end of the last.

    A loop over each field's IDs would be slower, because the CPU cannot predict the lengths of lists.
    """
    begin = load(starts, 0)
    length = load(starts, starts.shape[0] - 1) - begin
    for i in range(length):
        store(field_of, i, np.int64(0))

    # Mark the first ID of each field. A running maximum then fills in the other IDs. For example, the starts
    # [0, 2, 2, 5] give the marks [0, 0, 2, 0, 0], as field 2 overwrites the empty field 1, and then [0, 0, 2, 2, 2].
    for f in range(starts.shape[0] - 1):
        if load(starts, f) - begin < length:
            store(field_of, load(starts, f) - begin, np.int64(f))
    field = np.int64(0)
    for i in range(length):
        field = max(field, load(field_of, i))
        store(field_of, i, field)


@inlined
def _read_rows(
    t: TableArrays, layout: RowLayout, rows: I64, field_of: I64, gains: F32, columns: F32
) -> None:
    """Copy one example's weights, filter state and gains to the scratch array `columns`."""
    height = columns.shape[0] // COLUMNS

    # Zero the padding of the weights, variances and traces, because _step_weights() processes whole SIMD vectors.
    for column in range(_TRACE + 1):
        store_lanes(columns, column * height + rows.shape[0] // LANES * LANES, broadcast(_ZERO))

    for i in range(rows.shape[0]):
        row = load(rows, i)
        weight = variance = trace = _ZERO
        if row >= 0:
            at = row * layout.stride
            weight = load(t.words, at + layout.weights_at)
            variance = load(t.words, at + layout.state_at)
            trace = load(t.words, at + layout.state_at + _TRACE_IN_STATE)
        store(columns, _WEIGHT * height + i, weight)
        store(columns, _VARIANCE * height + i, variance)
        store(columns, _TRACE * height + i, trace)
        store(columns, _GAIN * height + i, load(gains, 2 * load(field_of, i)) + _ONE)


@inlined
def _read_priors(policies: SlotPolicies, fids: U64, columns: F32) -> None:
    """Copy the initial variances of one example's IDs to `columns`. Frozen IDs have no variance."""
    height = columns.shape[0] // COLUMNS
    for i in range(fids.shape[0]):
        hyper_at = policy_index(policies, load(fids, i)) * HYPER_WIDTH
        store(columns, _PRIOR * height + i, load(policies.hyper, hyper_at + KALMAN_WEIGHT))
        if hyper_at == policies.frozen * HYPER_WIDTH:
            for column in (_PRIOR, _VARIANCE, _TRACE):
                store(columns, column * height + i, _ZERO)


@inlined
def _step_gains(
    gains: F32, slopes: F32, error: np.float32, memory: np.float32, rate: np.float32
) -> None:
    """Raise or lower each field's step-size multiplier, depending on whether recent gradients agree.

    slopes: Each field's sum of value * trace. Times `error`, it is positive if recent steps raised this loss.
    memory: The weight of this example in the running mean square. rate: The rate at which gains adapt.
    """
    for f in range(slopes.shape[0]):
        slope = load(slopes, f) * error
        mean_square = load(gains, 2 * f + 1)
        mean_square += memory * (slope * slope - mean_square)

        move = rate * slope / np.float32(math.sqrt(mean_square + _TINY))
        move = min(max(move, -_LARGEST_MOVE), _LARGEST_MOVE)
        gain = (load(gains, 2 * f) + _ONE) * (_ONE - move)
        store(gains, 2 * f, min(max(gain, _LEAST_GAIN), _LARGEST_GAIN) - _ONE)
        store(gains, 2 * f + 1, mean_square)


@inlined
def _step_weights(
    hyper: F32, columns: F32, n: Int, damped: np.float32, flat: np.float32, fading: np.float32
) -> None:
    """Apply the Kalman update to the weights and variances of n features in the scratch array `columns`.

    damped, flat: The damped gradient and curvature. fading: The curvature that scales forgetting.
    """
    height = columns.shape[0] // COLUMNS
    redundancy = load(hyper, KALMAN_REDUNDANCY)
    forgetting = load(hyper, KALMAN_FORGETTING)
    for i in range((n + LANES - 1) // LANES * LANES):
        value = load(columns, _VALUE * height + i)
        prior = load(columns, _PRIOR * height + i)
        variance = load(columns, _VARIANCE * height + i)

        scaled_variance = load(columns, _GAIN * height + i) * variance
        information = value * value * flat * scaled_variance
        move = scaled_variance * value * damped
        weight = load(columns, _WEIGHT * height + i) - move
        decayed_trace = load(columns, _TRACE * height + i) * max(_ONE - information, _ZERO)

        # The example lowers the variance, and forgetting raises it, up to the prior.
        process_noise = forgetting * prior * prior * fading * value * value
        posterior = variance / (_ONE + redundancy * information)

        store(columns, _WEIGHT * height + i, weight)
        store(columns, _TRACE * height + i, decayed_trace - move)
        store(columns, _VARIANCE * height + i, min(posterior + process_noise, prior))


@inlined
def _write_rows(
    t: TableArrays,
    layout: RowLayout,
    rows: I64,
    columns: F32,
    now_s: Int,
    epoch: np.uint32,
    are_seen: bool,
) -> None:
    """Copy `columns` back to the rows, except to frozen ones, whose prior is 0. Mark all as seen, unless `are_seen`."""
    height = columns.shape[0] // COLUMNS
    for i in range(rows.shape[0]):
        row = load(rows, i)
        if row >= 0 and not are_seen:
            mark_seen(t, layout, row, now_s, epoch)
        if row >= 0 and load(columns, _PRIOR * height + i) > _ZERO:
            at = row * layout.stride
            store(t.words, at + layout.weights_at, load(columns, _WEIGHT * height + i))
            store(t.words, at + layout.state_at, load(columns, _VARIANCE * height + i))
            trace = load(columns, _TRACE * height + i)
            store(t.words, at + layout.state_at + _TRACE_IN_STATE, trace)


@kernel
def learn_examples(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    fids: U64,
    offsets: I64,
    is_new: U8,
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
    creates_rows: bool,
    removed: U64,
    recent: U64,
    mixed: U64,
    found: I64,
    rows: I64,
    field_of: I64,
    columns: F32,
    pooled: F32,
    by_field: F32,
    probabilities: F32,
) -> None:
    """Predict and then train on each example in turn. `probabilities` gets the predictions before training.

    The batch has n examples, with m feature IDs in all and k dense inputs each. `probabilities` has one entry per step.

    steps: An entry i predicts and trains on example i, and ~i only predicts it. If empty, step i is example i.
    ends: Keeps a chunk of examples from ending inside a slate (ps.table.slate_steps). It is empty if `steps` is.
    is_new: The examples that count for admission and expiry (ps.kernels.example_rows).
    loss: A constant from ps.kernels.losses. Those from WEIGHTED_LOGISTIC on take numeric labels.
    fids: uint64[m]. Example i starts at offsets[i], and its field f at field_offsets[i * fields + f].
    field_offsets: int64[n * fields + 1], or empty if every field has exactly one feature ID.
    values: float32[m], or empty if all are 1. inputs: float32[n * k], the dense inputs.
    importance, logits: float32[n] or empty, the example weights and the logit offsets.
    dense_words: The bias, k weights, then their optimizer state. dense_grads: float32[1 + k], scratch.
    base_rate: The count and mean of the labels so far, or empty. horizon: The limit of that count.
    gains: float32[2 * fields], each step-size multiplier minus 1 and the mean square that scales its updates.
    creates_rows: Whether new IDs get rows. A call that only predicts must not create any.
    Scratch: recent, mixed and rows (ps.kernels.example_rows); field_of, int64[longest example]; columns,
        float32[COLUMNS * (longest + LANES)]; pooled, float32[(2 + fields) * dim]; by_field, float32[2 * fields].
    `removed` needs space for m more IDs. An ID repeated within a field is read twice but updated once.

    An empty `recent` means that the caller has looked up the rows: `rows` then has the row of each of `fids`, and the
    kernel uses only the `words` of `t`. It then neither creates rows nor marks them as seen.
    """
    n = labels.shape[0]
    k = dense_grads.shape[0] - 1
    dim = layout.width - 1
    height = columns.shape[0] // COLUMNS
    gain_rate = load(policies.hyper, KALMAN_GAIN_RATE)
    factor_variance = kalman_factor_variance(policies.hyper, 0, layout.width) if dim else _ZERO
    variance_floor = load(policies.hyper, KALMAN_FLOOR) * factor_variance
    distances = by_field[:fields]
    slopes = by_field[fields:]
    has_numeric_labels = loss >= WEIGHTED_LOGISTIC

    # Without `field_offsets`, ID i of every example belongs to field i.
    for i in range(field_of.shape[0]):
        store(field_of, i, np.int64(i))

    # Most jobs have the same values and initial variances in every example, so fill in those columns once: the values
    # and gains with 1, and the priors with `prior`. `is_uniform` means that all features have this prior, and that none
    # is frozen.
    prior = load(policies.hyper, KALMAN_WEIGHT)
    is_uniform = policies.frozen < 0
    for setting in range(KALMAN_WEIGHT, policies.hyper.shape[0], HYPER_WIDTH):
        is_uniform &= load(policies.hyper, setting) == prior
    for i in range(_VALUE * height, COLUMNS * height):
        store(columns, i, prior if i >= _PRIOR * height else _ONE)

    # `rows` covers the current chunk, which starts at fids[chunk_fids_at] and ends before example `chunk_end`. Given
    # rows are one chunk.
    rows_are_given = recent.shape[0] == 0
    chunk_end: Int = np.int64(n if rows_are_given else 0)
    chunk_fids_at = np.int64(0)
    for step in range(steps.shape[0] or n):
        # A step of ~i only predicts example i.
        example = load(steps, step) if steps.shape[0] else np.int64(step)
        only_predicts = example < 0
        example = ~example if only_predicts else example
        begin, end = load(offsets, example), load(offsets, example + 1)
        length = end - begin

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
                creates_rows,
                removed,
                recent,
                mixed,
                found,
                rows,
            )
        example_rows = rows[begin - chunk_fids_at : end - chunk_fids_at]
        example_fids = fids[begin:end]
        if rows_are_given:  # prefetch about one example ahead
            for i in range(end, min(end + length, fids.shape[0])):
                prefetch_line(t.words, load(rows, i) * layout.stride)
                prefetch_tail(t, layout.stride, layout.state_at + layout.state_width, load(rows, i))

        # Copy the example to the scratch columns.
        if field_offsets.shape[0]:
            _number_fields(field_offsets[example * fields : (example + 1) * fields + 1], field_of)
        _read_rows(t, layout, example_rows, field_of, gains, columns)
        if not is_uniform:
            _read_priors(policies, example_fids, columns)
        if values.shape[0]:
            copy_floats(columns, _VALUE * height, values, begin, length)
        example_values = columns[_VALUE * height :]

        # Compute the prediction and its uncertainty.
        logit = load(dense_words, 0)
        if logits.shape[0]:
            logit += load(logits, example)
        if base_rate.shape[0] and load(base_rate, 0) > _ZERO:
            logit += base_logit(loss, base_rate)
        for j in range(k):
            logit += load(dense_words, 1 + j) * load(inputs, example * k + j)
        uncertainty = _ZERO
        for i in range(length):
            value = load(example_values, i)
            logit += load(columns, _WEIGHT * height + i) * value
            variance = load(columns, _GAIN * height + i) * load(columns, _VARIANCE * height + i)
            uncertainty += variance * value * value

        # Add the pairwise term. Passing USUAL_DIM as a constant lets LLVM unroll the loops.
        vector_args = (
            example_rows,
            field_of,
            example_values,
            columns[_PRIOR * height :],
            pooled,
            distances,
        )
        if dim:
            if dim == USUAL_DIM:
                twice_pairwise, uncertainty = pool_vectors(
                    t, layout, *vector_args, uncertainty, USUAL_DIM
                )
            else:
                twice_pairwise, uncertainty = pool_vectors(
                    t, layout, *vector_args, uncertainty, dim
                )
            logit += _HALF * twice_pairwise
        prediction = logit_to_prediction(loss, logit, base_rate)
        store(probabilities, step, prediction)
        if only_predicts or prediction != prediction:
            # Opposite infinite logits produce NaN, which must not reach any row.
            continue

        # Update the base rate.
        label = load(labels, example)
        count = load(importance, example) if importance.shape[0] else _ONE
        if count == _ZERO:
            continue
        labels_seen = _ONE
        if base_rate.shape[0]:
            labels_seen = load(base_rate, 0) + count
            if has_numeric_labels:
                # Early labels can change the mean by any factor, so train on the residual of the new mean. To do so,
                # replace the old mean's term in the logit with the new mean's.
                logit -= base_logit(loss, base_rate) if load(base_rate, 0) > _ZERO else _ZERO
            record_label(loss, base_rate, label, prediction, count, horizon)
            if has_numeric_labels:
                logit += base_logit(loss, base_rate)

        # Damp the step by the uncertainty, and keep it from overshooting a numeric label.
        error, curvature, distance = loss_derivatives(loss, logit, label, count, base_rate)
        damping = _ONE / (_ONE + curvature * uncertainty)
        damped = error * damping
        flat = curvature * damping
        fading = curvature
        if has_numeric_labels:
            # The step raises the logit by about -damped * uncertainty, and the label lies `distance` above it.
            if -damped * uncertainty > distance:
                damped = -distance / uncertainty
            # Bound forgetting per example, however informative the example is.
            fading = min(curvature, _SQUARE_OF_A_QUARTER * count * count / max(curvature, _TINY))

        # Update the gains, the linear weights and the embeddings.
        if gain_rate > _ZERO:
            for f in range(fields):
                store(slopes, f, _ZERO)
            for i in range(length):
                f = load(field_of, i)
                trace = load(columns, _TRACE * height + i)
                store(slopes, f, load(slopes, f) + load(example_values, i) * trace)
            memory = max(_GAIN_MEMORY, _ONE / (labels_seen + _ONE))
            _step_gains(gains, slopes, error, memory, gain_rate)
        _step_weights(policies.hyper, columns, length, damped, flat, fading)
        seen_s = seen_time_s(now_s, example_occurrences(is_new, example))
        _write_rows(t, layout, example_rows, columns, seen_s, epoch, rows_are_given)
        if dim == USUAL_DIM:
            step_vectors(
                t, layout, *vector_args, damped, flat, variance_floor, factor_variance, USUAL_DIM
            )
        elif dim:
            step_vectors(
                t, layout, *vector_args, damped, flat, variance_floor, factor_variance, dim
            )

        # Update the bias and the weights of the dense inputs, as one row of 1 + k weights whose state follows them.
        store(dense_grads, 0, damped)
        for j in range(k):
            store(dense_grads, 1 + j, damped * load(inputs, example * k + j))
        apply_gradient(dense_kind, dense_words, 0, 1 + k, 1 + k, dense_grads, 0, dense_hyper, 0, 1)
