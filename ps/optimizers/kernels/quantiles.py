"""A fixed-size quantile sketch with exact ties and exponential forgetting (docs/design/models.md#inputs).

A sketch is a sorted list of weighted points. An exact point stands for equal values. If the list is too long,
light neighbors are replaced by their mean, as in a merging t-digest (Dunning and Ertl 2019). A mean is marked by
a negative weight. Single values wait in a sorted buffer, so that many share the cost of one merge.

A sketch is float32[SKETCH_WIDTH]: the numbers of points and of buffered values, the phase of thinning, the
points as (value, weight) pairs, and the buffer. All zeros is the empty sketch.

In the functions below, point i has the value points[2 * i] and the signed weight points[2 * i + 1]. A *rank* is the
total weight of the smaller values, so the quantile at the share p has the rank p * total.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import inlined, kernel, out_of_line, with_signature

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, I64, Int

# The most points, and the most buffered values, in a sketch.
POINTS, BUFFERED = 127, 63
_N_POINTS, _N_BUFFERED, _PHASE, _POINTS_AT = 0, 1, 2, 3
_BUFFER_AT = _POINTS_AT + 2 * POINTS
SKETCH_WIDTH = _BUFFER_AT + BUFFERED
# Stands for NaN in a sample, because a push must be finite. It sorts last.
MISSING = np.float32(1e15)
# Real values are clamped to this magnitude, which keeps them below MISSING.
_LARGEST = np.float32(9e14)
# A mean at the rank share p weighs at most this times sqrt(p (1 - p)) of the total, so tails are precise.
_COARSENESS = 0.05
# The buffer holds less than this share of the count, which is less than the outermost quantile's tail.
_LAG = 1 / 128
# Once a sketch has _MATURE times a sample's weight, it merges only every k-th sorted value, with k times the weight.
# The stride k leaves at least _THINNED values.
_MATURE, _THINNED, _LONGEST_STRIDE = 16, 16, 8
# The phase, a fraction of the stride, selects the first of these values. It advances by the golden ratio, which spreads
# the choices evenly, even for workers that take turns.
_GOLDEN = 0.6180339887498949
# Forgetting removes a point below this share of the total, long before its weight becomes subnormal.
_NEGLIGIBLE = 1e-12
# The points between two neighboring quantiles, in a sketch that starts from quantiles.
_SEEDS = 6
# The examples whose inputs stay in the first-level cache while they are transposed.
BLOCK = 32


@with_signature(matrices="values out")
@kernel
def write_samples(values: F32, rows: I64, columns: I64, out: F32) -> None:
    """Copy some rows and columns of `values` (float32[n, k]) to `out` (float32[1 + columns, rows]), transposed.

    The first row of `out` gets the number of rows that each sampled row stands for. NaN becomes MISSING.
    """
    for i in range(len(rows)):
        out[0, i] = len(values) / len(rows)

    for begin in range(0, len(rows), BLOCK):
        block = rows[begin : begin + BLOCK]
        for c in range(len(columns)):
            sample = out[1 + c, begin:]
            column = np.uint64(columns[c])  # numba does not check an unsigned index for wraparound
            for i in range(len(block)):
                sample[i] = values[np.uint64(block[i]), column]

    # Mark the missing values, and clamp the others. Only NaN differs from itself.
    for c in range(len(columns)):
        sample = out[1 + c]
        for i in range(len(rows)):
            x = sample[i]
            sample[i] = MISSING if x != x else min(max(x, -_LARGEST), _LARGEST)


@inlined
def _append_point(points: F64, n: Int, value: float, weight: float) -> Int:
    """Append a point, or add its weight to an equal last point. Return the number of points."""
    if n and points[2 * n - 2] == value:
        last_weight = points[2 * n - 1]
        total_weight = abs(last_weight) + abs(weight)

        # The result is exact (positive) if either point is.
        points[2 * n - 1] = total_weight if max(last_weight, weight) > 0 else -total_weight
        return n
    points[2 * n], points[2 * n + 1] = value, weight
    return n + 1


@out_of_line
def _merge_points(points: F64, n: Int, values: F32, stride: Int, weight: float, out: F64) -> Int:
    """Merge n points and every stride-th of the sorted `values` into `out`. Return the number of points.

    weight: The weight of one value. Each merged value also carries that of the skipped ones.
    """
    size: Int = 0
    at: Int = 0
    for i in range(n):
        while at < len(values) and values[at] < points[2 * i]:
            size = _append_point(out, size, np.float64(values[at]), stride * weight)
            at += stride
        size = _append_point(out, size, points[2 * i], points[2 * i + 1])
    for i in range(at, len(values), stride):
        size = _append_point(out, size, np.float64(values[i]), stride * weight)
    return size


@inlined
def _points_from_quantiles(quantiles: F32, shares: F64, count: float, points: F64) -> Int:
    """Write points that have the given quantiles and the total weight `count`. Return their number.

    Each tail becomes one exact point. The weight between two quantiles is spread evenly over _SEEDS means, or becomes
    one exact point if the quantiles are equal.
    """
    n = _append_point(points, 0, np.float64(quantiles[0]), shares[0] * count)
    high = np.float64(quantiles[0])
    for j in range(1, len(shares)):
        low, high = high, max(high, np.float64(quantiles[j]))
        weight = (shares[j] - shares[j - 1]) * count / _SEEDS
        for i in range(_SEEDS):
            value = low + (high - low) * (i + 0.5) / _SEEDS
            n = _append_point(points, n, value, weight if low == high else -weight)
    return _append_point(points, n, high, (1 - shares[-1]) * count)


@inlined
def _compress_points(points: F64, n: Int, total: float, coarseness: float) -> Int:
    """Replace runs of light points with their means, in place. Return the number of points."""
    size = 0
    begin = 0
    weight_before = 0.0
    while begin < n:
        value = points[2 * begin]
        signed_weight = points[2 * begin + 1]
        weight = abs(signed_weight)
        moment = 0.0
        end = begin + 1

        # Extend the run while its weight is at most coarseness * sqrt(rank * (total - rank)). `moment` is the
        # weighted sum of the distances from the run's first value.
        while end < n:
            next_weight = abs(points[2 * end + 1])
            joint_weight = weight + next_weight
            rank = weight_before + 0.5 * joint_weight
            if joint_weight * joint_weight > coarseness * coarseness * rank * (total - rank):
                break
            weight = joint_weight
            moment = moment + next_weight * (points[2 * end] - value)
            end += 1

        # A run of one point keeps its sign, and a longer run becomes a mean.
        points[2 * size] = value + moment / weight
        points[2 * size + 1] = signed_weight if end == begin + 1 else -weight
        size = size + 1
        begin = end
        weight_before = weight_before + weight
    return size


@inlined
def _read_quantiles(points: F64, n: Int, total: float, shares: F64, out: F32) -> None:
    """Write the quantile at each of `shares` to `out`.

    An exact point covers its whole range of ranks, and a mean covers only the middle of its range. For example, after
    a weight of 10, a point of weight 4 covers the ranks 10 to 14 if it is exact, and only 12 if it is a mean.
    """
    j = 0
    weight_before = 0.0
    previous_rank = 0.0
    previous_value = points[0]
    for i in range(n):
        value = points[2 * i]
        signed_weight = points[2 * i + 1]
        # The point covers the ranks from first_rank to end_rank. Only a mean moves the first, and only an exact point
        # has a later end.
        first_rank = weight_before - 0.5 * min(signed_weight, 0.0)
        end_rank = first_rank + max(signed_weight, 0.0)

        # A quantile in the gap before this point is interpolated from the previous point.
        while j < len(shares) and shares[j] * total <= end_rank:
            rank_gap = first_rank - shares[j] * total
            out[j] = (
                value - (value - previous_value) * rank_gap / (first_rank - previous_rank)
                if rank_gap > 0
                else value
            )
            j += 1
        weight_before = weight_before + abs(signed_weight)
        previous_rank = end_rank
        previous_value = value

    # The quantiles beyond the last point get its value.
    for rest in range(j, len(shares)):
        out[rest] = previous_value


@inlined
def _buffer_values(sketch: F32, values: F32) -> None:
    """Insert values into the sketch's sorted buffer, which must have space for them."""
    n = np.int64(sketch[_N_BUFFERED])
    for i in range(len(values)):
        at = _BUFFER_AT + n + i
        while at > _BUFFER_AT and sketch[at - 1] > values[i]:
            sketch[at] = sketch[at - 1]
            at -= 1
        sketch[at] = values[i]
    sketch[_N_BUFFERED] = n + len(values)


