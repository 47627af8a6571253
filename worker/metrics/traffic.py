"""Mergeable counts of a closed loop's requests, and the click rate, concentration and lift that they give."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from trilith.base.arrays import F64, U64

# Requests are hashed into groups, whose spread gives the sampling error (the method of random groups). All
# clicks of a request reach the same group, however late they arrive and whichever worker reads them.
GROUPS = 20
# The 97.5th percentile of Student's t with GROUPS - 1 degrees of freedom.
_T = 2.093
# The exclusive upper ends of the position bins, apart from the last bin.
DEPTHS = (1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 12, 15, 20, 25, 30, 40, 50, 75, 100)
# The first axis of Traffic.sums.
COUNTS, CLICKS = range(2)
# The second axis. Its first ARMS rows divide the requests among them, and have one column per group.
POLICY = 0  # a draw gave the request to the policy
RANDOM = 1  # a draw gave it a random slate
UNASSIGNED = 2  # there was no draw
ARMS = 3
EXPLORED = 3  # the requests that explored, which are also counted in their arm
POSITIONS = 4  # the impressions of requests without a slate, with one column per position bin
SHAPE = (2, 5, GROUPS)
# With fewer requests on either side, the interval of the lift is unreliable.
_LEAST_REQUESTS = 40
# It is also unreliable if random slates earned something in fewer groups.
_LEAST_EARNING_GROUPS = GROUPS / 4
# The upper 97.5% limit of a Poisson mean, if the observed count is zero.
_POISSON_LIMIT_OF_ZERO = 3.7
# This limit keeps exp() finite.
_MOST_LOG_MARGIN = 20


class Lift(NamedTuple):
    """The policy's relative gain in clicks or value per request over random slates, with its 95% interval."""

    value: float
    low: float
    high: float


class Traffic(NamedTuple):
    """The counts of some requests. Immutable.

    sums: float64[SHAPE], with the counts in sums[COUNTS] and their clicks in sums[CLICKS].
    items, firsts: The IDs of the items that the policy ranked first, and how often. Rare items may be missing.
    labels: If the job has several labels, each one's requests and sums, in the layout of sums[:, :ARMS].
    """

    sums: F64 = np.zeros(SHAPE)
    items: U64 = np.zeros(0, np.uint64)
    firsts: F64 = np.zeros(0)
    labels: Mapping[str, F64] = {}

    def per_request(self, label: str) -> float:
        """Return a label's sum per request, or NaN without requests."""
        requests, total = self.labels[label].sum(axis=(1, 2)) if label in self.labels else (0, 0)
        return float(total / requests) if requests else math.nan

    @property
    def requests(self) -> int:
        return int(self.sums[COUNTS, :ARMS].sum())

    @property
    def ranked_requests(self) -> int:
        """The number of requests that did not get a random slate."""
        return self.requests - int(self.sums[COUNTS, RANDOM].sum())

    @property
    def clicks(self) -> float:
        return float(self.sums[CLICKS, :ARMS].sum())

    @property
    def clicks_per_request(self) -> float | None:
        return self.clicks / self.requests if self.requests else None

    @property
    def top_item_share(self) -> float | None:
        return float(self.firsts.max()) / self.ranked_requests if len(self.firsts) else None

    @property
    def effective_items(self) -> float | None:
        """The inverse Simpson index of the first position. Each missing item counts as ranked first once."""
        # The requests that `firsts` does not cover each add 1^2 to the sum of squared counts.
        squares = float(self.firsts @ self.firsts + self.ranked_requests - self.firsts.sum())
        return self.ranked_requests**2 / squares if len(self.firsts) else None

    @property
    def lift(self) -> Lift | None:
        """The lift by the delta method on its logarithm, or None if there is too little random traffic."""
        requests, clicks = self.sums[:, :UNASSIGNED]  # each is [(POLICY, RANDOM), group]
        n = requests.sum(axis=1)
        total = clicks.sum(axis=1)
        earning_groups = np.count_nonzero(clicks[RANDOM] > 0)
        has_clicks = earning_groups >= _LEAST_EARNING_GROUPS and total[RANDOM] > 0
        if n.min() < _LEAST_REQUESTS or not has_clicks or total[POLICY] < 0:
            return None

        rates = total / n
        if not total[POLICY]:  # the logarithm is undefined, so bound the policy's clicks instead
            highest_ratio = float(_POISSON_LIMIT_OF_ZERO / n[POLICY] / rates[RANDOM])
            return Lift(value=-1.0, low=-1.0, high=highest_ratio - 1)

        # The error of the logarithm of a rate is the rate's relative error.
        relative_errors = (clicks - rates[:, None] * requests) / total[:, None]
        factor = math.exp(min(_margin(relative_errors), _MOST_LOG_MARGIN))
        ratio = float(rates[POLICY] / rates[RANDOM])
        return Lift(ratio - 1, ratio / factor - 1, ratio * factor - 1)

    def value_lift(self, weights: Mapping[str, float]) -> Lift | None:
        """Return the lift of the weighted sum of labels, or None if a label or enough random traffic is missing.

        A value can be negative, so the gain is divided by the absolute value per random request.
        """
        if not weights.keys() <= self.labels.keys():
            return None

        requests, values = weighted_sums(self.labels, weights)[:, :UNASSIGNED]
        n = requests.sum(axis=1)
        total = values.sum(axis=1)
        earning_groups = np.count_nonzero(values[RANDOM])
        has_value = earning_groups >= _LEAST_EARNING_GROUPS and total[RANDOM] != 0
        if n.min() < _LEAST_REQUESTS or not has_value:
            return None

        rates = total / n
        errors = (values - rates[:, None] * requests) / n[:, None]
        # The lift is a ratio with the random rate as its denominator, so that rate's error grows with the ratio.
        errors[RANDOM] *= max(abs(rates[POLICY] / rates[RANDOM]), 1)
        margin = _margin(errors)
        gains = rates[POLICY] - rates[RANDOM] + np.array([0, -margin, margin])
        return Lift(*(gains / abs(rates[RANDOM])).tolist())


def _margin(errors: F64) -> float:
    """Return the half-width of a 95% interval, given each group's contribution to the error of the estimate."""
    return _T * math.sqrt((errors**2).sum() * GROUPS / (GROUPS - 1))


def weighted_sums(labels: Mapping[str, F64], weights: Mapping[str, float]) -> F64:
    """Return requests and their value as float64[2, ...], given each label's requests and sums in that shape."""
    # A label that was added later has fewer requests than the others.
    requests, sums = np.stack([labels[name] for name in weights], axis=-1)
    # The last axis is the label. Weight each label's own rate, and scale the result to the smallest request count.
    rates = sums / np.maximum(requests, 1) @ np.array([*weights.values()])
    return np.stack([requests.min(axis=-1), requests.min(axis=-1) * rates])


def combine_traffic(parts: Iterable[Traffic], most_items: int | None = None) -> Traffic:
    """Add up traffic, and keep the counts of the `most_items` most frequent items."""
    # Each of these tuples has one field of every part. The empty Traffic() covers the case of no parts.
    sums, items, firsts, labels = zip(Traffic(), *parts, strict=True)
    totals: dict[str, F64] = {}
    for part in labels:
        totals |= {name: totals.get(name, 0.0) + pair for name, pair in part.items()}

    distinct, codes = np.unique(np.concatenate(items), return_inverse=True)
    counts = np.bincount(codes, np.concatenate(firsts)).astype(np.float64)
    kept = np.argsort(-counts, kind="stable")[:most_items]
    return Traffic(np.sum(sums, axis=0), distinct[kept], counts[kept], totals)
