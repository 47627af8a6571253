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
# The rows of Traffic.sums. The first three have requests by group: those that a draw gave to the policy, those
# that it gave a random slate, and those without a draw. EXPLORED repeats the requests that explored.
# POSITIONS has the impressions of requests without a slate, by position bin.
POLICY, RANDOM, UNASSIGNED, EXPLORED, POSITIONS = range(5)
SHAPE = (2, 5, GROUPS)
# With fewer requests on either side, the interval of the lift is unreliable.
_LEAST_REQUESTS = 40


class Lift(NamedTuple):
    """The policy's relative gain in clicks or value per request over random slates, with its 95% interval."""

    value: float
    low: float
    high: float


class Traffic(NamedTuple):
    """The counts of some requests. Immutable.

    sums: float64[SHAPE], with the counts in sums[0] and their clicks in sums[1].
    items, firsts: The IDs of the items that the policy ranked first, and how often. Rare items may be missing.
    labels: If the job has several labels, each one's requests and sums, in the layout of sums[:, :EXPLORED].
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
        return int(self.sums[0, :EXPLORED].sum())

    @property
    def ranked_requests(self) -> int:
        """The number of requests that did not get a random slate."""
        return self.requests - int(self.sums[0, RANDOM].sum())

    @property
    def clicks(self) -> float:
        return float(self.sums[1, :EXPLORED].sum())

    @property
    def clicks_per_request(self) -> float | None:
        return self.clicks / self.requests if self.requests else None

    @property
    def top_item_share(self) -> float | None:
        return float(self.firsts.max()) / self.ranked_requests if len(self.firsts) else None

    @property
    def effective_items(self) -> float | None:
        """The inverse Simpson index of the first position. Each missing item counts as ranked first once."""
        squares = float(self.firsts @ self.firsts + self.ranked_requests - self.firsts.sum())
        return self.ranked_requests**2 / squares if len(self.firsts) else None

    @property
    def lift(self) -> Lift | None:
        """The lift by the delta method on its logarithm, or None if there is too little random traffic."""
        requests, clicks = self.sums[:, :UNASSIGNED]
        n = requests.sum(axis=1)
        total = clicks.sum(axis=1)
        has_clicks = np.count_nonzero(clicks[RANDOM] > 0) >= GROUPS / 4 and total[RANDOM] > 0
        if n.min() < _LEAST_REQUESTS or not has_clicks or total[POLICY] < 0:
            return None
        rates = total / n
        if not total[POLICY]:
            # 3.7 is the upper 97.5% limit for a Poisson count of zero.
            return Lift(-1.0, -1.0, float(3.7 / n[POLICY] / rates[RANDOM]) - 1)
        errors = (clicks - rates[:, None] * requests) / total[:, None]
        factor = math.exp(min(_T * math.sqrt((errors**2).sum() * GROUPS / (GROUPS - 1)), 20))
        ratio = float(rates[POLICY] / rates[RANDOM])
        return Lift(ratio - 1, ratio / factor - 1, ratio * factor - 1)

    def value_lift(self, weights: Mapping[str, float]) -> Lift | None:
        """Return the lift of the weighted labels. A value can be negative, so the gain is relative to its size."""
        if not weights.keys() <= self.labels.keys():
            return None
        requests, values = weighted_sums(self.labels, weights)[:, :UNASSIGNED]
        n = requests.sum(axis=1)
        total = values.sum(axis=1)
        if (
            n.min() < _LEAST_REQUESTS
            or np.count_nonzero(values[RANDOM]) < GROUPS / 4
            or not total[RANDOM]
        ):
            return None
        rates = total / n
        errors = (values - rates[:, None] * requests) / n[:, None]
        errors[RANDOM] *= max(abs(rates[POLICY] / rates[RANDOM]), 1)  # it is the denominator too
        margin = _T * math.sqrt((errors**2).sum() * GROUPS / (GROUPS - 1))
        gains = rates[POLICY] - rates[RANDOM] + np.array([0, -margin, margin])
        return Lift(*(gains / abs(rates[RANDOM])).tolist())


def weighted_sums(labels: Mapping[str, F64], weights: Mapping[str, float]) -> F64:
    """Return requests and their value as float64[2, ...], given each label's requests and sums in that shape."""
    # A label that was added later has fewer requests than the others.
    requests, sums = np.stack([labels[name] for name in weights], axis=-1)
    rates = sums / np.maximum(requests, 1) @ np.array([*weights.values()])
    return np.stack([requests.min(axis=-1), requests.min(axis=-1) * rates])


def combine_traffic(parts: Iterable[Traffic], most_items: int | None = None) -> Traffic:
    """Add up traffic, and keep the counts of the `most_items` most frequent items."""
    sums, items, firsts, labels = zip(Traffic(), *parts, strict=True)
    totals: dict[str, F64] = {}
    for part in labels:
        totals |= {name: totals.get(name, 0.0) + pair for name, pair in part.items()}
    distinct, codes = np.unique(np.concatenate(items), return_inverse=True)
    counts = np.bincount(codes, np.concatenate(firsts)).astype(np.float64)
    kept = np.argsort(-counts, kind="stable")[:most_items]
    return Traffic(np.sum(sums, axis=0), distinct[kept], counts[kept], totals)
