"""The candidate sources of a feed, which read its impressions. Only the click model gets their inputs."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.features.attributes import Attributes
from trilith.model.features.entries import fids_to_values
from trilith.model.fids import is_anonymous
from trilith.model.recommender.attribute_source import (
    example_index_per_value,
    read_attribute_values,
)
from trilith.model.recommender.candidates import CandidateSource, ClickInput, SourceSupport
from trilith.model.recommender.contexts import MOST_VALUES, context_fids, counted_values
from trilith.model.recommender.exposure import (
    ARRIVALS_READ,
    OUTCOMES,
    Exposure,
    Outcomes,
)
from trilith.model.recommender.kernels.feed import (
    SMOOTHING,
    write_click_rates,
    write_first_unseen,
    write_ignored_view_inputs,
)
from trilith.model.recommender.kernels.merges import COUNTS
from trilith.model.recommender.tables import BEST_ITEMS, HALF_LIVES_S, PROMISING, pack_entries
from trilith.model.recommender.vector_source import read_item_vectors, vector_buckets
from trilith.ps.merge_rules import as_uint32
from trilith.ps.messages import StateUpdate

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.batch import Batch
    from trilith.model.features.enricher import Pull
    from trilith.model.recommender.candidates import CandidatePool, Candidates
    from trilith.model.recommender.exposure import Shown
    from trilith.model.recommender.requests import FeedRequests, Requests
    from trilith.model.recommender.tables import RecommenderState

# The imaginary clicks that smooth the click rate of an attribute's value or of a context.
_GROUP_SMOOTHING = 3.0
_HALF_LIVES = ("10m", "2h", "1d", "14d", "ever")
_TWICE = math.log(2)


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
        if (exposure := Exposure.from_feed_state(state)) is not None:
            self.exposure: Exposure = exposure
            self.click_inputs = tuple(self._click_inputs())

    def _click_inputs(self) -> Iterator[ClickInput]:
        raise NotImplementedError

    def feedback_updates(self, feedback: Feedback) -> Mapping[str, StateUpdate]:
        """Return the entries that a batch's views and clicks add to the rows that only this source reads."""
        del feedback
        return {}

    def max_candidates(self, requests: Requests, k: int) -> int:
        del requests, k
        return 0

    def propose(self, requests: Requests, k: int, pool: CandidatePool, pull: Pull) -> Pull:
        del requests, k, pool
        return pull


def _require_feed(requests: Requests) -> FeedRequests:
    assert requests.feed is not None  # noqa: S101  # see Retrieval.with_feed_inputs()
    return requests.feed


# All requests between two model versions read the same lists.
@lru_cache(maxsize=4)
def _items_by_score(lists: bytes) -> I64:
    """Return the identities in rows of the @promising table, best first."""
    listed = np.frombuffer(lists).reshape(-1, 2)
    listed = listed[listed[:, 0] > 0]
    return np.asarray(listed[np.argsort(-listed[:, 1], kind="stable"), 0] - 1, np.int64)


class HighCtrItems(FeedSource):
    """The items with the highest click rates that the user has not been shown."""

    name = "promising"
    # The imaginary views that smooth a listed rate.
    _LIMIT, _VIEWS = 48, 10
    # The clicks that halve the listed rate of an item that is no longer shown, for example because it expired.
    _FADING_CLICKS = 10_000

    def _click_inputs(self) -> Iterator[ClickInput]:
        yield ClickInput("click rate of all items", 1.0)
        yield ClickInput("click rate without outside events", 0.5)
        yield from (ClickInput(f"click rate {name}", 0.2) for name in _HALF_LIVES)
        yield from (ClickInput(f"expected clicks {name}") for name in _HALF_LIVES)

    def feedback_updates(self, feedback: Feedback) -> Mapping[str, StateUpdate]:
        outcomes = feedback.outcomes
        at = np.flatnonzero(outcomes.clicks[:-1] > 0)
        scores = self.list_scores(outcomes.clicks[at], at, outcomes)
        items = fids_to_values(feedback.items[at])
        return {
            PROMISING: StateUpdate(
                self.state.high_ctr_list_keys[items % 2], pack_entries(items + 1, scores)
            )
        }

    @classmethod
    def list_scores(cls, totals: F64, at: I64, outcomes: Outcomes) -> F64:
        """Return the listed scores of the items `at`, given their positive totals of a label."""
        # The score must not depend on the mean rate, because a list keeps the scores of earlier times.
        scores: F64 = np.log2(totals / (outcomes.views[at] + cls._VIEWS))
        scores += outcomes.clicks[-1] / cls._FADING_CLICKS
        return scores

    def max_candidates(self, requests: Requests, k: int) -> int:
        del requests
        return min(max(self._LIMIT, 2 * k), 2 * BEST_ITEMS)

    def propose(self, requests: Requests, k: int, pool: CandidatePool, pull: Pull) -> Pull:
        feed = _require_feed(requests)
        best = _items_by_score(feed.promising.tobytes())
        offered = np.empty((len(requests), len(best)), np.int64)
        write_first_unseen(as_uint32(feed.views), feed.views.shape[1], best, offered.reshape(-1))
        pool.add(offered, self.max_candidates(requests, k))
        return pull

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: Pull, out: F32
    ) -> SourceSupport:
        del requests, proposed
        assert listed.outcomes is not None  # noqa: S101  # a feed reads them
        rows, mean = listed.outcomes.rows.reshape(-1), listed.outcomes.overall_ctr
        out[0] = math.log(mean)
        write_click_rates(rows, HALF_LIVES_S, np.array([mean]), listed.places, out[2:].reshape(-1))
        # The fewer outside events an item has, the more its click rate tells.
        ever, own = (
            out[1 + len(_HALF_LIVES)],
            (listed.outcomes.clicks[:-1] + 1) / (listed.counts[:, -1] + 1),
        )
        out[1] = ever * np.minimum(own, 1)[listed.places]
        # An item is promising rather than popular if it has twice the clicks that it should, and these are few.
        is_promising = (ever > _TWICE) & (out[-1] < 1)
        return SourceSupport(is_promising * np.float32(4 / (listed.totals[-1] + 10)))


