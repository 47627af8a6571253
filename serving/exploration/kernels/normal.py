"""Kernels on normally distributed logits: their standard deviations, and the chance that each is the best."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, F64, I64, Int
from trilith.base.jit.decorators import gil_kernel, inlined
from trilith.model.kernels.pooling import pooling_weight
from trilith.ps.kernels.intrinsics import load, store

# Integration steps over the range of winning scores. Propensities are accurate to about 0.001.
STEPS = 128
# A sample is almost never this many standard deviations from its mean.
_FAR = 5.0
# The normal CDF within 8 standard deviations. Interpolation is accurate to 2e-6, and much faster than erfc.
# CDF[_MIDDLE + z * _PER_DEVIATION] is its value at z. One more entry at the end lets the interpolation read ahead.
_PER_DEVIATION = 128
_MIDDLE = 1_024
CDF = np.array(
    [math.erfc((_MIDDLE - at) / _PER_DEVIATION / math.sqrt(2)) / 2 for at in range(2 * _MIDDLE + 2)]
)


@inlined
def _interpolate_cdf(cdf: F64, at: float) -> float:
    """Return the normal CDF of z, given its fractional index at = _MIDDLE + z * _PER_DEVIATION."""
    at = min(at, 2.0 * _MIDDLE) if at > 0 else 0.0
    below = load(cdf, int(at))
    return float(below + (at - int(at)) * (load(cdf, int(at) + 1) - below))


@gil_kernel
def take_best_samples(left: F64, deviations: F64, noise: F64, chosen: I64, samples: F64) -> None:
    """Give each of k positions the candidate with the best of n samples. `chosen` and `samples` receive the winners.

    left: The n candidates' means. A winner's mean is set to -inf, so that it cannot win again.
    noise: float64[k * n], standard normal draws.
    """
    for place in range(len(chosen)):
        chosen[place], samples[place] = 0, -math.inf
        for i in range(len(left)):
            sample = left[i] + deviations[i] * noise[place * len(left) + i]
            if sample > samples[place]:
                chosen[place], samples[place] = i, sample
        left[chosen[place]] = -math.inf


@gil_kernel
def win_chances(means: F64, deviations: F64, chosen: I64, cdf: F64, others: F64, out: F64) -> None:
    """Set out[:k] to each chosen candidate's chance to draw the best sample of those that remain.

    cdf: The table CDF.
    others: Scratch memory, float64[STEPS + 1].
    out: float64[k + n]. On input, out[k + i] must be negative exactly if candidate i was chosen.

    Candidate i wins with probability integral(pdf_i(s) * product of cdf_j(s) over its rivals j). Its rivals are the
    candidates at later positions and those not chosen. `others` holds their product on a grid of scores s.
    """
    # Find the grid's range [low, high]. For now, out[:k] holds the k highest lower bounds.
    k = len(chosen)
    high = -math.inf
    for i in range(len(means)):
        high = max(high, means[i] + _FAR * deviations[i])
        lower_bound = means[i] - _FAR * deviations[i]
        for place in range(min(i + 1, k)):  # an insertion sort of the k highest
            if place == i or lower_bound > out[place]:
                out[place], lower_bound = lower_bound, out[place]
    # Even at the last position, some remaining candidate is above this score.
    low = out[k - 1]

    for j in range(STEPS + 1):
        others[j] = 1.0
    # Multiply the CDFs of the candidates that were not chosen, and then of the slate from its end. `at` runs backward
    # through `out`: from k on, it stands for the candidate at - k, and below k for a position of the slate.
    for at in range(len(out) - 1, -1, -1):
        if at >= k and out[at] < 0:
            continue
        i = chosen[at] if at < k else at - k

        # Grid point j has the index first + j * step in the table of the CDF.
        scale = _PER_DEVIATION / deviations[i]
        first = _MIDDLE + (low - means[i]) * scale
        step = (high - low) / STEPS * scale
        if at < k:
            # Integrate P(this sample is in the step) * P(all other samples are below it).
            chance = 0.0
            previous_cdf = _interpolate_cdf(cdf, first)
            for j in range(1, STEPS + 1):
                current_cdf = _interpolate_cdf(cdf, first + j * step)
                chance += (current_cdf - previous_cdf) * (others[j - 1] + others[j]) / 2
                previous_cdf = current_cdf
            out[at] = min(chance, 1.0)

        # This candidate is a rival at all earlier positions.
        for j in range(STEPS + 1):
            # The floor avoids subnormal numbers, which are slow.
            store(others, j, max(load(others, j) * _interpolate_cdf(cdf, first + j * step), 1e-200))


@gil_kernel
def candidate_deviations(
    evidence: F32,
    prior: float,
    gains: F32,
    order: I64,
    shared: Int,
    places: I64,
    offsets: I64,
    poolings: I64,
    factors: F32,
    whole: F64,
    own: F64,
) -> None:
    """Fill the zeroed `whole` and `own` with the standard deviations of n candidates (see exploration.uncertainty).

    The fields are visited in `order`. Each of the first `shared` has one *entry*, a list of IDs, for all candidates. Each
    other field has n entries. places[offsets[e]:offsets[e + 1]] are the indices in `evidence` of the IDs of entry e.

    gains: The gain of each field, minus 1.
    poolings: The pooling code of each field.
    factors: The weight of each of `places`, or empty if no list is weighted.

    Each ID adds the variance gain * (factor * pooling weight)^2 / (1 / prior + evidence). `whole` is the root of the
    sum over all fields, and `own` that over the fields that differ between the candidates.
    """
    n = len(own)
    common_variance = 0.0
    entry = 0  # the current field's first entry
    for field in range(len(order)):
        gain = 1.0 + gains[order[field]]

        # A field varies if any candidate's list differs from the previous one in length, IDs or factors.
        entries = 1 if field < shared else n
        varies = False
        length = offsets[entry + 1] - offsets[entry]
        for i in range(entry, entry + entries):
            varies |= offsets[i + 1] - offsets[i] != length
        for k in range(offsets[entry + 1], offsets[entry + entries]):
            varies |= places[k] != places[k - length]
            varies |= len(factors) > 0 and factors[k] != factors[k - length]

        for i in range(n if varies else 1):
            begin = offsets[entry + i]
            end = offsets[entry + i + 1]
            variance = 0.0
            for k in range(begin, end):
                factor = np.float64(factors[k] if len(factors) else 1)
                variance += gain * factor * factor / (1 / prior + evidence[places[k]])
            variance *= float(pooling_weight(poolings[order[field]], end - begin)) ** 2
            if varies:
                own[i] += variance
            else:
                common_variance += variance
        entry += entries

    for i in range(n):
        whole[i] = math.sqrt(own[i] + common_variance)
        own[i] = math.sqrt(own[i])
