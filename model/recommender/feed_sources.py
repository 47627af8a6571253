"""The candidate sources of a feed, which read its impressions. Only the click model gets their inputs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.features.attributes import Attributes
from trilith.model.features.entries import identities
from trilith.model.fids import is_anonymous
from trilith.model.recommender.attribute_source import known_values, owners_of, stored_values
from trilith.model.recommender.candidates import CandidateSource, ClickInput, Support
from trilith.model.recommender.exposure import (
    ARRIVALS_READ,
    OUTCOMES,
    Outcomes,
    places_in,
)
from trilith.model.recommender.kernels.merges import COUNTS
from trilith.model.recommender.tables import BEST_ITEMS, PROMISING, doubles, entries_of
from trilith.ps.messages import StateUpdate

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.batch import Batch
    from trilith.model.features.enricher import Pull
    from trilith.model.recommender.candidates import Listed, Pool
    from trilith.model.recommender.exposure import Exposure, Shown
    from trilith.model.recommender.requests import Requests
    from trilith.model.recommender.tables import RecommenderState

# The imaginary clicks that smooth an item's click rate, and that of an attribute's value or of a context.
SMOOTHING, _GROUP_SMOOTHING = 0.5, 3.0
_HALF_LIVES = ("10m", "2h", "1d", "14d", "ever")
_DAY_S = 86_400


@dataclass(frozen=True, slots=True)
class Feedback:
    """A batch as the sources of a feed see it. `outcomes` has the rows of the distinct `items`, and the totals."""

    batch: Batch
    shown: Shown
    items: U64
    outcomes: Outcomes


class FeedSource(CandidateSource):
    """A source that only a feed has."""

    inputs = ()
    reason = "popular"

    def __init__(self, state: RecommenderState) -> None:
        super().__init__(state)
        if state.exposure is not None:
            self.exposure: Exposure = state.exposure
            self.click_inputs = tuple(self._click_inputs())

    def _click_inputs(self) -> Iterator[ClickInput]:
        raise NotImplementedError

    def feedback_updates(self, feedback: Feedback) -> Mapping[str, StateUpdate]:
        """Return the entries that a batch's views and clicks add to the rows that only this source reads."""
        del feedback
        return {}

    def most(self, requests: Requests, k: int) -> int:
        del requests, k
        return 0

    def propose(self, requests: Requests, k: int, pool: Pool, pull: Pull) -> Pull:
        del requests, k, pool
        return pull


class Promising(FeedSource):
    """The items with the highest click rates that the user has not been shown."""

    name = "promising"
    _LISTS, _LIMIT = 2, 48
    # The clicks that halve the listed rate of an item that is no longer shown, for example because it expired.
    _FADING_CLICKS = 10_000

    def _click_inputs(self) -> Iterator[ClickInput]:
        yield ClickInput("click rate of all items", 1.0)
        yield from (ClickInput(f"click rate {name}", 0.2) for name in _HALF_LIVES)
        yield from (ClickInput(f"expected clicks {name}") for name in ("2h", "ever"))

    def _keys(self) -> U64:
        return self.state.item_fids(np.arange(1, 1 + self._LISTS))

    def feedback_updates(self, feedback: Feedback) -> Mapping[str, StateUpdate]:
        outcomes = feedback.outcomes
        at = np.flatnonzero(outcomes.clicks[:-1] > 0)
        # The score must not depend on the mean rate, because a list keeps the scores of earlier times.
        scores = np.log2(outcomes.clicks[at] / (outcomes.views[at] + 10))
        scores += outcomes.clicks[-1] / self._FADING_CLICKS
        items = identities(feedback.items[at])
        keys = self._keys()[items % self._LISTS]
        return {PROMISING: StateUpdate(keys, entries_of(items + 1, scores))}

    def most(self, requests: Requests, k: int) -> int:
        del requests
        return min(max(self._LIMIT, 2 * k), self._LISTS * BEST_ITEMS)

    def propose(self, requests: Requests, k: int, pool: Pool, pull: Pull) -> Pull:
        assert requests.viewed is not None  # noqa: S101  # the requests of a feed have it
        listed = doubles(pull({PROMISING: self._keys()})[PROMISING]).reshape(-1, 2)
        best = listed[np.argsort(-listed[:, 1], kind="stable"), 0].astype(np.int64) - 1
        offered = np.tile(best, len(requests))
        owners = np.arange(len(requests)).repeat(len(best))
        offered[places_in(requests.viewed, owners, offered)[0]] = -1
        pool.add(offered.reshape(len(requests), -1), self.most(requests, k))
        return pull

    def describe(self, requests: Requests, listed: Listed, proposed: Pull, out: F32) -> Support:
        del requests, proposed
        assert listed.outcomes is not None  # noqa: S101  # a feed reads them
        mean, counts = listed.outcomes.mean_rate, listed.outcomes.decayed().T
        expected = counts[:, 0] * mean
        values = np.vstack(
            [(counts[:, 1] + SMOOTHING) / (expected + SMOOTHING), 1 + expected[1::3]]
        )
        out[0] = np.log(mean)
        np.take(np.log(values, dtype=np.float32), listed.places, axis=1, out=out[1:], mode="clip")
        # An item is promising rather than popular while it has few clicks, at a high rate.
        rates = (
            counts[-1, 1] / (counts[-1, 1, -1] + 10) * (values[4] > 2) * (counts[-1, 1] < 10)
        ).astype(np.float32)
        return Support(2 * rates[listed.places])


