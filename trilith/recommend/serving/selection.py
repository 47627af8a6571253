"""Select a slate from ranked candidates: caps by attribute, trials of new items, and the exploration policy.

Caps narrow the candidates until any slate of them is valid, and trials are drawn before the policy chooses.
So the propensities stay exact, given the trials.

A *cap* limits how many items of a slate share one value of an attribute. A *trial* gives one of the last positions to
a new item, so that it collects views. Candidates are identified by their indices in the shortlist.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.model.features import FidFeature
from trilith.model.fids import IDENTITY_BITS, IDENTITY_MASK, MISSING_IDENTITY
from trilith.recommend.model.candidates import distinct_ids
from trilith.recommend.model.kernels.candidates import keep_within_caps
from trilith.recommend.serving.factors import NO_VALUE, filterable_features
from trilith.recommend.serving.filters import AttributeFilter
from trilith.serving.errors import FeatureValueError
from trilith.serving.exploration.choice import choose_slate
from trilith.serving.exploration.policies import Explore, Slate, SlateRequest

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64, I64
    from trilith.model.features import FeatureSpec
    from trilith.recommend.serving.shortlist import Search, Shortlist

_NONE = np.empty(0, np.int64)
_NO_SLATE = Slate(_NONE, np.empty(0), np.empty(0), np.empty(0, np.bool_), np.empty(0))
# The mean chance of an item on trial to be in a slate. Views arrive late, so a lone item would get far too many.
_MOST_CHANCE = 0.1
# The default share of positions for trials, if exploration pays in full.
_TRIAL_SHARE = 0.1
# An item's log odds count as at most this far below the best, so that every item on trial can be drawn.
_LOWEST_LOG_ODDS = -20


class SelectedItems(NamedTuple):
    """The indices of the selected candidates in display order. The last `trials` of them are on trial."""

    best: I64
    slate: Slate | None = None
    trials: int = 0


def parse_caps(max_per: Mapping[str, int], spec: FeatureSpec) -> dict[str, int]:
    """Return a request's `max_per` by feature name. Raises FeatureValueError."""
    if not max_per:
        return {}

    attributes = [
        feature for feature in filterable_features(spec).values() if isinstance(feature, FidFeature)
    ]
    # Requests refer to features by their column names.
    names = {feature.columns[0]: feature.name for feature in attributes}
    names |= {feature.name: feature.name for feature in attributes}

    for name, limit in max_per.items():
        if name not in names:
            raise FeatureValueError(
                name,
                "cannot be used in max_per, which accepts only categorical and multi_valued features that set "
                f"attribute_of: {spec.recommended} ({', '.join(feature.name for feature in attributes) or 'the job has none'})",
            )
        if not limit:
            raise FeatureValueError(name, "max_per is 0; set it to 1 or more, or use a filter")
    return {names[name]: limit for name, limit in max_per.items()}


class AttributeCaps:
    """The most items per value of some attributes, among one shortlist. An item without a value is not capped."""

    def __init__(self, limits: Mapping[str, int], attributes: Mapping[str, F64]) -> None:
        """Take the limit of each attribute, and the attributes of at least one candidate.

        Each pair of an attribute and a value gets an integer *key*, so that one array of counters serves all caps.
        """
        self._names = [*limits]
        columns = []
        for number, name in enumerate(limits):
            # The values are float64[candidates, any]. A value that a candidate has twice counts once.
            values = np.sort(attributes[name].reshape(len(attributes[name]), -1))
            is_capped = (values != NO_VALUE) & (values != MISSING_IDENTITY)
            is_capped[:, 1:] &= values[:, 1:] != values[:, :-1]
            # A key has its attribute's number in the high bits, and -1 is no key.
            keys = values.astype(np.int64) | (number << IDENTITY_BITS)
            columns.append(np.where(is_capped, keys, -1))

        if columns:
            # `_values` has the distinct keys, and `_limits` the limit of each. Row i of `_places` has candidate i's
            # indices into them, padded with -1.
            self._values, self._places = distinct_ids(np.concatenate(columns, axis=1))
            self._limits = np.array([*limits.values()])[self._values >> IDENTITY_BITS]

    def within_caps(self, order: I64) -> I64:
        """Go through the candidates in `order`, and keep each that exceeds no cap together with those kept so far."""
        if not self._names:
            return order
        kept = order.copy()
        count = keep_within_caps(self._places, self._limits.copy(), kept)
        return kept[:count]

    def filters_for_full_caps(self, best: I64) -> list[AttributeFilter]:
        """Return filters against the attribute values that have reached their cap among the candidates `best`."""
        remaining = self._limits.copy()
        keep_within_caps(self._places, remaining, best.copy())  # counts `remaining` down

        unset = np.empty(0)
        filters = []
        for number, name in enumerate(self._names):
            is_of_attribute = (self._values >> IDENTITY_BITS) == number
            full = self._values[is_of_attribute & (remaining == 0)]
            if len(full):
                none_of = np.sort(full & IDENTITY_MASK).astype(np.float64)
                filters.append(AttributeFilter(name, unset, none_of, unset, unset))
        return filters