@inlined
def _store_points(points: F64, n: Int, total: float, scale: float, sketch: F32) -> None:
    """Store the points that are not negligible, with their weights times `scale`, and empty the buffer."""
    size = 0
    for i in range(n):
        if abs(points[2 * i + 1]) > _NEGLIGIBLE * total:
            sketch[_POINTS_AT + 2 * size] = points[2 * i]
            sketch[_POINTS_AT + 2 * size + 1] = points[2 * i + 1] * scale
            size += 1
    sketch[_N_POINTS], sketch[_N_BUFFERED] = size, 0


@with_signature(matrices="samples quantiles sketches scratch")
@kernel
def merge_samples(
    samples: F32, quantiles: F32, sketches: F32, shares: F64, horizon: float, scratch: F64
) -> None:
    """Merge a sample of each of c columns into its sketch, and update its quantiles.

    samples: float32[1 + c, m], from write_samples(), with each row sorted.
    quantiles: float32[1 + c, 1 + q], a count and the quantile at each of `shares` (float64[q], q <= 20).
    sketches: float32[1 + c, SKETCH_WIDTH]. An empty sketch with a count starts from its quantiles.
    horizon: The largest count. Beyond it, all weights shrink in proportion.
    scratch: float64[2, 2 * (POINTS + BUFFERED + m)], two lists of points. Each merge reads one and writes the other.

    The first row of `samples`, `quantiles` and `sketches` belongs to no column. That of `samples` holds the weight of
    each sampled value.
    """
    weight = np.float64(samples[0, 0])
    points = scratch[0]
    other = scratch[1]
    for c in range(1, len(samples)):
        # Drop the missing values, which sort last.
        m = samples.shape[1]
        while m and samples[c, m - 1] >= MISSING:
            m -= 1
        if not m:
            continue

        values = samples[c, :m]
        sketch = sketches[c]
        count = np.float64(quantiles[c, 0])
        n: Int = np.int64(sketch[_N_POINTS])
        buffered = np.int64(sketch[_N_BUFFERED])

        # A few values of weight 1 only go to the buffer.
        if weight == 1 and buffered + m <= min(BUFFERED, _LAG * count):
            _buffer_values(sketch, values)
            continue

        # Load the points, and merge the buffer into them.
        for i in range(2 * n):
            points[i] = sketch[_POINTS_AT + i]
        if not n and count > 0:
            n = _points_from_quantiles(quantiles[c, 1:], shares, count, points)
        source = points
        result = other
        if buffered:
            buffer = sketch[_BUFFER_AT : _BUFFER_AT + buffered]
            n = _merge_points(points, n, buffer, np.int64(1), 1.0, other)  # stride and weight are 1
            source = other
            result = points

        # Merge the sample, thinned if the sketch is mature.
        stride = np.int64(1)
        phase = np.float64(sketch[_PHASE]) % 1.0
        if m >= 2 * _THINNED and count >= _MATURE * weight * m:
            stride = np.int64(min(m // _THINNED, _LONGEST_STRIDE))
            sketch[_PHASE] = phase + _GOLDEN
        first_kept = np.int64(phase * stride)
        n = _merge_points(source, n, values[first_kept:], stride, weight, result)

        # Compress ever more coarsely until the points fit.
        total = 0.0
        for i in range(n):
            total += abs(result[2 * i + 1])
        coarseness = _COARSENESS
        while n > POINTS:
            n = _compress_points(result, n, total, coarseness)
            coarseness *= 1.25

        _read_quantiles(result, n, total, shares, quantiles[c, 1:])
        quantiles[c, 0] = min(total, horizon)
        _store_points(result, n, total, min(horizon / total, 1.0), sketch)
