"""The candidate sources of a feed, which read its impressions. Only the click model gets their inputs.

The click model predicts a click from the sources' inputs. A source's write_features() fills one row of `out` for each
of its _click_inputs(), in that order, with one column for each candidate. It returns each candidate's *support*, and
the source with the most support supplies the reason that is reported for the item.
Items are given as identities, which are the low 48 bits of their feature IDs. The last row of any `outcomes` has the
views and clicks of all items. `listed.totals` has the event counts of all items, from the shortest half-life at index
COUNTS to the count without decay at index -1.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.features.attributes import Attributes
from trilith.model.features.entries import fids_to_values
from trilith.model.fids import is_anonymous
from trilith.ps.merge_rules import as_uint32
from trilith.ps.messages import StateUpdate
from trilith.recommend.model.candidates import (
    NUMBER_INPUT_PREFIX,
    AttributeValues,
    CandidateSource,
    ClickInput,
    SourceSupport,
)
from trilith.recommend.model.contexts import MOST_VALUES, context_fids, counted_values
from trilith.recommend.model.exposure import (
    ARRIVALS_READ,
    OUTCOMES,
    Exposure,
    Outcomes,
)
from trilith.recommend.model.kernels.attributes import write_groups
from trilith.recommend.model.kernels.feed import (
    write_click_lifts,
    write_click_rates,
    write_first_unseen,
    write_ignored_view_inputs,
    write_means,
)
from trilith.recommend.model.kernels.merges import COUNTS
from trilith.recommend.model.tables import (
    BEST_ITEMS,
    HALF_LIFE_NAMES,
    HALF_LIVES_S,
    PRIOR_EVENTS,
    PROMISING,
    as_float64,
    pack_entries,
)
from trilith.recommend.model.vector_source import read_item_vectors, vector_buckets

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.batch import Batch
    from trilith.model.features.enricher import Pull
    from trilith.recommend.model.candidates import CandidatePool, Candidates
    from trilith.recommend.model.exposure import Shown
    from trilith.recommend.model.requests import FeedRequests, Requests
    from trilith.recommend.model.tables import RecommenderState

# The factor of a number's logarithm. A regression shrinks the weights of inputs that vary little, and without the
# factor it would nearly ignore a number that was a logarithm already.
_NUMBER_FACTOR = 4
# The weight of a group's click rate in the log odds, before any training.
_AFFINITY_WEIGHT = 0.3


@dataclass(frozen=True, slots=True)
class Feedback:
    """A batch as the sources of a feed see it. `outcomes` has the rows of the distinct `items`, and the totals."""

    batch: Batch
    shown: Shown
    items: U64
    outcomes: Outcomes


class FeedSource(CandidateSource):
    """A source that only a feed has. propose() returns `pull`, so that write_features() can read more rows."""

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


class HighCtrItems(FeedSource):
    """The items with the highest click rates that the user has not been shown."""

    name = "promising"
    # The number of candidates for a small k.
    _LIMIT = 48
    # The imaginary views that smooth a listed rate.
    _VIEWS = 10
    # A promising item gets the support that this many events would give it as a popular item.
    _SUPPORT_EVENTS = 4
    # The clicks that halve the listed rate of an item that is no longer shown, for example because it expired.
    _FADING_CLICKS = 10_000

    def _click_inputs(self) -> Iterator[ClickInput]:
        yield ClickInput("click rate of all items", 1.0)
        yield ClickInput("click rate without outside events", 0.5)
        yield from (ClickInput(f"click rate {name}", 0.2) for name in HALF_LIFE_NAMES)
        yield from (ClickInput(f"expected clicks {name}") for name in HALF_LIFE_NAMES)

    def feedback_updates(self, feedback: Feedback) -> Mapping[str, StateUpdate]:
        outcomes = feedback.outcomes
        clicked = np.flatnonzero(outcomes.clicks[:-1] > 0)
        scores = self.list_scores(outcomes.clicks[clicked], clicked, outcomes)
        items = fids_to_values(feedback.items[clicked])
        # Even and odd identities have separate lists. A list stores each identity plus 1, because 0 marks an unused
        # entry.
        lists = self.state.high_ctr_list_keys[items % 2]
        return {PROMISING: StateUpdate(lists, pack_entries(items + 1, scores))}

    @classmethod
    def list_scores(cls, totals: F64, rows: I64, outcomes: Outcomes) -> F64:
        """Return the scores by which lists order some `rows` of `outcomes`, given their positive totals of a label.

        A score is the log2 of the total per view, plus a term that grows with the clicks of all items.
        """
        # The score must not depend on the mean rate, because a list keeps the scores of earlier times.
        scores: F64 = np.log2(totals / (outcomes.views[rows] + cls._VIEWS))
        # Scores rise with the clicks of all items, so old entries fall behind without being rewritten.
        scores += outcomes.clicks[-1] / cls._FADING_CLICKS
        return scores

    def max_candidates(self, requests: Requests, k: int) -> int:
        del requests
        return min(max(self._LIMIT, 2 * k), 2 * BEST_ITEMS)

    def propose(self, requests: Requests, k: int, pool: CandidatePool, pull: Pull) -> Pull:
        feed = _require_feed(requests)
        best = feed.promising
        offered = np.empty((len(requests), len(best)), np.int64)
        write_first_unseen(as_uint32(feed.views), feed.views.shape[1], best, offered.ravel())
        pool.add(offered, self.max_candidates(requests, k))
        return pull

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: Pull, out: F32
    ) -> SourceSupport:
        del requests, proposed
        assert listed.outcomes is not None  # noqa: S101  # a feed reads them
        support = self._SUPPORT_EVENTS / (listed.totals.item(-1) + PRIOR_EVENTS)
        strengths = np.empty(out.shape[1], np.float32)
        write_click_rates(
            listed.outcomes.rows.ravel(),
            HALF_LIVES_S,
            listed.outcomes.overall_ctr,
            listed.places,
            listed.events,
            support,
            out.ravel(),
            strengths,
        )
        return SourceSupport(strengths)


class NewItems(FeedSource):
    """A sample of the catalog that favors its newest items. It needs neither events nor attributes."""

    name = "new"
    reason = "new"
    # This exceeds the 0.02 imaginary events of write_shares(), so an item without events is "new", not "popular".
    _SUPPORT_EVENTS = 0.05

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
        out[0] = listed.events == 0
        support = self._SUPPORT_EVENTS / (listed.totals.item(COUNTS) + PRIOR_EVENTS)
        return SourceSupport(out[0] * np.float32(support))


class IgnoredViews(FeedSource):
    """Proposes nothing, but describes how often the user was shown a candidate without clicking it."""

    name = "views"

    def _click_inputs(self) -> Iterator[ClickInput]:
        yield ClickInput("ignored views", -self.exposure.rules.demotion)
        yield ClickInput("ignored views 1d")
        yield ClickInput("views of the user")

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: Pull, out: F32
    ) -> SourceSupport:
        del proposed
        views = _require_feed(requests).views

        # An item that the user has clicked can be a candidate only if users repeat items.
        clicks = np.zeros(len(listed.items), np.int64)
        if self.state.repeats:
            clicks = listed.own_counts(requests)

        write_ignored_view_inputs(
            as_uint32(views),
            views.shape[1],
            requests.now_s,
            listed.requests,
            listed.items,
            clicks,
            out.ravel(),
        )
        return SourceSupport(np.zeros(len(clicks), np.float32))


class Groups(NamedTuple):
    """The groups in which n pairs of a request and an item are counted, with one element for each membership.

    For example, showing a red item on a phone counts for the groups (item), (red), (item, phone) and (red, phone).
    Members are ordered by input, and then by pair. The first input is the item alone, and those of Affinities follow.

    keys: The key of each member's group.
    pairs: The index of each member's pair.
    parents: The member with the same value and no context.
    ends: Where the members of each input end. The first input has one member for each pair, so ends[0] is n.
    """

    keys: U64
    pairs: I64
    parents: I64
    ends: I64

    def means(self, values: F64) -> F64:
        """Average one value for each member, as float64[inputs, n]. The mean of no members is 0."""
        means = np.empty((len(self.ends), self.ends.item(0)))
        write_means(values, self.pairs, self.ends, means.ravel())
        return means


class Affinities(FeedSource):
    """Proposes nothing, but describes candidates by their attributes and by the request's context.

    An input compares clicks with those expected. Each attribute has one for its values, and each context feature
    has one for the item and one for each attribute. An input is the mean over all pairs of their values. A numeric
    attribute is an input itself.
    """

    name = "affinities"

    def __init__(self, state: RecommenderState) -> None:
        # A vector counts as a list of its hash buckets.
        self.attributes = [
            attribute._replace(has_many=True) if attribute.span else attribute
            for attribute in state.attributes
            if attribute.span is None or state.rates_vectors
        ]
        super().__init__(state)

        self._has_vectors = any(attribute.span for attribute in self.attributes)
        # The first salt stands for the item itself.
        self._salts = np.array([0, *(attribute.salt for attribute in self.attributes)])

        # The columns of context_fids() at which each context feature begins, and their end. Column -1 stands for no
        # context. For example, one ID and one list give [-1, 0, 1, 1 + MOST_VALUES].
        widths = [1] * (1 + len(state.contexts)) + [MOST_VALUES] * len(state.context_lists)
        self._bounds = np.cumsum([-1, *widths])

        # `_prefix` has the slot bits of the items' feature IDs. An identity XOR a mask is the key of a stored number.
        self._prefix = state.item_fids(np.zeros(1, np.int64)).view(np.int64).item()
        self._number_masks = state.item_fids(np.array([a.salt for a in state.numbers]))[:, None]

    def _click_inputs(self) -> Iterator[ClickInput]:
        names = [attribute.name for attribute in self.attributes]
        for name in names:
            yield ClickInput(f"click rate of {name}", _AFFINITY_WEIGHT)

        lists = (feature.name for feature in self.state.context_lists)
        for context in (*self.state.contexts, *lists):
            for name in ("the item", *names):
                yield ClickInput(f"click rate of {name} by {context}", _AFFINITY_WEIGHT)

        # Logged inputs are matched by name, and another feed on the same stream may use the other scale.
        scale = " on a log scale" if self.state.compresses_numbers else ""
        for attribute in self.state.numbers:
            yield ClickInput(f"{NUMBER_INPUT_PREFIX}{attribute.name}{scale}")

    def example_groups(self, batch: Batch, items: U64, rows: I64) -> Groups:
        """Return the groups of some of a batch's examples, given the items of all."""
        values = AttributeValues.from_columns([counted_values(batch, a) for a in self.attributes])
        contexts = context_fids(self.state, batch)
        return self._groups(fids_to_values(items[rows]), values, rows, contexts, rows)

    def candidate_groups(self, requests: Requests, listed: Candidates, pull: Pull) -> Groups:
        """Return the groups of candidates, by their stored attributes."""
        values = self._with_vector_buckets(listed, pull) if self._has_vectors else listed.values
        contexts = _require_feed(requests).contexts
        return self._groups(listed.items, values, listed.places, contexts, listed.requests)

    def _with_vector_buckets(self, listed: Candidates, pull: Pull) -> AttributeValues:
        """Return the values of all attributes. Those of `listed` lack the vectors."""
        stored = FidColumn(listed.values.values.view(np.uint64), listed.values.offsets)
        size = len(listed.distinct)

        # `stored` has `size` consecutive lists for each attribute that is no vector. Only a vector has a `span`.
        columns = []
        begin = 0
        for attribute in self.attributes:
            if attribute.span:
                vectors = read_item_vectors(self.state, attribute, listed.distinct, pull)
                columns.append(vector_buckets(vectors))
            else:
                columns.append(stored.slice(slice(begin, begin + size)))
                begin += size
        return AttributeValues.from_columns(columns)

    def _groups(
        self, items: I64, values: AttributeValues, places: I64, contexts: U64, requests: I64
    ) -> Groups:
        """Return the groups of n pairs. Pair i has the values of item places[i], and contexts[requests[i]]."""
        item_arguments = items, values.values, values.offsets, places, self._salts
        context_arguments = np.ascontiguousarray(contexts).view(np.int64), requests, self._bounds
        ends = np.empty(len(self._salts) * (len(self._bounds) - 1), np.int64)

        # This capacity is too small only if requests share candidates. The kernel returns the size that it needs.
        capacity = (len(items) + len(values.values)) * (1 + contexts.shape[1])
        while True:
            out = np.empty((3, capacity), np.int64)
            size = write_groups(*item_arguments, *context_arguments, self._prefix, out, ends)
            if size <= capacity:
                return Groups(
                    keys=out[0, :size].view(np.uint64),
                    pairs=out[1, :size],
                    parents=out[2, :size],
                    ends=ends,
                )
            capacity = size

    def feedback_updates(self, feedback: Feedback) -> Mapping[str, StateUpdate]:
        shown = feedback.shown
        rows = np.flatnonzero((shown.views + shown.clicks > 0) & ~is_anonymous(shown.items))
        groups = self.example_groups(feedback.batch, shown.items, rows)

        # The first members are the items alone, which Exposure counts.
        members = slice(len(rows), None)
        entries = shown.to_update_entries()[rows[groups.pairs[members]]]
        return {OUTCOMES: StateUpdate(groups.keys[members], entries)}

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: Pull, out: F32
    ) -> SourceSupport:
        pull = proposed
        # The first rows of `out` get the click rates, and the others the numeric attributes.
        rate_inputs = len(out) - len(self.state.numbers)
        outcomes = listed.outcomes
        assert outcomes is not None  # noqa: S101  # a feed reads them

        if self.state.numbers:
            numbers = self.compress_numbers(self.stored_numbers(listed.distinct, pull))
            out[rate_inputs:] = numbers.take(listed.places, axis=1)

        if rate_inputs:
            groups = self.candidate_groups(requests, listed, pull)
            # The first members are the items alone, whose rows are in `outcomes` and which give no input.
            candidate_count = out.shape[1]
            rows = as_float64(pull({OUTCOMES: groups.keys[candidate_count:]})[OUTCOMES])
            lifts = np.empty(len(groups.keys))
            scratch = np.empty(len(lifts))
            write_click_lifts(
                outcomes.rows.ravel(),
                listed.places,
                rows.ravel(),
                groups.parents,
                outcomes.overall_ctr,
                scratch,
                lifts,
            )
            out[:rate_inputs] = groups.means(np.log(lifts))[1:]
        return SourceSupport(np.zeros(len(listed.items), np.float32))

    def compress_numbers(self, numbers: F32) -> F32:
        """Return numeric attributes as inputs for log odds or a log amount. Zero and negative numbers are valid.

        With a plain price, predictions would grow exponentially up to the regression's bound on inputs, and all
        prices above that bound would look alike.
        """
        return _NUMBER_FACTOR * np.arcsinh(numbers) if self.state.compresses_numbers else numbers

    def stored_numbers(self, items: I64, pull: Pull) -> F32:
        """Return the numeric attributes of some identities as float32[any, n], with NaN for missing ones."""
        keys = items.view(np.uint64) ^ self._number_masks
        if not keys.size:
            return np.empty(keys.shape, np.float32)

        # Word 0 of a stored attribute is nonzero. Words 1 and 2 hold a number's low 24 bits and its high bits.
        words = pull({Attributes.table: keys.ravel()})[Attributes.table].view(np.uint32)
        numbers = (words[:, 2] << 24 | words[:, 1]).view(np.float32)
        return np.where(words[:, 0], numbers, np.float32(np.nan)).reshape(keys.shape)
