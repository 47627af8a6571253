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
_PER_DEVIATION, _MIDDLE = 128, 1_024
CDF = np.array(
    [math.erfc((_MIDDLE - at) / _PER_DEVIATION / math.sqrt(2)) / 2 for at in range(2 * _MIDDLE + 2)]
)


@inlined
def _interpolate_cdf(cdf: F64, at: float) -> float:
    at = min(at, 2.0 * _MIDDLE) if at > 0 else 0.0
    below = load(cdf, int(at))
    return float(below + (at - int(at)) * (load(cdf, int(at) + 1) - below))


@gil_kernel
def take_best_samples(left: F64, deviations: F64, noise: F64, chosen: I64, samples: F64) -> None:
    """Give each of k positions the best of n samples, and set its mean in `left` to -inf. noise: float64[k * n]."""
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

    cdf: CDF. others: Scratch memory, float64[STEPS + 1]. out[k + i] must be negative if i was chosen.
    """
    k, high = len(chosen), -math.inf
    for i in range(len(means)):
        high, worst = max(high, means[i] + _FAR * deviations[i]), means[i] - _FAR * deviations[i]
        for place in range(min(i + 1, k)):  # an insertion sort of the k highest
            if place == i or worst > out[place]:
                out[place], worst = worst, out[place]
    # Even at the last position, some remaining candidate is above this score.
    low = out[k - 1]
    for j in range(STEPS + 1):
        others[j] = 1.0
    # Multiply the CDFs of the candidates that were not chosen, and then of the slate from its end.
    for at in range(len(out) - 1, -1, -1):
        if at >= k and out[at] < 0:
            continue
        i = chosen[at] if at < k else at - k
        scale = _PER_DEVIATION / deviations[i]
        first, step = _MIDDLE + (low - means[i]) * scale, (high - low) / STEPS * scale
        if at < k:
            # Integrate P(this sample is in the step) * P(all other samples are below it).
            chance, before = 0.0, _interpolate_cdf(cdf, first)
            for j in range(1, STEPS + 1):
                below = _interpolate_cdf(cdf, first + j * step)
                chance += (below - before) * (others[j - 1] + others[j]) / 2
                before = below
            out[at] = min(chance, 1.0)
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
    """Fill the zeroed `whole` and `own` as in exploration.uncertainty. See model.features.candidates for the layout.

    gains: The gain of each field, minus 1. poolings: The pooling code of each field.
    factors: Empty unless a list is weighted.
    """
    n, common, at = len(own), 0.0, 0
    for field in range(len(order)):
        gain = 1.0 + gains[order[field]]
        count, varies = 1 if field < shared else n, False
        length = offsets[at + 1] - offsets[at]
        for i in range(at, at + count):
            varies |= offsets[i + 1] - offsets[i] != length
        for k in range(offsets[at + 1], offsets[at + count]):
            varies |= places[k] != places[k - length]
            varies |= len(factors) > 0 and factors[k] != factors[k - length]
        for i in range(n if varies else 1):
            begin, end, variance = offsets[at + i], offsets[at + i + 1], 0.0
            for k in range(begin, end):
                factor = np.float64(factors[k] if len(factors) else 1)
                variance += gain * factor * factor / (1 / prior + evidence[places[k]])
            variance *= float(pooling_weight(poolings[order[field]], end - begin)) ** 2
            if varies:
                own[i] += variance
            else:
                common += variance
        at += count
    for i in range(n):
        whole[i], own[i] = math.sqrt(own[i] + common), math.sqrt(own[i])
