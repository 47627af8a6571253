"""Exploration policies that choose a slate: Thompson sampling, upper confidence bounds and epsilon-greedy.

A slate is filled one position at a time from the remaining candidates. Each choice therefore has a known
conditional propensity, and off-policy evaluation can multiply them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import xxhash

from trilith.serving.errors import ConfigError
from trilith.serving.kernels.normal import log_below

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64, Bool

# The largest allowed multiplier of standard deviations.
_MOST = 100.0
# A floor on deviations, so that indistinguishable candidates are ordered at random.
_LEAST_DEVIATION = 1e-3
# A sample is almost never this many standard deviations from its mean.
_FAR = 5.0
# Integration steps over the range of winning scores. Propensities are accurate to about 0.001.
_PARTS = 128


@dataclass(frozen=True, slots=True)
class Thompson:
    """Thompson sampling: each position gets the candidate with the best score sampled from its posterior.

    Uncertainty shared by all candidates does not affect their order and is not sampled. `scale` multiplies
    the standard deviations, so values below 1 explore less (Thompson 1933; Chapelle and Li 2011, section 3).
    """

    scale: float = 1.0
    needs_deviations: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not 0 < self.scale <= _MOST:
            raise ConfigError(f"thompson: scale is {self.scale}; it must be in (0, {_MOST:g}]")


@dataclass(frozen=True, slots=True)
class Ucb:
    """Upper confidence bound: ranks candidates by their prediction plus `deviations` standard deviations. It
    is deterministic, so its logs cannot be used for off-policy evaluation.
    """

    deviations: float = 1.0
    needs_deviations: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not 0 < self.deviations <= _MOST:
            raise ConfigError(
                f"ucb: deviations is {self.deviations}; it must be in (0, {_MOST:g}]. To always show "
                "the best prediction, use epsilon_greedy with epsilon 0"
            )


@dataclass(frozen=True, slots=True)
class EpsilonGreedy:
    """Epsilon-greedy: each position gets a random candidate with probability `epsilon`, else the best."""

    epsilon: float = 0.1
    needs_deviations: ClassVar[bool] = False

    def __post_init__(self) -> None:
        if not 0 <= self.epsilon <= 1:
            raise ConfigError(f"epsilon_greedy: epsilon is {self.epsilon}; it must be in [0, 1]")


# A policy's needs_deviations is True if it uses the model's uncertainty.
Policy = Thompson | Ucb | EpsilonGreedy


@dataclass(frozen=True, slots=True)
class Explore:
    """An exploration policy and the number of distinct candidates to show. Raises ConfigError if invalid."""

    policy: Policy
    places: int = 1

    def __post_init__(self) -> None:
        if self.places < 1:
            raise ConfigError(f"places is {self.places}; it must be at least 1")


@dataclass(frozen=True, slots=True)
class Slate:
    """The k candidates chosen to be shown, in display order. All arrays have length k.

    `candidates` holds their distinct indices in the request, and `scores` the scores that ranked them.
    `propensities` holds each choice's probability, given the earlier choices. `greedy_scores` holds the best
    prediction still available at each position, and `greedy` whether it was chosen. Clients get neither.
    """

    candidates: I64
    scores: F64
    propensities: F64
    greedy: Bool
    greedy_scores: F64


def choose(explore: Explore, logits: F64, deviations: F64, request_id: str) -> Slate:
    """Choose the candidates to show, given their log odds and standard deviations (float64[n] each).

    `request_id` seeds the random draws, so the same arguments always give the same slate.
    """
    n = len(logits)
    places = min(explore.places, n)
    draws = np.random.default_rng(xxhash.xxh3_64_intdigest(request_id.encode()))
    left = np.ones(n, np.bool_)
    chosen, best = np.empty(places, np.int64), np.empty(places, np.int64)
    scores, propensities = np.empty(places), np.ones(places)
    match explore.policy:
        case Thompson(scale):
            deviations = np.maximum(scale * deviations, _LEAST_DEVIATION)
            wins = _Wins(logits, deviations, places)
        case Ucb(raised):
            raised_logits = logits + raised * deviations
    for place in range(places):
        best[place] = greedy = _best(logits, left)
        match explore.policy:
            case Thompson():
                drawn = logits + deviations * draws.standard_normal(n)
                one = _best(drawn, left)
                propensities[place] = wins.take(one)
                scores[place] = drawn[one]
            case Ucb():
                one = _best(raised_logits, left)
                scores[place] = raised_logits[one]
            case EpsilonGreedy(epsilon):
                one = greedy
                if draws.random() < epsilon:
                    one = int(draws.choice(np.flatnonzero(left)))
                propensities[place] = epsilon / (n - place) + (1 - epsilon) * (one == greedy)
                scores[place] = logits[one]
        chosen[place] = one
        left[one] = False
    return Slate(
        chosen, _probability(scores), propensities, chosen == best, _probability(logits[best])
    )


class _Wins:
    """Computes Thompson sampling propensities: the chance that a candidate draws the best remaining score."""

    def __init__(self, means: F64, deviations: F64, places: int) -> None:
        worst, best = means - _FAR * deviations, means + _FAR * deviations
        # Even at the last position, some remaining candidate is above this score.
        low, high = np.partition(worst, -places)[-places], float(best.max())
        # Candidates that never reach it cannot win or affect the others.
        able = best >= low
        self._rows = np.cumsum(able) - 1
        self._log_below = np.empty((int(able.sum()), _PARTS + 1))
        edges = np.linspace(low, high, _PARTS + 1)
        log_below(means[able], deviations[able], edges, self._log_below.reshape(-1))
        self._all = self._log_below.sum(axis=0)

    def take(self, candidate: int) -> float:
        """Return this candidate's win probability, and remove it from the remaining candidates."""
        own = self._log_below[self._rows[candidate]]
        self._all = self._all - own
        others = np.exp(self._all)
        # Integrate P(this sample is in the step) * P(all other samples are below it).
        return float(np.dot(np.diff(np.exp(own)), others[1:] + others[:-1]) / 2)


def _best(scores: F64, left: Bool) -> int:
    return int(np.argmax(np.where(left, scores, -np.inf)))


def _probability(logits: F64) -> F64:
    found: F64 = 1 / (1 + np.exp(-logits))
    return found
