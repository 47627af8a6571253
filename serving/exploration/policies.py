"""Policies that choose what is shown: Thompson sampling, upper confidence bounds, epsilon-greedy.

A slate is filled place by place, each with a choice of its own among the candidates that are left. So the probability of
every choice, given those above it, is known exactly, and whoever evaluates another policy later multiplies them.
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

# Of what deviations may be multiplied by.
_MOST = 100.0
# Candidates that nothing tells apart are drawn from in any order.
_LEAST_DEVIATION = 1e-3
# A draw is hardly ever so many deviations from its mean.
_FAR = 5.0
# Parts of the range of scores that may win a place. Propensities are exact to a thousandth or so.
_PARTS = 128


@dataclass(frozen=True, slots=True)
class Thompson:
    """Each place gets the candidate whose score, drawn from what is known of it, is the best (Thompson 1933; Chapelle and
    Li 2011). What all candidates share says nothing about their order, and is not drawn.

    scale: what standard deviations are multiplied by: below 1, less is tried that looks bad (there, section 3).
    """

    scale: float = 1.0
    needs_deviations: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not 0 < self.scale <= _MOST:
            raise ConfigError(
                f"thompson: scale is {self.scale}; set it above 0, to {_MOST:g} at most"
            )


@dataclass(frozen=True, slots=True)
class Ucb:
    """Each place gets the best candidate if all were so many standard deviations better than predicted. Nothing is left to
    chance, so that such a log says nothing of other policies.
    """

    deviations: float = 1.0
    needs_deviations: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not 0 < self.deviations <= _MOST:
            raise ConfigError(
                f"ucb: deviations is {self.deviations}; set it above 0, to {_MOST:g} at most; epsilon_greedy with an epsilon of "
                "0 always shows the best prediction"
            )


@dataclass(frozen=True, slots=True)
class EpsilonGreedy:
    """Each place gets the best candidate, or with probability `epsilon` any."""

    epsilon: float = 0.1
    needs_deviations: ClassVar[bool] = False

    def __post_init__(self) -> None:
        if not 0 <= self.epsilon <= 1:
            raise ConfigError(f"epsilon_greedy: epsilon is {self.epsilon}; set it from 0 to 1")


# needs_deviations: whether it goes by how sure the model is.
Policy = Thompson | Ucb | EpsilonGreedy


@dataclass(frozen=True, slots=True)
class Explore:
    """How to choose what is shown. places: how many candidates, each at most once. Raises ConfigError."""

    policy: Policy
    places: int = 1

    def __post_init__(self) -> None:
        if self.places < 1:
            raise ConfigError(f"places is {self.places}; at least one candidate is shown")


@dataclass(frozen=True, slots=True)
class Slate:
    """What k places show, the first one first.

    candidates: int64[k], their places in the request, each once. scores: float64[k], the probabilities by which they were
    chosen. propensities: float64[k], how probable each choice was, given those above. greedy: bool[k], whether the best
    prediction among those left was chosen; greedy_scores: float64[k], that prediction. They are empty in a client.
    """

    candidates: I64
    scores: F64
    propensities: F64
    greedy: Bool
    greedy_scores: F64


def choose(explore: Explore, logits: F64, deviations: F64, request_id: str) -> Slate:
    """A slate of the candidates with these log-odds, float64[n], and standard deviations of what they do not share.

    The same arguments give the same slate.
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
    """How probable it is that each candidate's draw is the best of those that are left."""

    def __init__(self, means: F64, deviations: F64, places: int) -> None:
        worst, best = means - _FAR * deviations, means + _FAR * deviations
        # Whoever is left for the last place, one of them is above this.
        low, high = np.partition(worst, -places)[-places], float(best.max())
        # Those that never reach it win nothing, and stand in nobody's way.
        able = best >= low
        self._rows = np.cumsum(able) - 1
        self._log_below = np.empty((int(able.sum()), _PARTS + 1))
        edges = np.linspace(low, high, _PARTS + 1)
        log_below(means[able], deviations[able], edges, self._log_below.reshape(-1))
        self._all = self._log_below.sum(axis=0)

    def take(self, candidate: int) -> float:
        """The probability for this candidate, which is not left any more."""
        own = self._log_below[self._rows[candidate]]
        self._all = self._all - own
        others = np.exp(self._all)
        # In each part: that the own draw is there, times that all others are below it.
        return float(np.dot(np.diff(np.exp(own)), others[1:] + others[:-1]) / 2)


def _best(scores: F64, left: Bool) -> int:
    return int(np.argmax(np.where(left, scores, -np.inf)))


def _probability(logits: F64) -> F64:
    found: F64 = 1 / (1 + np.exp(-logits))
    return found
