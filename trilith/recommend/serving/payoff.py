"""Estimate from a feed's views and clicks how much it gains from exploration (docs/design/retrieval.md#feed).

Exploration pays if discovering a good item earns many clicks (traffic), and if items differ in their click rates
(dispersion). Each condition gives a factor of at most 1, and the payoff is their product.

Every `Outcomes` here has a row for each item and a last row with the totals of all items. So `clicks[:-1]` are the
items' clicks, and `clicks[-1]` is the feed's total. An item's *events* are all that the recommender has counted for
it, which includes its clicks in this feed and any events from outside the feed.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.recommend.model.exposure import OUTCOMES, Outcomes
from trilith.recommend.model.kernels.merges import LATEST
from trilith.recommend.model.tables import ITEMS, as_float64

if TYPE_CHECKING:
    from trilith.base.arrays import F64, Bool
    from trilith.model.features.enricher import Pull
    from trilith.recommend.model.requests import Requests
    from trilith.recommend.model.retrieval import Retrieval

# The payoff is a factor of at most 1 that scales a feed's exploration. It has this lower bound, because a feed that
# stopped exploring could not notice that exploration has become useful again.
LEAST_PAYOFF = 0.2
# The points at which the catalog is sampled, from 0 (the newest item) to 1 (the oldest). The sample favors new items,
# as exploration does.
_SAMPLED_AGES = np.linspace(0, 1, 32) ** 2
# Dispersion measures how much the items' click rates differ; see rate_dispersion(). Its prior is _PRIOR_SHARE of the
# largest possible dispersion, capped at 1. The prior counts as much as _PRIOR_ITEMS items with many views.
_PRIOR_SHARE = 0.1
_PRIOR_ITEMS = 10
# A feed explores at full strength if two conditions hold: the dispersion of click rates reaches _FULL_DISPERSION, and
# the items with the highest click rates average _FULL_CLICKS more clicks after their first click.
_FULL_DISPERSION = 0.3
_FULL_CLICKS = 10
# If good items get this many clicks each, exploration costs so little that it pays even if click rates barely differ.
_ABUNDANT_CLICKS = 1_000
# A new feed has few clicks so far, so the clicks expected from this many future views are added to a good item's clicks.
_COMING_VIEWS = 100
# An item counts as young up to this age. It may still become popular, even if it has had few events so far.
_YOUNG_S = 7 * 86_400
# The largest factor by which _with_ages() raises the exploration bonus of young items.
_MOST_RAISE = 1.5


class Payoff(NamedTuple):
    """Factors that scale a feed's exploration by how much the feed gains from it.

    overall: The factor for all items, from LEAST_PAYOFF (little gain) to 1 (explore at full strength).
    by_arrival: A further factor that depends on when an item was first seen. It is a pair of arrays to interpolate
        between: ascending times in seconds, and the factor at each time. None treats items of all ages alike.
    success: The click rate of unproven items relative to the overall rate, at most 1. See _with_ages().
    """

    overall: float = 1.0
    by_arrival: tuple[F64, F64] | None = None
    success: float = 1.0

    def scale_deviations(self, deviations: F64, outcomes: Outcomes) -> F64:
        """Scale the candidates' standard deviations, which set their exploration bonus under the default policy."""
        if self.by_arrival is not None:
            deviations = deviations * np.interp(outcomes.first_seen_s, *self.by_arrival)
        return deviations if self.overall == 1 else deviations * self.overall**2

    @property
    def trial_factor(self) -> float:
        """The factor that scales the default share of impressions that go to trials of new items.

        Trials use only a slate's last position and cost little, so they are reduced less than other exploration.
        """
        return math.sqrt(max(self.overall * self.success, LEAST_PAYOFF))