class NewItems(FeedSource):
    """A sample of the catalog that favors its newest items. It needs neither events nor attributes."""

    name, reason = "new", "new"

    def _click_inputs(self) -> Iterator[ClickInput]:
        yield ClickInput("has no events")

    def most(self, requests: Requests, k: int) -> int:
        del requests, k
        return ARRIVALS_READ

    def propose(self, requests: Requests, k: int, pool: Pool, pull: Pull) -> Pull:
        assert requests.seeds is not None  # noqa: S101  # the requests of a feed have them
        pool.add(self.exposure.arrivals(requests.seeds, pull), self.most(requests, k))
        return pull

    def describe(self, requests: Requests, listed: Listed, proposed: Pull, out: F32) -> Support:
        del requests, proposed
        out[0] = listed.counts[listed.places, -1] == 0
        # This exceeds the popularity of an item without events.
        return Support(out[0] * np.float32(0.05 / (listed.totals[COUNTS:].min() + 10)))


class IgnoredViews(FeedSource):
    """Proposes nothing, but describes how often the user was shown a candidate without clicking it."""

    name = "views"

    def _click_inputs(self) -> Iterator[ClickInput]:
        yield ClickInput("ignored views", -self.exposure.rules.demotion)
        yield from map(ClickInput, ("ignored views 1d", "views of the user"))

    def describe(self, requests: Requests, listed: Listed, proposed: Pull, out: F32) -> Support:
        del proposed
        viewed = requests.viewed
        assert viewed is not None  # noqa: S101  # the requests of a feed have it
        at, cells = places_in(viewed, listed.requests, listed.items)
        counts, owners = viewed.counts.reshape(-1)[cells], listed.requests[at]
        if self.state.repeats:
            clicked, own = places_in(requests, owners, listed.items[at])
            counts[clicked] = np.maximum(counts[clicked] - requests.counts.reshape(-1)[own], 0)
        ages_s = np.maximum(requests.now_s[owners] - viewed.times_s.reshape(-1)[cells], 0)
        out[:2] = 0
        # Further views add little, and a linear term would extrapolate from them.
        out[0, at] = ignored = np.minimum(counts * viewed.weights.reshape(-1)[cells], 3)
        out[1, at] = ignored / (1 + ages_s / _DAY_S)
        out[2] = np.log1p(np.minimum(viewed.events, 1_000) / 10)[listed.requests]
        return Support(np.zeros(len(listed.items), np.float32))