class NewItems(FeedSource):
    """A sample of the catalog that favors its newest items. It needs neither events nor attributes."""

    name, reason = "new", "new"

    def _click_inputs(self) -> Iterator[ClickInput]:
        yield ClickInput("has no events")

    def max_candidates(self, requests: Requests, k: int) -> int:
        del requests, k
        return ARRIVALS_READ

    def propose(self, requests: Requests, k: int, pool: CandidatePool, pull: Pull) -> Pull:
        del k
        feed = _require_feed(requests)
        pool.add(self.exposure.sample_new_items(feed.seeds, feed.arrivals, pull), ARRIVALS_READ)
        return pull

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: Pull, out: F32
    ) -> SourceSupport:
        del requests, proposed
        out[0] = listed.counts[listed.places, -1] == 0
        # This exceeds the popularity of an item without events.
        return SourceSupport(out[0] * np.float32(0.05 / (listed.totals[COUNTS] + 10)))


class IgnoredViews(FeedSource):
    """Proposes nothing, but describes how often the user was shown a candidate without clicking it."""

    name = "views"

    def _click_inputs(self) -> Iterator[ClickInput]:
        yield ClickInput("ignored views", -self.exposure.rules.demotion)
        yield from map(ClickInput, ("ignored views 1d", "views of the user"))

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: Pull, out: F32
    ) -> SourceSupport:
        del proposed
        views, clicks = _require_feed(requests).views, np.zeros(len(listed.items), np.int64)
        if self.state.repeats:
            owners, ages = np.nonzero(requests.items >= 0)
            had, candidates = listed.find(owners, requests.items[owners, ages])
            clicks[candidates] = requests.counts[owners[had], ages[had]]
        pairs = listed.requests, listed.items, clicks
        write_ignored_view_inputs(
            as_uint32(views), views.shape[1], requests.now_s, *pairs, out.reshape(-1)
        )
        return SourceSupport(np.zeros(len(clicks), np.float32))


class _RateRows(NamedTuple):
    """The rows behind one input: their keys, with the example and the index of the attribute's value of each."""

    keys: U64
    examples: I64
    values: I64 | slice


