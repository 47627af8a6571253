"""Off-policy estimates: what another policy would have brought, by the log of the one that chose.

A choice that the other policy would have made more often than it was made counts more, by the ratio of both probabilities
(importance weights). Places of one request count by the product of the ratios down to them, as each was chosen given those
above: an estimate holds where what users do with an item depends on it and those above it alone (McInerney et al. 2020).
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import NormalDist
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64


class Estimate(NamedTuple):
    """Reward a request, and its confidence interval."""

    value: float
    low: float
    high: float


@dataclass(frozen=True, slots=True)
class LoggedChoices:
    """n choices, those of a request one after another from the first place on.

    requests: int64[n], which request each is of, ascending from 0 without gaps. rewards: float64[n]. propensities: float64[n],
    above 0, how probable each choice was, given those above; targets: float64[n], the same by the policy that is evaluated.
    predicted: float64[n], what a model expects of each choice; expected: float64[n], what it expects of the choices of that policy in
    the same place. None: there is no model.
    """

    requests: I64
    rewards: F64
    propensities: F64
    targets: F64
    predicted: F64 | None = None
    expected: F64 | None = None


@dataclass(frozen=True, slots=True)
class Estimates:
    """logged: what the choices of the log brought. The others are estimates of the policy that is evaluated.

    ips: the mean of weighted rewards (Horvitz and Thompson 1952), unbiased, and wide where weights are large. snips: divided by
    the mean weight (Swaminathan and Joachims 2015), a little biased and mostly narrower. doubly_robust: what the model expects, and the weighted
    rewards beyond that (Dudík et al. 2011), unbiased even if the model is wrong; None without a model.
    effective: how many requests without weights would say as much as these do with theirs (Kish 1965).
    """

    requests: int
    effective: float
    logged: Estimate
    ips: Estimate
    snips: Estimate
    doubly_robust: Estimate | None


def estimate(log: LoggedChoices, confidence: float = 0.95) -> Estimates:
    """Of a log with two requests or more. Intervals are normal approximations: they want some dozens of rewards."""
    count = int(log.requests[-1]) + 1
    starts = np.searchsorted(log.requests, np.arange(count))
    ratios = log.targets / log.propensities
    weights, above = _products(ratios, log.requests, starts)

    def by_request(values: F64) -> F64:
        return np.bincount(log.requests, values, count).astype(np.float64)

    width = NormalDist().inv_cdf((1 + confidence) / 2) / np.sqrt(count)

    def mean(values: F64) -> Estimate:
        value, margin = float(values.mean()), float(values.std(ddof=1) * width)
        return Estimate(value, value - margin, value + margin)

    places = np.arange(len(weights)) - starts[log.requests]
    seen = np.bincount(places)
    mean_weights = np.maximum(np.bincount(places, weights) / seen, 1e-300)
    rewards = np.bincount(places, weights * log.rewards) / seen / mean_weights
    # By the delta method, each place by itself.
    moved = rewards[places] + weights * (log.rewards - rewards[places]) / mean_weights[places]
    last = weights[np.append(starts[1:], len(weights)) - 1]
    robust = None
    if log.predicted is not None and log.expected is not None:
        beyond = weights * (log.rewards - log.predicted)
        robust = mean(by_request(above * log.expected + beyond))
    return Estimates(
        requests=count,
        effective=float(last.sum() ** 2 / max((last**2).sum(), 1e-300)),
        logged=mean(by_request(log.rewards)),
        ips=mean(by_request(weights * log.rewards)),
        snips=mean(by_request(moved)),
        doubly_robust=robust,
    )


def _products(ratios: F64, requests: I64, starts: I64) -> tuple[F64, F64]:
    """The product of the ratios of a request down to each place, and that of those above it."""
    weights, above = ratios.copy(), np.ones(len(ratios))
    places = np.arange(len(ratios)) - starts[requests]
    for place in range(1, int(places.max()) + 1):
        at = np.flatnonzero(places == place)
        above[at] = weights[at - 1]
        weights[at] *= above[at]
    return weights, above
