"""Select a slate from ranked candidates: caps by attribute, trials of new items, and the exploration policy.

Caps narrow the candidates until any slate of them is valid, and trials are drawn before the policy chooses.
So the propensities stay exact, given the trials.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.model.features import FidFeature
from trilith.model.fids import MISSING_IDENTITY
from trilith.serving.errors import FeatureValueError
from trilith.serving.exploration.policies import Explore, Slate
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

    def __init__(self, limits: Mapping[str, int], shortlist: Shortlist) -> None:
        self._limits = limits
        self._values: list[set[tuple[str, float]]] = (
            [set() for _ in shortlist.fids] if limits else []
        )
        attributes = shortlist.attributes() if self._values else {}
        for name in limits.keys() & attributes.keys():
            rows = attributes[name].reshape(len(self._values), -1).tolist()
            for own, row in zip(self._values, rows, strict=True):
                own.update(
                    (name, value) for value in row if value not in (NO_VALUE, MISSING_IDENTITY)
                )

    def within_caps(self, order: I64) -> I64:
        """Return the candidates that fit beside those before them in `order`."""
        if not self._limits:
            return order
        counts, kept = Counter[tuple[str, float]](), []
        for at in order.tolist():
            if all(counts[key] < self._limits[key[0]] for key in self._values[at]):
                counts.update(self._values[at])
                kept.append(at)
        return np.array(kept, np.int64)

    def filters_for_full_caps(self, best: I64) -> list[AttributeFilter]:
        """Return filters against the values of which the selected candidates have as many as they may."""
        counts = Counter(key for at in best.tolist() if self._limits for key in self._values[at])
        unset, filters = np.empty(0), []
        for name, most in self._limits.items():
            if full := [value for (of, value), n in counts.items() if of == name and n >= most]:
                filters.append(AttributeFilter(name, unset, np.sort(full), unset, unset))
        return filters


def select_items(
    shortlist: Shortlist, search: Search, caps: AttributeCaps, trial_share: float | None
) -> SelectedItems:
    """Return up to k of the allowed candidates. Raises BadRequestError if the policy does not suit the model."""
    allowed, wanted = shortlist.allowed, search.slate
    if wanted is None or not len(allowed):
        return SelectedItems(caps.within_caps(allowed)[: search.k])
    scores, deviations = shortlist.scores, search.policy_deviations(shortlist)
    if trial_share is None:
        trial_share = _TRIAL_SHARE * (search.payoff.trial_factor if search.payoff else 1)
    if search.request.max_per:
        bounds = scores if deviations is None else scores + deviations
        allowed = allowed[np.argsort(-bounds[allowed], kind="stable")]
    trials, chances = _draw_exploration_items(shortlist, caps, allowed, search, trial_share)
    for trial in trials.tolist():
        allowed = allowed[allowed != trial]
    if search.request.max_per:
        allowed = caps.within_caps(np.append(trials, allowed))[len(trials) :]
    slate = _NO_SLATE
    if len(allowed) and (places := search.k - len(trials)):
        wanted = wanted._replace(explore=Explore(wanted.explore.policy, places))
        own = None if deviations is None else deviations[allowed]
        slate = choose_slate(wanted, scores[allowed], own, are_logits=shortlist.are_logits)
    best, drawn = np.concatenate([allowed[slate.candidates], trials]), scores[trials]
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
    waiting, key = caps.within_caps(allowed[shortlist.on_trial[allowed]]), search.seed.tobytes()
    # A fraction of a position goes to a trial in that fraction of the requests.
    places = min(share * search.k, _MOST_CHANCE * len(waiting))
    count = min(int(places + xxh3_64_intdigest(key) / 2**64), search.k)
    if not count:
        return _NONE, []
    logits = shortlist.scores[waiting].astype(np.float64) * shortlist.are_logits
    odds: F64 = np.exp(np.maximum(logits - logits.max(), -20))
    drawn, chances = [], []
    for number in range(1, 1 + count):
        sums = odds.cumsum()
        at = int(
            sums.searchsorted(sums[-1] * (xxh3_64_intdigest(key, number) >> 12) / 2**52, "right")
        )
        drawn.append(at)
        chances.append(odds[at] / sums[-1])
        odds[at] = 0
    return waiting[drawn], chances