class ExplorationPayoff:
    """Estimates a feed's Payoff once for each model version."""

    def __init__(self, retrieval: Retrieval, pull: Pull) -> None:
        self._retrieval = retrieval
        self._pull = pull
        # A model version and its payoff. They share one tuple, so that no thread reads a mismatched pair.
        self._cached: tuple[object, Payoff] = None, Payoff()

    def read(self, requests: Requests) -> Payoff:
        """Return the payoff for the model version that serves `requests`. `requests.feed` must not be None."""
        version, payoff = self._cached
        if version is not requests.version:
            payoff = self._estimate(requests)
            self._cached = requests.version, payoff
        return payoff

    def _estimate(self, requests: Requests) -> Payoff:
        feed = requests.feed
        exposure = self._retrieval.exposure
        assert feed is not None  # noqa: S101  # the caller has a feed
        assert exposure is not None  # noqa: S101

        # `outcomes` has the promising items, then the sampled ones, and last the totals of all items.
        promising = feed.promising
        sampled = exposure.arrivals_at_ages(_SAMPLED_AGES, feed.arrivals, self._pull)
        fids = self._retrieval.state.item_fids(np.append(promising, sampled))
        totals_key = exposure.global_counter_keys[:1]
        keys = np.append(fids, totals_key)
        rows = self._pull({OUTCOMES: keys, ITEMS: fids})
        outcomes = Outcomes.from_rows(rows[OUTCOMES])
        if not outcomes.views[-1]:
            return Payoff()

        # The gain from discovering a good item is the clicks after its first click. `promising` lists the items with
        # the highest click rates. Skip any that show 0 clicks, which means that their counters have expired.
        clicks = outcomes.clicks[: len(promising)]
        later_clicks = clicks[clicks > 0] - 1
        item_count = exposure.arrived_item_count(self._pull)
        # Each + 1 here and below keeps a ratio defined if there is no data yet.
        promising_mean = later_clicks.sum() / (len(later_clicks) + 1)
        catalog_mean = outcomes.clicks[-1] / (item_count + 1)
        clicks_per_find = max(promising_mean, catalog_mean)
        clicks_per_find += _COMING_VIEWS * outcomes.overall_ctr

        # An item that has no events besides its clicks in this feed must have been discovered by the feed's exploration.
        event_counts = as_float64(rows[ITEMS])[:, -1]  # the last count of a row does not decay
        is_own_find = event_counts <= outcomes.clicks[:-1]
        # The share of the promising items' clicks that went to such items.
        own_share = (clicks[is_own_find[: len(clicks)]].sum() + 1) / (clicks.sum() + 1)
        traffic_factor = min(clicks_per_find / _FULL_CLICKS + own_share, 1)

        dispersion = rate_dispersion(Outcomes(outcomes.rows[len(promising) :]))
        dispersion_factor = min(
            dispersion / _FULL_DISPERSION + clicks_per_find / _ABUNDANT_CLICKS, 1
        )

        outside_events = self._retrieval.total_event_weight(self._pull) - outcomes.clicks[-1]
        overall = float(max(traffic_factor * dispersion_factor, LEAST_PAYOFF))
        return _with_ages(overall, outcomes, outside_events / (item_count + 1), is_own_find)


def _with_ages(
    overall: float, outcomes: Outcomes, outside_per_item: float, is_own_find: Bool
) -> Payoff:
    """Return a payoff that lowers the exploration bonus of old items, and raises that of young ones.

    Old items need less exploration, because events from outside the feed have already shown how popular they are.
    Young items keep their advantage only as far as unproven items, which are young or have no such events, reach the
    overall click rate. Otherwise, a steady supply of weak new items would fill the slates.
    All ages are treated alike if no item is old or there are no such events.

    outside_per_item: The mean number of events per item, not counting the feed's own clicks.
    is_own_find: Whether each item has no events besides those clicks.
    """
    # The last row holds the totals, so its times are the feed's latest and first. Index 0 is the half of a row that
    # counts views. Old items arrived within `span_s` before `young_since_s`.
    latest_view_s = outcomes.rows[-1, 0, LATEST]
    young_since_s = latest_view_s - _YOUNG_S
    span_s = young_since_s - outcomes.first_seen_s[-1]
    if span_s <= 0 or outside_per_item <= 0:
        return Payoff(overall)

    # An older item has had more outside events, so its popularity is known with more certainty.
    # `ages` runs from 1 (the oldest item) to 0, so that the times of arrival ascend.
    ages = _SAMPLED_AGES[::-1]
    certainty = np.sqrt(1 + outside_per_item * ages**2)

    is_unproven = is_own_find | (outcomes.first_seen_s[:-1] > young_since_s)
    expected = outcomes.views[:-1][is_unproven].sum() * outcomes.overall_ctr
    success = min((outcomes.clicks[:-1][is_unproven].sum() + 1) / (expected + 1), 1)

    # With a success of 1, a factor is inversely proportional to the certainty. With 0, all factors are equal.
    # The certainty of a young item is 1, so its factor is at most _MOST_RAISE.
    oldest_certainty = certainty[0]
    oldest_factor = min(_MOST_RAISE / oldest_certainty, 1)
    factors = oldest_factor * (oldest_certainty / certainty) ** success
    arrivals_s = young_since_s - span_s * ages
    return Payoff(overall, (arrivals_s, factors), float(success))


def rate_dispersion(outcomes: Outcomes) -> float:
    """Estimate the mean of (an item's click rate / the overall rate - 1)², without the part that is due to chance.

    This is the method of moments for Poisson counts. The last row of `outcomes` must hold the totals of all items.
    """
    clicks = outcomes.clicks[:-1]
    expected = outcomes.views[:-1] * outcomes.overall_ctr
    # These weights limit each item's influence, however often it was shown.
    weights = 1 / (1 + expected) ** 2
    # The dispersion is largest if every item's click rate is either 0 or 1.
    largest_dispersion = 1 / outcomes.overall_ctr - 1
    prior = min(_PRIOR_SHARE * largest_dispersion, 1)
    # For a Poisson count with mean m, (clicks - expected)² - clicks has the expectation (m - expected)². Dividing by
    # expected² gives the squared relative difference.
    excess = weights @ ((clicks - expected) ** 2 - clicks) + _PRIOR_ITEMS * prior
    return max(float(excess / (weights @ expected**2 + _PRIOR_ITEMS)), 0.0)
