"""The base class of the content-based sources, which can propose an item before it has any event.

Each value, such as a category, has two rows in the @best table: its newest items and its most popular ones.

Such a row lists float64 pairs: an item's identity (the low 48 bits of its feature ID) plus 1, or 0 if the entry is
unused, and a score. The score of a new item is the time of its first event (FIRST).

In shapes, r counts the requests. A history lists its newest item first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ps.messages import StateUpdate
from trilith.recommend.model.candidates import (
    CandidatePool,
    CandidateSource,
    SourceSupport,
    distinct_ids,
    hash_set_size,
)
from trilith.recommend.model.kernels.attributes import add_voted_candidates, sort_lists
from trilith.recommend.model.kernels.merges import COUNTS, FIRST, LATEST
from trilith.recommend.model.tables import (
    BEST,
    BEST_ITEMS,
    HALF_LIVES_S,
    PRIOR_EVENTS,
    admission_scores,
    as_float64,
    hash_id_pairs,
    pack_entries,
    popularity_scores,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, Bool
    from trilith.model.features.enricher import Pull
    from trilith.recommend.model.candidates import Candidates, Events
    from trilith.recommend.model.requests import Requests
    from trilith.recommend.model.tables import ItemAttribute

# The parts of a history that candidates are compared with.
SPANS = ("the last item", "recent items", "all items")
LATEST_ITEMS = 50
# The factor of each history item in each span, [3, 1, LATEST_ITEMS]. With each step back, it fades by 0, 0.7 or 0.97.
_FADING = np.array([0, 0.7, 0.97], np.float32)[:, None, None] ** np.arange(LATEST_ITEMS)
# The index in HALF_LIVES_S of the popularity within a value: 14 days.
_POPULAR = 3
# The candidates that a request takes from the lists of new items, and from those of popular items.
_LIMIT = 25
# The values of one attribute whose lists a request reads.
LIKED_VALUES = 4
# An item with more values than this, such as the words of a text, starts the lists of only its lowest hash.
# Two items share that value as often as they overlap (MinHash), and rare words then need no rows.
_MOST_STARTED = 12
# The weight of an item's vote, by its rank in a list.
_BY_RANK = (1 + np.arange(BEST_ITEMS) / 8) ** -0.5
# The support of an item that has no events and is exactly like the user's recent items.
_SUPPORT_WITHOUT_EVENTS = np.float32(0.005)


class ItemValues(NamedTuple):
    """The values of one attribute in a batch, ordered by item. The values of a list are sorted.

    items: For each value, the index of its item in Events.distinct.
    """

    attribute: ItemAttribute
    items: I64
    values: I64

    def may_start_list(self) -> Bool:
        """Return a mask of the values that get lists if they have none yet. See _MOST_STARTED."""
        has_few_values = np.bincount(self.items)[self.items] <= _MOST_STARTED
        is_lowest_value = np.diff(self.items, prepend=-1) != 0
        may_start: Bool = has_few_values | is_lowest_value | (not self.attribute.has_many)
        return may_start


def history_weights(requests: Requests, most: int) -> F32:
    """Return the weights of the users' latest items in each of SPANS, as float32[3, r, <= most] with sums of 1."""
    latest = requests.weights[:, :most]
    weights = (latest * _FADING[..., : latest.shape[1]]).astype(np.float32)
    weights /= np.maximum(np.add.reduce(weights, axis=2, keepdims=True), 1e-9)
    return weights


