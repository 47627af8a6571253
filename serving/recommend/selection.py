"""Select a slate from ranked candidates: caps by attribute, trials of new items, and the exploration policy.

Caps narrow the candidates until any slate of them is valid, and trials are drawn before the policy chooses.
So the propensities stay exact, given the trials.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.model.features import FidFeature
from trilith.model.fids import IDENTITY_BITS, IDENTITY_MASK, MISSING_IDENTITY
from trilith.model.recommender.candidates import distinct_ids
from trilith.model.recommender.kernels.candidates import keep_within_caps
from trilith.serving.errors import FeatureValueError
from trilith.serving.exploration.policies import Explore, Slate, SlateRequest
from trilith.serving.predict.predictor import choose_slate
from trilith.serving.recommend.factors import NO_VALUE, filterable_features
from trilith.serving.recommend.filters import AttributeFilter

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64, I64
    from trilith.model.features import FeatureSpec
    from trilith.serving.recommend.shortlist import Search, Shortlist

_NONE = np.empty(0, np.int64)
_NO_SLATE = Slate(_NONE, np.empty(0), np.empty(0), np.empty(0, np.bool_), np.empty(0))
# The mean chance of an item on trial to be in a slate. Views arrive late, so a lone item would get far too many.
_MOST_CHANCE = 0.1
# The default share of positions for trials, if exploration pays in full.
_TRIAL_SHARE = 0.1


class SelectedItems(NamedTuple):
    """The indices of the selected candidates in display order. The last `trials` of them are on trial."""

    best: I64
    slate: Slate | None = None
    trials: int = 0


def parse_caps(given: Mapping[str, int], spec: FeatureSpec) -> dict[str, int]:
    """Return a request's `max_per` by feature name. Raises FeatureValueError."""
    if not given:
        return {}
    known = [
        feature for feature in filterable_features(spec).values() if isinstance(feature, FidFeature)
    ]
    # Requests refer to features by their column names.
    names = {feature.columns[0]: feature.name for feature in known} | {
        feature.name: feature.name for feature in known
    }
    for name, most in given.items():
        if name not in names:
            raise FeatureValueError(
                name,
                "cannot be used in max_per, which accepts only categorical and multi_valued features that set "
                f"attribute_of: {spec.recommended} ({', '.join(feature.name for feature in known) or 'the job has none'})",
            )
        if not most:
            raise FeatureValueError(name, "max_per is 0; set it to 1 or more, or use a filter")
    return {names[name]: most for name, most in given.items()}


class AttributeCaps:
    """The most items per value of some attributes, among one shortlist. An item without a value is not capped."""

    def __init__(self, limits: Mapping[str, int], attributes: Mapping[str, F64]) -> None:
        """Take the limits, and the attributes of at least one candidate."""
        self._names = [*limits]
        columns = []
        for number, name in enumerate(limits):
            values = np.sort(attributes[name].reshape(len(attributes[name]), -1))
            is_capped = (values != NO_VALUE) & (values != MISSING_IDENTITY)
            is_capped[:, 1:] &= values[:, 1:] != values[:, :-1]
            columns.append(
                np.where(is_capped, values.astype(np.int64) | number << IDENTITY_BITS, -1)
            )
        if columns:
            # Each distinct value has its attribute's number in the high bits.
            self._values, self._places = distinct_ids(np.concatenate(columns, axis=1))
            self._limits = np.array([*limits.values()])[self._values >> IDENTITY_BITS]

    def within_caps(self, order: I64) -> I64:
        """Return the candidates that fit beside those before them in `order`."""
        if not self._names:
            return order
        kept = order.copy()
        return kept[: keep_within_caps(self._places, self._limits.copy(), kept)]

    def filters_for_full_caps(self, best: I64) -> list[AttributeFilter]:
        """Return filters against the values of which the selected candidates have as many as they may."""
        keep_within_caps(self._places, left := self._limits.copy(), best.copy())
        unset = np.empty(0)
        filters = []
        for number, name in enumerate(self._names):
            if len(full := self._values[(left == 0) & (self._values >> IDENTITY_BITS == number)]):
                none_of = np.sort(full & IDENTITY_MASK).astype(np.float64)
                filters.append(AttributeFilter(name, unset, none_of, unset, unset))
        return filters


