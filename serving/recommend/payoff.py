"""Estimate from a feed's views and clicks how much exploration pays (docs/design/retrieval.md#feed)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.recommender.exposure import OUTCOMES, Outcomes
from trilith.model.recommender.tables import ITEMS, as_float64

if TYPE_CHECKING:
    from trilith.model.features.enricher import Pull
    from trilith.model.recommender.requests import Requests
    from trilith.model.recommender.retrieval import Retrieval

# A feed never stops exploring, or it could not notice a change.
LEAST_PAYOFF = 0.2
# The ages of the sampled pages of arrivals, as shares of all pages. Like exploration, they favor new items.
_SAMPLED_AGES = np.linspace(0, 1, 32) ** 2
# The prior dispersion is this share of the largest possible one, up to 1. It counts like this many well-known items.
_PRIOR_SHARE, _PRIOR_ITEMS = 0.1, 10
# Exploration pays in full from this dispersion, if a promising item goes on to earn this many clicks.
_FULL_DISPERSION, _FULL_CLICKS = 0.3, 10
# With this many clicks for each item, exploration costs so little that even small differences repay it.
_ABUNDANT_CLICKS = 1_000
# A promising item is credited with this many more views, because a young feed has not yet exploited it.
_COMING_VIEWS = 100


class ExplorationPayoff:
    """How much a feed gains by exploring, from LEAST_PAYOFF to 1. It is computed once for each model version."""

    def __init__(self, retrieval: Retrieval, pull: Pull) -> None:
        self._retrieval = retrieval
        self._pull = pull
        # Threads replace the version and its payoff together.
        self._cached: tuple[object, float] = None, 1.0

    def read(self, requests: Requests) -> float:
        """Return the payoff at the model version of some requests, which must have the inputs of a feed."""
        version, payoff = self._cached
        if version is not requests.version:
            payoff = self._estimate(requests)
            self._cached = requests.version, payoff
        return payoff

    def _estimate(self, requests: Requests) -> float:
        feed, exposure = requests.feed, self._retrieval.exposure
        assert feed is not None  # noqa: S101  # the caller has a feed
        assert exposure is not None  # noqa: S101
        listed = as_float64(feed.promising)[:, ::2].astype(np.int64) - 1
        promising = listed[listed >= 0]
        sampled = exposure.arrivals_at_ages(_SAMPLED_AGES, feed.arrivals, self._pull)
        fids = self._retrieval.state.item_fids(np.append(promising, sampled))
        keys = np.append(fids, exposure.global_counter_keys[:1])
        rows = self._pull({OUTCOMES: keys, ITEMS: fids[: len(promising)]})
        outcomes = Outcomes.from_rows(rows[OUTCOMES])
        if not outcomes.views[-1]:
            return 1.0
        # An item's first click is the discovery, and its later clicks are the return. An expired item has none.
        clicks = outcomes.clicks[: len(promising)]
        later = clicks[clicks > 0] - 1
        earned = max(later.sum() / (len(later) + 1), outcomes.clicks[-1] / (feed.arrivals + 1))
        earned += _COMING_VIEWS * outcomes.overall_ctr
        # Only exploration could have found the items that have no outside events.
        is_own_find = as_float64(rows[ITEMS])[:, -1] <= clicks
        own_share = (clicks[is_own_find].sum() + 1) / (clicks.sum() + 1)
        traffic = min(earned / _FULL_CLICKS + own_share, 1)
        dispersion = rate_dispersion(Outcomes(outcomes.rows[len(promising) :]))
        differences = min(dispersion / _FULL_DISPERSION + earned / _ABUNDANT_CLICKS, 1)
        return float(max(traffic * differences, LEAST_PAYOFF))


def rate_dispersion(outcomes: Outcomes) -> float:
    """Estimate the mean of (an item's click rate / the overall rate - 1)², without the part that is due to chance.

    This is the method of moments for Poisson counts. The last row must be that of all items.
    """
    clicks = outcomes.clicks[:-1]
    expected = outcomes.views[:-1] * outcomes.overall_ctr
    # No item counts more than once, however often it was shown.
    weights = 1 / (1 + expected) ** 2
    prior = min(_PRIOR_SHARE * (1 / outcomes.overall_ctr - 1), 1)
    excess = weights @ ((clicks - expected) ** 2 - clicks) + _PRIOR_ITEMS * prior
    return max(float(excess / (weights @ expected**2 + _PRIOR_ITEMS)), 0.0)