class Affinities(FeedSource):
    """Proposes nothing, but describes candidates by their attributes and by the request's context.

    An input compares clicks with those expected. Each attribute has one for its values, and each context feature
    has one for the item and one for each attribute. An input is the mean over all pairs of their values. A numeric
    attribute is an input itself.
    """

    name = "affinities"

    def _click_inputs(self) -> Iterator[ClickInput]:
        self.attributes = [
            attribute._replace(has_many=True) if attribute.span else attribute
            for attribute in self.state.attributes
            if attribute.span is None or self.state.rates_vectors
        ]
        names = [attribute.name for attribute in self.attributes]
        lists = (feature.name for feature in self.state.context_lists)
        for context in ("", *self.state.contexts, *lists):
            among = f" by {context}" if context else ""
            for name in ("the item", *names) if context else names:
                yield ClickInput(f"click rate of {name}{among}", 0.3)
        yield from (ClickInput(f"value of {attribute.name}") for attribute in self.state.numbers)

    def input_row_keys(self, values: Sequence[FidColumn], contexts: U64) -> list[_RateRows]:
        """Return the rows of each input. `values` has the item and its attributes."""
        salts = [0, *(attribute.salt for attribute in self.attributes)]
        columns = [
            (np.uint64(salt), example_index_per_value(column), fids_to_values(column.fids))
            for column, salt in zip(values, salts, strict=True)
        ]
        singles = len(self.state.contexts)
        rows = [
            _RateRows(self.exposure.keys(context[owners] ^ salt, ids), owners, slice(None))
            for context in (np.zeros(len(contexts), np.uint64), *contexts.T[:singles])
            for salt, owners, ids in columns
        ]
        for number in range(len(self.state.context_lists)):
            padded = contexts[:, singles + number * MOST_VALUES :][:, :MOST_VALUES]
            for salt, owners, ids in columns:
                at, cells = np.nonzero(padded[owners])
                keys = self.exposure.keys(padded[owners[at], cells] ^ salt, ids[at])
                rows.append(_RateRows(keys, owners[at], at))
        return rows[1:]  # the item alone has its own row

    def feedback_updates(self, feedback: Feedback) -> Mapping[str, StateUpdate]:
        batch, shown = feedback.batch, feedback.shown
        at = np.flatnonzero((shown.views + shown.clicks > 0) & ~is_anonymous(shown.items))
        values = [counted_values(batch, attribute).take(at) for attribute in self.attributes]
        rows = self.input_row_keys(
            [FidColumn(shown.items[at]), *values], context_fids(self.state, batch)[at]
        )
        if not rows:
            return {}
        keys = np.concatenate([part.keys for part in rows])
        owners = np.concatenate([part.examples for part in rows])
        return {OUTCOMES: StateUpdate(keys, shown.to_update_entries()[at[owners]])}

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: Pull, out: F32
    ) -> SourceSupport:
        pull, rates = proposed, len(out) - len(self.state.numbers)
        if self.state.numbers:
            out[rates:] = self.stored_numbers(listed.distinct, pull)[:, listed.places]
        if rates:
            values = self.stored_values(listed, pull)
            rows = self.input_row_keys(values, _require_feed(requests).contexts[listed.requests])
            out[:rates] = self._log_click_lifts(listed, rows, len(values), pull)
        return SourceSupport(np.zeros(len(listed.items), np.float32))

    def stored_numbers(self, items: I64, pull: Pull) -> F32:
        """Return the numeric attributes of some identities as float32[any, n], with NaN for missing ones."""
        numbers = np.empty((len(self.state.numbers), len(items)), np.float32)
        for row, attribute in zip(numbers, self.state.numbers, strict=True):
            stored = pull({Attributes.table: self.state.item_fids(items ^ attribute.salt)})
            ticks, low, high = stored[Attributes.table].view(np.uint32)[:, :3].T
            row[:] = np.where(ticks, (high << 24 | low).view(np.float32), np.nan)
        return numbers

    def stored_values(self, listed: Candidates, pull: Pull) -> list[FidColumn]:
        """Return the candidates' items, followed by their values of each of `attributes`."""
        stored = (
            vector_buckets(read_item_vectors(self.state, attribute, listed.distinct, pull))
            if attribute.span
            else read_attribute_values(self.state, attribute, listed.distinct, pull)
            for attribute in self.attributes
        )
        items = FidColumn(listed.items.view(np.uint64))
        return [items, *(column.take(listed.places) for column in stored)]

    def _log_click_lifts(
        self, listed: Candidates, rows: list[_RateRows], per_context: int, pull: Pull
    ) -> list[F64]:
        """Return the logarithm of clicks over expected clicks for each input. Each context has `per_context` of them."""
        assert listed.outcomes is not None  # noqa: S101  # a feed reads them
        own, mean, size = listed.outcomes, listed.outcomes.overall_ctr, len(listed.items)
        pulled = Outcomes.from_rows(
            pull({OUTCOMES: np.concatenate([part.keys for part in rows])})[OUTCOMES]
        )
        # Without a context, the mean rate is expected. With one, the rate without it is.
        rates = [((own.clicks + SMOOTHING) / (own.views + SMOOTHING / mean))[listed.places]]
        found, begin = [], 0
        for number, (_, owners, values) in enumerate(rows, 1):
            part = slice(begin, begin := begin + len(owners))
            expected = pulled.views[part] * (
                mean if number < per_context else rates[number % per_context][values]
            )
            lifts = (pulled.clicks[part] + _GROUP_SMOOTHING) / (expected + _GROUP_SMOOTHING)
            if number < per_context:
                rates.append(mean * lifts)
            counts = np.maximum(np.bincount(owners, minlength=size), 1)
            found.append(np.bincount(owners, np.log(lifts), size) / counts)
        return found