NO_CAPS = AttributeCaps({}, {})


def select_items(
    shortlist: Shortlist, search: Search, caps: AttributeCaps, trial_share: float | None
) -> SelectedItems:
    """Return up to k of the allowed candidates. Raises BadRequestError if the policy does not suit the model."""
    allowed = shortlist.allowed
    wanted = search.slate
    if wanted is None or not len(allowed):
        return SelectedItems(caps.within_caps(allowed)[: search.k])
    scores = shortlist.scores
    deviations = search.policy_deviations(shortlist)
    if trial_share is None:
        trial_share = _TRIAL_SHARE * (search.payoff.trial_factor if search.payoff else 1)
    if search.caps:
        bounds = scores if deviations is None else scores + deviations
        allowed = allowed[np.argsort(-bounds[allowed], kind="stable")]
    trials, chances = _draw_exploration_items(shortlist, caps, allowed, search, trial_share)
    for trial in trials.tolist():
        allowed = allowed[allowed != trial]
    if search.caps:
        allowed = caps.within_caps(np.append(trials, allowed))[len(trials) :]
    slate = _NO_SLATE
    if len(allowed) and (places := search.k - len(trials)):
        wanted = SlateRequest(Explore(wanted.explore.policy, places), *wanted[1:])
        own = None if deviations is None else deviations[allowed]
        slate = choose_slate(wanted, scores[allowed], own, are_logits=shortlist.are_logits)
    if not len(trials):
        best = allowed[slate.candidates]
        chosen = slate.scores, slate.propensities, slate.greedy, slate.greedy_scores
        return SelectedItems(best, Slate(np.arange(len(best)), *chosen, slate.is_random))
    best = np.concatenate([allowed[slate.candidates], trials])
    drawn = scores[trials]
    drawn = 0.5 + 0.5 * np.tanh(0.5 * drawn) if shortlist.are_logits else drawn
    slate = Slate(
        candidates=np.arange(len(best)),
        scores=np.concatenate([slate.scores, drawn]),
        propensities=np.concatenate([slate.propensities, chances]),
        greedy=np.concatenate([slate.greedy, np.zeros(len(trials), np.bool_)]),
        greedy_scores=np.concatenate([slate.greedy_scores, drawn]),
        is_random=slate.is_random,
    )
    return SelectedItems(best, slate, len(trials))


def _draw_exploration_items(
    shortlist: Shortlist, caps: AttributeCaps, allowed: I64, search: Search, share: float
) -> tuple[I64, list[float]]:
    """Draw the items on trial in proportion to their odds of a click, and return them with their propensities."""
    if shortlist.on_trial is None:
        return _NONE, []
    waiting = caps.within_caps(allowed[shortlist.on_trial[allowed]])
    key = search.seed.tobytes()
    # A fraction of a position goes to a trial in that fraction of the requests.
    places = min(share * search.k, _MOST_CHANCE * len(waiting))
    count = min(int(places + xxh3_64_intdigest(key) / 2**64), search.k)
    if not count:
        return _NONE, []
    logits = shortlist.scores[waiting].astype(np.float64) * shortlist.are_logits
    odds: F64 = np.exp(np.maximum(logits - logits.max(), -20))
    drawn = []
    chances = []
    for number in range(1, 1 + count):
        sums = odds.cumsum()
        at = int(
            sums.searchsorted(sums[-1] * (xxh3_64_intdigest(key, number) >> 12) / 2**52, "right")
        )
        drawn.append(at)
        chances.append(odds[at] / sums[-1])
        odds[at] = 0
    return waiting[drawn], chances