class Affinities(FeedSource):
    """Proposes nothing, but describes candidates by their attributes and by the request's context.

    An input compares clicks with those expected. Each attribute has one for its values, and each context feature
    has one for the item and one for each attribute. A numeric attribute is an input itself.
    """

    name = "affinities"

    def _click_inputs(self) -> Iterator[ClickInput]:
        self._attributes = [one for one in self.state.attributes if one.span is None]
        names = [one.name for one in self._attributes]
        for context in ("", *self.state.contexts):
            among = f" by {context}" if context else ""
            for name in ("the item", *names) if context else names:
                yield ClickInput(f"click rate of {name}{among}", 0.3)
        yield from (ClickInput(f"value of {one.name}") for one in self.state.numbers)

    def _keys(self, values: Sequence[FidColumn], contexts: U64) -> list[tuple[I64, U64]]:
        """Return the rows of each input, with the example of each. `values` has the item and its attributes."""
        salts = [0, *(one.salt for one in self._attributes)]
        found = []
        for context in (np.zeros(len(contexts), np.uint64), *contexts.T):
            for column, salt in zip(values, salts, strict=True):
                owners = owners_of(column)
                keys = self.exposure.keys(
                    context[owners] ^ np.uint64(salt), identities(column.fids)
                )
                found.append((owners, keys))
        return found[1:]  # the item alone has its own row

    def feedback_updates(self, feedback: Feedback) -> Mapping[str, StateUpdate]:
        batch, shown = feedback.batch, feedback.shown
        at = np.flatnonzero((shown.views + shown.clicks > 0) & ~is_anonymous(shown.items))
        values = [known_values(batch.columns[one.name].take(at)) for one in self._attributes]
        rows = self._keys([FidColumn(shown.items[at]), *values], self.state.contexts_in(batch)[at])
        if not rows:
            return {}
        owners, keys = map(np.concatenate, zip(*rows, strict=True))
        return {OUTCOMES: StateUpdate(keys, shown.entries()[at[owners]])}

    def describe(self, requests: Requests, listed: Listed, proposed: Pull, out: F32) -> Support:
        assert requests.contexts is not None  # noqa: S101  # the requests of a feed have them
        pull, state, rates = proposed, self.state, len(out) - len(self.state.numbers)
        for row, one in zip(out[rates:], state.numbers, strict=True):
            stored = pull({Attributes.table: state.item_fids(listed.distinct ^ one.salt)})
            ticks, low, high = stored[Attributes.table].view(np.uint32)[:, :3].T
            row[:] = np.where(ticks, (high << 24 | low).view(np.float32), np.nan)[listed.places]
        if rates:
            stored_ = (stored_values(state, one, listed.distinct, pull) for one in self._attributes)
            values = [FidColumn(listed.items.view(np.uint64))]
            values += [one.take(listed.places) for one in stored_]
            rows = self._keys(values, requests.contexts[listed.requests])
            out[:rates] = self._lifts(listed, rows, len(values), pull)
        return Support(np.zeros(len(listed.items), np.float32))

    def _lifts(
        self, listed: Listed, rows: list[tuple[I64, U64]], each: int, pull: Pull
    ) -> list[F64]:
        """Return the logarithm of clicks over expected clicks for each input. Each context has `each` of them."""
        assert listed.outcomes is not None  # noqa: S101  # a feed reads them
        own, mean, size = listed.outcomes, listed.outcomes.mean_rate, len(listed.items)
        pulled = Outcomes.of(pull({OUTCOMES: np.concatenate([keys for _, keys in rows])})[OUTCOMES])
        # Without a context, the mean rate is expected. With one, the rate without it is.
        rates = [((own.clicks + SMOOTHING) / (own.views + SMOOTHING / mean))[listed.places]]
        found, begin = [], 0
        for number, (owners, _) in enumerate(rows, 1):
            part = slice(begin, begin := begin + len(owners))
            expected = pulled.views[part] * (mean if number < each else rates[number % each])
            lifts = (pulled.clicks[part] + _GROUP_SMOOTHING) / (expected + _GROUP_SMOOTHING)
            if number < each:
                rates.append(mean * lifts)
            counts = np.maximum(np.bincount(owners, minlength=size), 1)
            found.append(np.bincount(owners, np.log(lifts), size) / counts)
        return found
