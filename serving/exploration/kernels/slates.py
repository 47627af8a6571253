"""Kernels that fill a slate, one position at a time."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F64, I64, Bool, Int
from trilith.base.jit.decorators import BRIEF, gil_kernel
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.intrinsics import release_gil_if, restore_gil

# Candidates without uncertainty are ranked by their logits, and ties are broken at random.
_LEAST_TEMPERATURE = 1e-6
# The increment of SplitMix64 (Steele et al. 2014).
_GAMMA = np.uint64(0x9E3779B97F4A7C15)
# The value in `chances` of a candidate that an earlier position has taken.
_TAKEN = -1.0
# A weight below e to this power is lost in rounding beside the uniform share, so it is not computed.
_NEGLIGIBLE = -60.0


@gil_kernel
def fill_slate(
    logits: F64, deviations: F64, rule: F64, seed: Int, chosen: I64, greedy: Bool, out: F64
) -> None:
    """Draw k of n candidates by the formula of policies.Optimistic, and compute their propensities.

    rule: The deviations to add, the temperature (0 picks the first highest bound), the greedy share and the
        uniform share.
    seed: If negative, `chosen` (int64[k]) is given instead of drawn.
    greedy: bool[k], as in Slate.
    out: 3k + n zeros. It receives the chosen bounds, the best remaining logits and the propensities. The last
        n values end up negative for the chosen candidates only.

    A candidate's bound is logit + optimism * deviation. Each position is drawn from a mixture of a softmax of the
    remaining bounds, a greedy choice of the highest logit, and a uniform choice.
    """
    n = len(logits)
    k = len(chosen)
    optimism = rule[0]
    temperature = rule[1]
    greedy_share = rule[2]
    uniform_share = rule[3]
    # At each position, this holds the remaining candidates' softmax weights, and then their probabilities.
    chances = out[3 * k :]
    thread = release_gil_if(k * n > BRIEF)

    for place in range(k):
        # Among the remaining candidates, `best` has the highest logit, and `top` the highest bound.
        best = -1
        top = -1
        top_bound = 0.0
        for i in range(n):
            if chances[i] != _TAKEN:
                if best < 0 or logits[i] > logits[best]:
                    best = i
                if top < 0 or logits[i] + optimism * deviations[i] > top_bound:
                    top = i
                    top_bound = logits[i] + optimism * deviations[i]

        # Compute the softmax's weights, and count the candidates that tie for the greedy choice.
        softness = max(temperature * deviations[top], _LEAST_TEMPERATURE)
        total = 0.0
        ties = 0
        for i in range(n):
            if chances[i] != _TAKEN:
                gap = logits[i] + optimism * deviations[i] - top_bound
                # At temperature 0, `top` gets the weight 1 and all others 0.
                is_near = temperature > 0 and gap > _NEGLIGIBLE * softness
                chances[i] = math.exp(gap / softness) if is_near else 1.0 * (i == top)
                total += chances[i]
                ties += int(logits[i] == logits[best])

        # Mix the three distributions, and pick the candidate whose cumulative chance passes a uniform draw.
        draw = mix64(np.uint64(seed) + np.uint64(place + 1) * _GAMMA) / 2.0**64
        factor = (1 - greedy_share - uniform_share) / total
        floor = uniform_share / (n - place)
        # The last candidate with a chance before `draw` turns negative is picked, even if rounding leaves a remainder.
        pick = top
        for i in range(n):
            if chances[i] != _TAKEN:
                chances[i] = chances[i] * factor + floor
                if logits[i] == logits[best]:
                    chances[i] += greedy_share / ties
                if draw >= 0 and chances[i] > 0:
                    pick = i
                draw -= chances[i]
        if seed < 0:
            pick = chosen[place]

        chosen[place] = pick
        greedy[place] = pick == best
        out[place] = logits[pick] + optimism * deviations[pick]
        out[k + place] = logits[best]
        out[2 * k + place] = min(chances[pick], 1.0)
        chances[pick] = _TAKEN
    restore_gil(thread)


@gil_kernel
def to_probabilities(logits: F64) -> None:
    """Apply the sigmoid in place."""
    for i in range(len(logits)):
        logits[i] = 1 / (1 + math.exp(-logits[i]))
