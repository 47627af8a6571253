"""Exploration policies that choose a slate, and the propensities of their choices.

A slate is filled one position at a time from the remaining candidates. Each choice therefore has a known
conditional propensity, and off-policy evaluation can multiply them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, NamedTuple

import numpy as np
import xxhash

from trilith.base.jit.decorators import BRIEF
from trilith.serving.errors import BadRequestError, ConfigError
from trilith.serving.exploration.kernels.normal import CDF, STEPS, take_best_samples, win_chances
from trilith.serving.exploration.kernels.slates import fill_slate, to_probabilities
from trilith.serving.exploration.ranking import rank_slate

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64, U64, Bool

# The settings of the default policy; see Optimistic.
DEVIATIONS = 0.85
TEMPERATURE = 0.07
GREEDY_SHARE = 0.05
UNIFORM_SHARE = 0.005
# Seeds for hashing the request ID. Impression sampling uses 0, and the traffic split 1.
_POLICY_SEED = 2
_RANDOM_SHARE_SEED = 3
# The seed that makes fill_slate() evaluate a slate that is already chosen, instead of drawing one.
_ALREADY_CHOSEN = -1
# The largest allowed multiplier of standard deviations.
_MOST = 100.0
# A floor on deviations, so that indistinguishable candidates are ordered at random.
_LEAST_DEVIATION = 1e-3
# A random policy weighs every candidate again for each place. This limit on their product keeps a request at about 0.1 s.
MOST_RANDOM_CHOICES = 10_000_000
# With more places, sorting the candidates once is faster than scanning them for each place.
_MOST_SCANNED_PLACES = 64


@dataclass(frozen=True, slots=True)
class Optimistic:
    """The default policy: a softmax over upper confidence bounds, with exact propensities.

    A candidate's bound is its logit plus `deviations` standard deviations. The temperature is TEMPERATURE
    times the standard deviation of the candidate with the highest bound, so it falls as the model learns.
    For off-policy evaluation, GREEDY_SHARE of the probability goes to the best prediction, and UNIFORM_SHARE
    is spread over all remaining candidates.
    """

    deviations: float = DEVIATIONS
    needs_deviations: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not 0 < self.deviations <= _MOST:
            raise ConfigError(
                f"optimistic: deviations is {self.deviations}; it must be in (0, {_MOST:g}]"
            )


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
Policy = Optimistic | Thompson | Ucb | EpsilonGreedy
BEST_FIRST = EpsilonGreedy(0.0)


@dataclass(frozen=True, slots=True)
class Explore:
    """An exploration policy and the number of distinct candidates to show. Raises ConfigError if invalid."""

    policy: Policy = field(default_factory=Optimistic)
    places: int = 1

    def __post_init__(self) -> None:
        if self.places < 1:
            raise ConfigError(f"places is {self.places}; it must be at least 1")


class SlateRequest(NamedTuple):
    """A request's settings for sample_slate(). `items` has each candidate's item as a feature ID, if that is known."""

    explore: Explore
    request_id: str
    random_share: float | None = None
    items: U64 | None = None


@dataclass(frozen=True, slots=True)
class Slate:
    """The k candidates chosen to be shown, in display order. All arrays have length k.

    Attributes:
        candidates: Their distinct indices in the request.
        scores: The scores that ranked them.
        propensities: Each choice's probability, given the earlier choices.
        greedy: Whether each position got the best prediction that was still available. Empty in a client.
        greedy_scores: That best prediction, for each position. Empty in a client.
        is_random: Whether the request fell into `serve.random_share`. False in a client.
    """

    candidates: I64
    scores: F64
    propensities: F64
    greedy: Bool
    greedy_scores: F64
    is_random: bool = False


def sample_slate(
    explore: Explore,
    logits: F64,
    deviations: F64,
    request_id: str,
    random_share: float | None = None,
    *,
    are_logits: bool = True,
) -> Slate:
    """Choose the candidates to show, given their log odds and standard deviations (float64[n] each).

    request_id: Seeds the random draws, so the same arguments always give the same slate.
    random_share: The share of request IDs that get a uniformly random slate. All propensities include it.
    are_logits: False if `logits` holds the predictions themselves.

    Raises BadRequestError if a random policy would exceed MOST_RANDOM_CHOICES.
    """
    n = len(logits)
    policy = explore.policy
    key = request_id.encode()
    if len(deviations) != n:
        raise ValueError(f"there are {n} logits, but {len(deviations)} standard deviations")
    k = min(explore.places, n)
    is_ranking = isinstance(policy, Ucb) or policy == BEST_FIRST
    if not is_ranking and k * n > MOST_RANDOM_CHOICES:
        raise BadRequestError(
            f"exploring {k:,} places among {n:,} candidates exceeds the limit of "
            f"{MOST_RANDOM_CHOICES:,} for their product; request fewer places, or rank the "
            "candidates with ucb, or with epsilon_greedy and epsilon 0"
        )

    # The shift makes the seed a nonnegative int64, so it never equals _ALREADY_CHOSEN.
    seed = xxhash.xxh3_64_intdigest(key, _POLICY_SEED) >> 1
    # The hash is uniform in [0, 2**64), so this holds for `random_share` of all request IDs.
    is_random = xxhash.xxh3_64_intdigest(key, _RANDOM_SHARE_SEED) < (random_share or 0) * 2.0**64
    # `chosen` stays None if fill_slate() is to draw the slate.
    chosen = np.random.default_rng(seed).permutation(n)[:k].copy() if is_random else None

    # fill_slate() treats every policy as a special case of Optimistic, with these four parameters:
    #
    #   policy          the slate is drawn by       the propensities come from
    #   Optimistic      fill_slate()                fill_slate()
    #   Ucb             fill_slate()                fill_slate()
    #   EpsilonGreedy   _choose_epsilon_greedy()    fill_slate(), which also draws if epsilon is 0
    #   Thompson        _choose_thompson()          win_chances()
    #
    # A random slate is already drawn, but still needs the policy's propensities.
    bonus = temperature = greedy_share = uniform_share = 0.0
    samples = None
    match policy:
        case Optimistic():
            bonus = policy.deviations
            temperature = TEMPERATURE
            greedy_share = GREEDY_SHARE
            uniform_share = UNIFORM_SHARE
        case Ucb():
            bonus = policy.deviations
        case EpsilonGreedy():
            uniform_share = policy.epsilon

            if policy.epsilon and not is_random:
                chosen = _choose_epsilon_greedy(logits, policy.epsilon, k, key)
        case Thompson():
            deviations = np.maximum(policy.scale * deviations, _LEAST_DEVIATION)
            if not is_random:
                chosen, samples = _choose_thompson(logits, deviations, k, key)

    if is_ranking and k > _MOST_SCANNED_PLACES:
        ranked = rank_slate(logits, logits + bonus * deviations, k, chosen)
        if random_share:
            _mix_in_uniform(ranked.propensities, n, random_share)
        if are_logits:
            to_probabilities(ranked.scores)
            to_probabilities(ranked.greedy_scores)
        return Slate(*ranked, is_random)

    if chosen is None:
        chosen = np.empty(k, np.int64)
    else:
        seed = _ALREADY_CHOSEN
    rule = np.array([bonus, temperature, greedy_share, uniform_share])
    greedy = np.empty(k, np.bool_)
    # The layout is: k scores | k greedy scores | k propensities | n values of scratch memory.
    out = np.zeros(3 * k + n)
    fill_slate(logits, deviations, rule, seed, chosen, greedy, out)
    scores = out[: 2 * k]  # both kinds, so that one call converts them to probabilities
    propensities = out[2 * k : 3 * k]

    if samples is not None:
        scores[:k] = samples
    if isinstance(policy, Thompson):
        # Overwrite the propensities with Thompson sampling's. fill_slate() has marked the chosen candidates in the
        # scratch memory that follows them.
        win_chances(logits, deviations, chosen, CDF, np.empty(STEPS + 1), out[2 * k :])
    if random_share:
        _mix_in_uniform(propensities, n, random_share)
    if are_logits:
        to_probabilities(scores)
    greedy_scores = scores[k:]
    return Slate(chosen, scores[:k], propensities, greedy, greedy_scores, is_random)


def _mix_in_uniform(propensities: F64, n: int, share: float) -> None:
    """Turn a policy's propensities into those of its mixture with a share of uniformly random slates."""
    for place, of_policy in enumerate(propensities.tolist()):
        uniform = share / (n - place)
        propensities[place] = mixed = min(uniform + (1 - share) * of_policy, 1.0)
        # By Bayes' rule, this is the chance that the slate is a random one, given its choices so far.
        share = uniform / mixed if uniform else 0.0


