"""Kernels on normally distributed logits: their standard deviations, and the chance that each is the best."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, F64, I64, Int
from trilith.base.jit.decorators import brief_kernel, inlined
from trilith.ps.kernels.intrinsics import load, store

# Integration steps over the range of winning scores. Propensities are accurate to about 0.001.
STEPS = 128
# The normal CDF within 8 standard deviations. Interpolation is accurate to 2e-6, and much faster than erfc.
_PER_DEVIATION, _MIDDLE = 128, 1_024
CDF = np.array(
    [math.erfc((_MIDDLE - at) / _PER_DEVIATION / math.sqrt(2)) / 2 for at in range(2 * _MIDDLE + 2)]
)


@inlined
def _interpolated(cdf: F64, at: float) -> float:
    at = min(at, 2.0 * _MIDDLE) if at > 0 else 0.0
    below = load(cdf, int(at))
    return float(below + (at - int(at)) * (load(cdf, int(at) + 1) - below))


@brief_kernel
def win_chances(
    means: F64, deviations: F64, low: float, high: float, cdf: F64, others: F64, out: F64
) -> None:
    """Set out[i] to the chance that a sample of distribution i exceeds those of all later distributions.

    low, high: The range of the winning samples. cdf: CDF. others: Scratch memory, STEPS + 1 ones.
    """
    for i in range(len(means) - 1, -1, -1):
        scale = _PER_DEVIATION / deviations[i]
        first, step = _MIDDLE + (low - means[i]) * scale, (high - low) / STEPS * scale
        if i < len(out):
            # Integrate P(this sample is in the step) * P(all other samples are below it).
            chance, before = 0.0, _interpolated(cdf, first)
            for j in range(1, STEPS + 1):
                below = _interpolated(cdf, first + j * step)
                chance += (below - before) * (others[j - 1] + others[j]) / 2
                before = below
            out[i] = min(chance, 1.0)
        for j in range(STEPS + 1):
            # The floor avoids subnormal numbers, which are slow.
            store(others, j, max(load(others, j) * _interpolated(cdf, first + j * step), 1e-200))


@brief_kernel
def candidate_deviations(
    evidence: F32, prior: float, gains: F64, shared: Int, places: I64, whole: F64, own: F64
) -> None:
    """Fill the zeroed `whole` and `own` as in exploration.uncertainty. See model.candidates for the layout.

    gains: The gain of each field, in the order of `places`.
    """
    n, common, at = len(own), 0.0, 0
    for field in range(len(gains)):
        count, varies = 1 if field < shared else n, False
        for i in range(count):
            varies |= places[at + i] != places[at]
        if varies:
            for i in range(n):
                own[i] += gains[field] / (1 / prior + evidence[places[at + i]])
        else:
            common += gains[field] / (1 / prior + evidence[places[at]])
        at += count
    for i in range(n):
        whole[i], own[i] = math.sqrt(own[i] + common), math.sqrt(own[i])