NO_CAPS = AttributeCaps({}, {})


def select_items(
    shortlist: Shortlist, search: Search, caps: AttributeCaps, trial_share: float | None
) -> SelectedItems:
    """Return up to k of the allowed candidates. Raises BadRequestError if the policy does not suit the model.

    trial_share: The share of positions for trials. None is the default share, scaled by the payoff of exploration.
    """
    allowed = shortlist.allowed
    wanted = search.slate
    if wanted is None or not len(allowed):
        return SelectedItems(caps.within_caps(allowed)[: search.k])

    scores = shortlist.scores
    deviations = search.policy_deviations(shortlist)
    if trial_share is None:
        trial_share = _TRIAL_SHARE * (search.payoff.trial_factor if search.payoff else 1)
    if search.caps:
        # Caps keep the earlier candidates, so the most promising ones must come first.
        upper_bounds = scores if deviations is None else scores + deviations
        allowed = allowed[np.argsort(-upper_bounds[allowed], kind="stable")]

    trials, chances = _draw_exploration_items(shortlist, caps, allowed, search, trial_share)
    for trial in trials.tolist():
        allowed = allowed[allowed != trial]
    if search.caps:
        # The trials come first, so they use up their caps. They all fit, because they were drawn within the caps.
        allowed = caps.within_caps(np.append(trials, allowed))[len(trials) :]

    slate = _NO_SLATE
    open_positions = search.k - len(trials)
    if len(allowed) and open_positions:
        # Only the request's first field, `explore`, changes.
        wanted = SlateRequest(Explore(wanted.explore.policy, open_positions), *wanted[1:])
        allowed_deviations = None if deviations is None else deviations[allowed]
        slate = choose_slate(
            wanted, scores[allowed], allowed_deviations, are_logits=shortlist.are_logits
        )
    if not len(trials):
        # The returned slate refers to the selected items, not to the shortlist.
        best = allowed[slate.candidates]
        slate = Slate(
            np.arange(len(best)),
            slate.scores,
            slate.propensities,
            slate.greedy,
            slate.greedy_scores,
            slate.is_random,
        )
        return SelectedItems(best, slate)

    best = np.concatenate([allowed[slate.candidates], trials])
    trial_scores = scores[trials]
    if shortlist.are_logits:
        half = np.float32(0.5)
        trial_scores = half + half * np.tanh(half * trial_scores)  # the sigmoid
    slate = Slate(
        candidates=np.arange(len(best)),
        scores=np.concatenate([slate.scores, trial_scores]),
        propensities=np.concatenate([slate.propensities, chances]),
        greedy=np.concatenate([slate.greedy, np.zeros(len(trials), np.bool_)]),
        greedy_scores=np.concatenate([slate.greedy_scores, trial_scores]),
        is_random=slate.is_random,
    )
    return SelectedItems(best, slate, len(trials))


def _draw_exploration_items(
    shortlist: Shortlist, caps: AttributeCaps, allowed: I64, search: Search, share: float
) -> tuple[I64, list[float]]:
    """Draw the items on trial in proportion to their odds of a click, and return them with their propensities."""
    if shortlist.on_trial is None:
        return _NONE, []
    waiting = caps.within_caps(allowed[shortlist.on_trial[allowed]])  # the eligible items on trial
    key = search.seed.tobytes()
    # Round the mean count at random, by adding a uniform number: 1.3 gives 2 trials in 30% of the requests.
    mean_count = min(share * search.k, _MOST_CHANCE * len(waiting))
    count = min(int(mean_count + xxh3_64_intdigest(key) / 2**64), search.k)
    if not count:
        return _NONE, []

    # If the scores are no logits, the factor False makes them all 0, so all items get the same odds.
    logits = shortlist.scores[waiting].astype(np.float64) * shortlist.are_logits
    odds: F64 = np.exp(np.maximum(logits - logits.max(), _LOWEST_LOG_ODDS))
    # Draw without replacement from the cumulative odds. Hash seed 0 was used for `count` above.
    drawn = []
    chances = []
    for number in range(1, 1 + count):
        sums = odds.cumsum()
        uniform = (xxh3_64_intdigest(key, number) >> 12) / 2**52  # 52 random bits, in [0, 1)
        index = int(sums.searchsorted(sums[-1] * uniform, "right"))
        drawn.append(index)
        chances.append(odds[index] / sums[-1])
        odds[index] = 0
    return waiting[drawn], chances