def _choose_thompson(logits: F64, deviations: F64, k: int, key: bytes) -> tuple[I64, F64]:
    """Return the candidates that Thompson sampling chooses, and their samples."""
    draws = np.random.default_rng(xxhash.xxh3_64_intdigest(key))
    remaining = logits.copy()
    chosen = np.empty(k, np.int64)
    samples = np.empty(k)
    # Each position needs a sample for every candidate, and one kernel call should handle about BRIEF samples.
    at_once = BRIEF // len(remaining) + 1
    for place in range(0, k, at_once):
        part = chosen[place : place + at_once]  # a view, which the kernel fills
        noise = draws.standard_normal(len(part) * len(remaining))
        take_best_samples(remaining, deviations, noise, part, samples[place:])
    return chosen, samples


def _choose_epsilon_greedy(logits: F64, epsilon: float, k: int, key: bytes) -> I64:
    """Return the candidates that epsilon-greedy chooses. A logit of -inf in `remaining` marks a chosen one."""
    draws = np.random.default_rng(xxhash.xxh3_64_intdigest(key))
    remaining = logits.copy()
    chosen = np.empty(k, np.int64)
    for place in range(k):
        explores = draws.random() < epsilon
        chosen[place] = (
            draws.choice(np.flatnonzero(remaining > -np.inf)) if explores else remaining.argmax()
        )
        remaining[chosen[place]] = -np.inf
    return chosen
