"""Kernels that rate the rows of a full table, and find those to evict (docs/design/tables.md#eviction).

A row's *value* is its evidence divided by the square root of its age. *Evidence* measures how much the row has learned.
It has two parts, for the linear weight and for the vector, because a model may train only one of them. *Age* is the
number of ticks since the row was last trained. The table's tick count is half its stamp (TableRows.advance_ticks()).
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from trilith.base.arrays import F32, F64, I64, U64, Int
from trilith.base.jit.decorators import inlined, kernel, with_signature
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.index import CLOCK_S, LIVE, NEXT_ROW
from trilith.ps.kernels.initialize import init_weights
from trilith.ps.kernels.intrinsics import load, prefetch_line
from trilith.ps.kernels.kalman import KALMAN_WEIGHT, kalman_factor_variance
from trilith.ps.kernels.layout import RowLayout, TableArrays
from trilith.ps.kernels.optimize import HYPER_WIDTH
from trilith.ps.kernels.policy import SlotPolicies, is_row_expired, policy_index
from trilith.ps.kernels.rows import is_live
from trilith.ps.kernels.sums import sum_of_squares

# The measures of evidence.
SUMS = 0  # two words that grow with training, such as sums of squared gradients
VARIANCES = 1  # the two variances of the Kalman filter, which shrink with training
WEIGHTS = 2  # the squares of the weights, for optimizers whose state does not accumulate
FILLED_WORDS = 3  # the number of words that are not zero, such as the entries of a history
NOTHING = 4  # no evidence, so that only the age counts

# The columns of the result of sample_rows().
LINEAR = 0
VECTOR = 1
UNSEEN_S = 2
SAMPLE_COLUMNS = 3

# The value of `spared_slot` that spares no rows.
NO_SLOT = -1

_SLOT_SHIFT = np.uint64(48)
# The prefetch distance of the sweep.
_ROWS_AHEAD = 32
_SMALLEST_VARIANCE = 1e-12


class Evidence(NamedTuple):
    """How to read a row's evidence.

    measure: SUMS, VARIANCES, WEIGHTS, FILLED_WORDS or NOTHING.
    linear_at, vector_at: For SUMS and VARIANCES, the offsets of the two words in a row.
    initial: For SUMS, the value of those words in a new row.
    """

    measure: Int
    linear_at: Int = 0
    vector_at: Int = 0
    initial: np.float32 = np.float32(0)


class Scale(NamedTuple):
    """The typical values in a table, which make a row's value independent of their units.

    per_linear, per_vector: The factors of the two parts of the evidence.
    unseen_s: The typical event time since a row was last seen, which must be positive.
    """

    per_linear: np.float64
    per_vector: np.float64
    unseen_s: np.float64


@inlined
def _key(t: TableArrays, layout: RowLayout, row: Int) -> np.uint64:
    return np.uint64(load(t.keys, row * (layout.stride // 2)))  # a key is two words wide


@inlined
def _unseen_s(t: TableArrays, layout: RowLayout, row: Int) -> float:
    seen_s = np.int64(load(t.meta, row * layout.stride + layout.last_seen_at))
    return float(max(t.counters[CLOCK_S] - seen_s, 0))


@inlined
def _gained_precision(initial: np.float32, variance: np.float32) -> float:
    """Return the growth of the inverse variance, relative to its initial value."""
    return max(float(initial) / max(float(variance), _SMALLEST_VARIANCE) - 1.0, 0.0)


@inlined
def _read_evidence(
    t: TableArrays, layout: RowLayout, policies: SlotPolicies, evidence: Evidence, row: Int
) -> tuple[float, float]:
    """Return the evidence of a row's linear weight and of its vector."""
    at = row * layout.stride
    weights_at = at + layout.weights_at

    if evidence.measure == SUMS:
        linear = float(load(t.words, at + evidence.linear_at) - evidence.initial)
        vector = float(load(t.words, at + evidence.vector_at) - evidence.initial)
        return max(linear, 0.0), max(vector, 0.0)

    if evidence.measure == VARIANCES:
        h_at = policy_index(policies, _key(t, layout, row)) * HYPER_WIDTH
        initial = load(policies.hyper, h_at + KALMAN_WEIGHT)
        linear = _gained_precision(initial, load(t.words, at + evidence.linear_at))
        if layout.width == 1:
            return linear, linear
        initial = kalman_factor_variance(policies.hyper, h_at, layout.width)
        return linear, _gained_precision(initial, load(t.words, at + evidence.vector_at))

    if evidence.measure == WEIGHTS:
        linear = float(sum_of_squares(t.words, weights_at, 1))
        return linear, float(sum_of_squares(t.words, weights_at, layout.width))

    if evidence.measure == FILLED_WORDS:
        filled = 0
        for word in range(layout.width):
            filled += load(t.meta, weights_at + word) != 0
        return float(filled), float(filled)

    return 0.0, 0.0


