"""Off-policy estimators of a target policy's reward, from the logs of another policy.

Each logged choice is weighted by the ratio of its probabilities under the two policies (importance weights).
Within a request, a position's weight is the product of the ratios up to that position. This assumes that a
user's response to an item depends only on that item and the ones above it (McInerney et al. 2020).
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import NormalDist
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64

# Estimates get a warning if the effective sample size is below this many requests.
_LEAST_EFFECTIVE = 100
# The mean weight may miss 1 by this much, as with rounded propensities, or by this many standard errors.
_WEIGHT_TOLERANCE = 0.03
_WEIGHT_ERRORS = 4
# This lower bound on a divisor prevents a division by zero if all weights are 0.
_TINY = 1e-300


class Estimate(NamedTuple):
    """An estimated reward per request, with its confidence interval."""

    value: float
    low: float
    high: float


@dataclass(frozen=True, slots=True)
class LoggedChoices:
    """The n logged choices of items, as arrays of length n, sorted by request and position.

    requests: The request number of each choice, ascending from 0 without gaps.
    propensities: The logging policy's probability of each choice given those above it, always above 0.
    targets: The same probability under the target policy.
    predicted: A reward model's prediction for the logged choice, or None without a model.
    expected: That model's prediction for the target policy's choice at the same position, or None.
    """

    requests: I64
    rewards: F64
    propensities: F64
    targets: F64
    predicted: F64 | None = None
    expected: F64 | None = None


@dataclass(frozen=True, slots=True)
class Estimates:
    """The observed reward of the logging policy (`logged`), and estimates for the target policy.

    ips: Inverse propensity scoring (Horvitz and Thompson 1952). Unbiased, but noisy with large weights.
    snips: Self-normalized IPS (Swaminathan and Joachims 2015). Slightly biased, but usually less noisy.
    doubly_robust: Unbiased even if the reward model is wrong (Dudík et al. 2011). None without a model.
    effective: The effective sample size, in requests (Kish 1965).
    warnings: The reasons why the log cannot support these estimates.
    """

    requests: int
    effective: float
    logged: Estimate
    ips: Estimate
    snips: Estimate
    doubly_robust: Estimate | None
    warnings: tuple[str, ...] = ()


def estimate_reward(log: LoggedChoices, confidence: float = 0.95) -> Estimates:
    """Estimate the target policy's reward. The confidence intervals need a few dozen rewards."""
    count = int(log.requests[-1]) + 1
    starts = np.searchsorted(log.requests, np.arange(count))  # each request's first row
    ratios = log.targets / log.propensities
    weights, weights_above = _cumulative_products(ratios, log.requests, starts)

    def sum_by_request(values: F64) -> F64:
        return np.bincount(log.requests, values, count).astype(np.float64)

    margin_per_deviation = NormalDist().inv_cdf((1 + confidence) / 2) / np.sqrt(count)

    def mean_with_interval(values: F64) -> Estimate:
        value = float(values.mean())
        margin = float(values.std(ddof=1) * margin_per_deviation)
        return Estimate(value, value - margin, value + margin)

    # SNIPS is Σ w r / Σ w at each position. `places` has each row's position in its request, from 0.
    places = np.arange(len(weights)) - starts[log.requests]
    rows_per_place = np.bincount(places)
    mean_weights = np.maximum(np.bincount(places, weights) / rows_per_place, _TINY)
    snips = np.bincount(places, weights * log.rewards) / rows_per_place / mean_weights
    # The delta method gives each row a term. A position's terms average to its SNIPS, and their spread gives the
    # confidence interval.
    snips_terms = snips[places] + weights * (log.rewards - snips[places]) / mean_weights[places]

    # Doubly robust: the model's estimate for the target policy, plus the model's weighted error.
    robust = None
    if log.predicted is not None and log.expected is not None:
        weighted_errors = weights * (log.rewards - log.predicted)
        robust = mean_with_interval(sum_by_request(weights_above * log.expected + weighted_errors))

    # A whole slate has the weight of its last position. The effective size is (Σ w)² / Σ w².
    last_rows = np.append(starts[1:], len(weights)) - 1
    slate_weights = weights[last_rows]
    effective = float(slate_weights.sum() ** 2 / max((slate_weights**2).sum(), _TINY))
    warning = _miscalibration_warning(weights[starts]) or _miscalibration_warning(slate_weights)
    if effective < _LEAST_EFFECTIVE:
        warning = "the policies differ too much for this log: do not trust these estimates"

    return Estimates(
        requests=count,
        effective=effective,
        logged=mean_with_interval(sum_by_request(log.rewards)),
        ips=mean_with_interval(sum_by_request(weights * log.rewards)),
        snips=mean_with_interval(sum_by_request(snips_terms)),
        doubly_robust=robust,
        warnings=(warning,) if warning else (),
    )


def _miscalibration_warning(weights: F64) -> str | None:
    """Return a warning if one position's importance weights do not average 1, as they do in a valid log."""
    mean = weights.mean()
    error = weights.std(ddof=1) / np.sqrt(len(weights))
    if abs(mean - 1) <= max(_WEIGHT_TOLERANCE, _WEIGHT_ERRORS * error):
        return None
    unlogged = ", and that the logging policy explored all choices of the target policy"
    return (
        f"the importance weights average {mean:.2f} instead of 1: do not trust these estimates. Check that "
        f"the propensity and the target are probabilities of the logged item{unlogged if mean < 1 else ''}"
    )


def _cumulative_products(ratios: F64, requests: I64, starts: I64) -> tuple[F64, F64]:
    """Return the cumulative product of each request's ratios, including and excluding each position."""
    weights = ratios.copy()
    above = np.ones(len(ratios))
    places = np.arange(len(ratios)) - starts[requests]
    for place in range(1, int(places.max()) + 1):
        rows = np.flatnonzero(places == place)
        above[rows] = weights[rows - 1]
        weights[rows] *= above[rows]
    return weights, above