class ValueSource(CandidateSource):
    """A source that proposes the newest and the most popular items that share values with the user's items."""

    reason = "similar to {}"
    relates_items = True

    def max_candidates(self, requests: Requests, k: int) -> int:
        del requests
        return 2 * max(_LIMIT, k)

    def _item_list_updates(
        self, events: Events, values: list[ItemValues], pull: Pull
    ) -> Mapping[str, StateUpdate]:
        """Return the entries that change the lists, given the values of each attribute."""
        # Each value of an item offers two entries, which alternate: for the newest items, and for the popular ones.
        owners = np.concatenate([part.items for part in values])
        list_ids = [self._item_list_ids(part.attribute, part.values) for part in values]
        offered_fids = self.state.item_fids(np.concatenate(list_ids).reshape(-1))
        counts = events.counts[owners]
        popularity = popularity_scores(
            counts[:, COUNTS + _POPULAR], counts[:, LATEST], HALF_LIVES_S[_POPULAR]
        )
        scores = np.column_stack([counts[:, FIRST], popularity]).reshape(-1)
        items = events.distinct[owners].repeat(2) + 1

        list_fids, places = np.unique(offered_fids, return_inverse=True)
        rows = as_float64(pull({BEST: list_fids})[BEST])
        stored_items = rows[:, ::2]
        stored_scores = rows[:, 1::2]

        # An entry is written if its list exists or starts in this batch, and its score is high enough to enter.
        # `will_exist` has one element for each list, and `places` maps each offered entry to its list.
        may_start = np.concatenate([part.may_start_list() for part in values]).repeat(2)
        will_exist = stored_items[:, 0] > 0
        will_exist[places[may_start]] = True
        is_written = will_exist[places] & (scores > admission_scores(rows)[places])

        # A listed item is written again only with a higher score, because an unchanged list needs no sync.
        # Entry listed[i] finds its own item in column columns[i] of its list.
        offered = np.flatnonzero(is_written)
        matched, columns = np.nonzero(stored_items[places[offered]] == items[offered, None])
        listed = offered[matched]
        is_written[listed] = scores[listed] > stored_scores[places[listed], columns]

        entries = pack_entries(items, scores)[is_written]
        return {BEST: StateUpdate(list_fids[places[is_written]], entries)}

    def _add_top_candidates(
        self, lists: I64, liked: F32, k: int, pool: CandidatePool, pull: Pull
    ) -> None:
        """Add the items that rank highest in the lists of the values that each request likes most.

        liked: The values' weights, float32[r, attributes, LIKED_VALUES]. lists: Two list identities for each, or -1.
        """
        distinct_lists, places = distinct_ids(lists.ravel())
        rows = as_float64(pull({BEST: self.state.item_fids(distinct_lists)})[BEST])
        ranked = np.zeros((len(rows), BEST_ITEMS), np.int64)
        sort_lists(rows, np.empty(BEST_ITEMS), ranked)

        values_per_request = liked.size // len(liked)
        size = hash_set_size(values_per_request * BEST_ITEMS)
        # These are the kernel's `cells`, `tree`, `offered` and `votes`.
        scratch = (
            np.empty(size, np.int64),
            np.empty(size, np.int32),
            np.empty(size, np.int64),
            np.empty(size),
        )
        add_voted_candidates(
            pool.keys,
            pool.numbers,
            pool.items,
            pool.counts,
            ranked,
            places,
            liked,
            _BY_RANK,
            max(_LIMIT, k),
            *scratch,
        )

    def _candidate_support(
        self, listed: Candidates, recent: F32, likeness: F32, causes: I64
    ) -> SourceSupport:
        """Return the support of candidates, given their likeness to the recent items and to all items.

        recent, likeness: Those two likenesses, float32[n].
        causes: For each candidate, the place in the history of the item that its reason names.
        """
        # The strongest support gives a candidate's reason. This one is about recent * 2 * the item's share of all
        # events. It thus exceeds that share, and beats the reason "popular", if `recent` is at least one half.
        # The last count in `totals` is the one that never decays.
        all_events = listed.totals.item(-1) + PRIOR_EVENTS
        doubled_shares = (listed.events * (2 / all_events)).astype(np.float32)
        return SourceSupport(recent * (doubled_shares + _SUPPORT_WITHOUT_EVENTS), causes, likeness)

    def _item_list_ids(self, attribute: ItemAttribute, values: I64) -> I64:
        """Return the identities of each value's two lists, as int64[..., 2]."""
        salts = np.array([attribute.salt, attribute.salt + 1], np.uint64)
        return hash_id_pairs(salts, values[..., None]).astype(np.int64)