@inlined
def _age(t: TableArrays, layout: RowLayout, scale: Scale, stamp: np.uint32, row: Int) -> float:
    """Return the ticks since a row was last trained, if the table's current stamp is `stamp`."""
    row_stamp = np.int64(load(t.meta, row * layout.stride + layout.epoch_at))
    ticks = float(np.int64(stamp) // 2 - row_stamp // 2)
    if row_stamp > 0:
        return ticks

    # Checkpoints store no stamps. When the row was loaded, its age was at least the number of rows seen after it.
    # Their share is estimated as a half for a typical row, and approaches 1 for the oldest.
    unseen_s = _unseen_s(t, layout, row) + 1.0
    share_seen_later = unseen_s / (unseen_s + scale.unseen_s)
    return ticks + share_seen_later * float(t.counters[LIVE])


@inlined
def _value(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    evidence: Evidence,
    scale: Scale,
    stamp: np.uint32,
    row: Int,
) -> float:
    """Return the value of a live row, which is 0 if the row has expired."""
    if is_row_expired(t, layout, policies, row, _key(t, layout, row), t.counters[CLOCK_S]):
        return 0.0
    linear, vector = _read_evidence(t, layout, policies, evidence, row)
    # The constant gives a row without evidence a value, and so the time to collect some.
    learned = 1.0 + linear * scale.per_linear + vector * scale.per_vector
    return float(learned / math.sqrt(1.0 + _age(t, layout, scale, stamp, row)))


@inlined
def _starts_with_initial_weights(
    t: TableArrays, layout: RowLayout, policies: SlotPolicies, row: Int, width: Int, initial: F32
) -> bool:
    """Return whether a row's first `width` weights have their initial values. `initial` is scratch space."""
    init_weights(
        policies.init_kind,
        initial,
        0,
        width,
        policies.leading_zeros,
        policies.init_scale,
        policies.seed,
        _key(t, layout, row),
    )
    at = row * layout.stride + layout.weights_at
    differences = 0
    for column in range(width):
        differences += load(t.words, at + column) != load(initial, column)
    return differences == 0


@inlined
def _is_irreplaceable(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    spared_slot: Int,
    row: Int,
    initial: F32,
) -> bool:
    """Return whether a row is in `spared_slot`, or is frozen with other weights than a new row would get."""
    fid = _key(t, layout, row)
    if np.int64(fid >> _SLOT_SHIFT) == spared_slot:
        return True
    if policy_index(policies, fid) != policies.frozen:
        return False
    # The first weight of the vector decides for nearly all imported rows, and costs less than all weights.
    first_columns = min(policies.leading_zeros + 1, layout.width)
    if not _starts_with_initial_weights(t, layout, policies, row, first_columns, initial):
        return True
    return not _starts_with_initial_weights(t, layout, policies, row, layout.width, initial)


@with_signature(matrices="columns")
@kernel
def sample_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    evidence: Evidence,
    spared_slot: Int,
    seed: np.uint64,
    initial: F32,
    rows: I64,
    columns: F64,
) -> tuple[Int, Int]:
    """Draw len(rows) positions, or take all of a smaller table. Return the numbers of evictable and of live rows in them.

    spared_slot: The slot whose rows are not evictable, or NO_SLOT.
    initial: float32[width], scratch space.
    rows, columns: Receive the numbers of the evictable rows, and their properties, float64[SAMPLE_COLUMNS, len(rows)].
    """
    used_rows = t.counters[NEXT_ROW]
    draws = min(rows.shape[0], used_rows)
    for draw in range(draws):
        drawn_row = np.int64(mix64(mix64(seed) + np.uint64(draw)) % np.uint64(used_rows))
        rows[draw] = draw if draws == used_rows else drawn_row
        prefetch_line(t.meta, rows[draw] * layout.stride + layout.epoch_at)

    live = 0
    evictable = 0
    for draw in range(draws):
        row = rows[draw]
        if not is_live(t, layout, row):
            continue
        live += 1
        if _is_irreplaceable(t, layout, policies, spared_slot, row, initial):
            continue

        linear, vector = _read_evidence(t, layout, policies, evidence, row)
        rows[evictable] = row
        columns[LINEAR, evictable] = linear
        columns[VECTOR, evictable] = vector
        columns[UNSEEN_S, evictable] = _unseen_s(t, layout, row)
        evictable += 1
    return evictable, live


@kernel
def rate_rows(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    evidence: Evidence,
    scale: Scale,
    stamp: np.uint32,
    rows: I64,
    values: F64,
) -> None:
    """Write the values of these live rows to `values`."""
    for i in range(rows.shape[0]):
        values[i] = _value(t, layout, policies, evidence, scale, stamp, rows[i])


@kernel
def find_rows_to_evict(
    t: TableArrays,
    layout: RowLayout,
    policies: SlotPolicies,
    evidence: Evidence,
    scale: Scale,
    stamp: np.uint32,
    spared_slot: Int,
    threshold: np.float64,
    first_row: Int,
    initial: F32,
    fids: U64,
) -> tuple[Int, Int, Int]:
    """Sweep once around the table from `first_row`, until `fids` is full of IDs whose value is at most `threshold`.

    Returns the number of IDs found, how many of them have expired, and the row at which the next sweep starts.
    """
    used_rows = t.counters[NEXT_ROW]
    row = first_row
    found = 0
    expired = 0
    for _ in range(used_rows):
        if found == fids.shape[0]:
            break
        if row >= used_rows:
            row = 0
        ahead_at = (row + _ROWS_AHEAD) * layout.stride
        prefetch_line(t.meta, ahead_at + layout.epoch_at)
        prefetch_line(t.meta, ahead_at + evidence.linear_at)

        if is_live(t, layout, row):
            value = _value(t, layout, policies, evidence, scale, stamp, row)
            is_low = value <= threshold
            if is_low and not _is_irreplaceable(t, layout, policies, spared_slot, row, initial):
                fids[found] = _key(t, layout, row)
                found += 1
                expired += value == 0
        row += 1
    return found, expired, row
