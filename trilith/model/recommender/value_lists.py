"""The base of the sources that find items by what they are, so that an item needs no event to be proposed.

Each value, such as a category, has two rows in the @best table: its newest items and its most popular ones.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.recommender.candidates import (
    CandidatePool,
    CandidateSource,
    SourceSupport,
    distinct_ids,
    hash_set_size,
)
from trilith.model.recommender.kernels.attributes import add_voted_candidates, sort_lists
from trilith.model.recommender.kernels.merges import COUNTS, FIRST, LATEST
from trilith.model.recommender.tables import (
    BEST,
    BEST_ITEMS,
    HALF_LIVES_S,
    as_float64,
    hash_id_pairs,
    pack_entries,
)
from trilith.ps.messages import StateUpdate

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64
    from trilith.model.features.enricher import Pull
    from trilith.model.recommender.candidates import Candidates, Events
    from trilith.model.recommender.requests import Requests
    from trilith.model.recommender.tables import ItemAttribute

# The parts of a history that candidates are compared with, and how a weight fades from one item to the next.
SPANS = ("the last item", "recent items", "all items")
LATEST_ITEMS = 50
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
_BY_RANK = (1 + np.arange(BEST_ITEMS) / 8) ** -0.5


def history_weights(requests: Requests, most: int) -> F32:
    """Return the weights of the users' latest items in each of SPANS, as float32[3, r, <= most] with sums of 1."""
    latest = requests.weights[:, :most]
    found = (latest * _FADING[..., : latest.shape[1]]).astype(np.float32)
    found /= np.maximum(np.add.reduce(found, axis=2, keepdims=True), 1e-9)
    return found


class ValueSource(CandidateSource):
    """A source that proposes the newest and the most popular items that share values with the user's items."""

    reason = "similar to {}"
    relates_items = True

    def max_candidates(self, requests: Requests, k: int) -> int:
        del requests
        return 2 * max(_LIMIT, k)

    def _item_list_updates(
        self, events: Events, values: list[tuple[ItemAttribute, I64, I64]], pull: Pull
    ) -> Mapping[str, StateUpdate]:
        """Return the entries that change the lists.

        values: For each attribute, indices into `events.distinct` and a value for each of them. Lists are sorted.
        """
        own = np.concatenate([items for _, items, _ in values])
        keys = np.concatenate(
            [self._item_list_ids(attribute, found) for attribute, _, found in values]
        ).reshape(-1)
        counts = events.counts[own]
        # See Popular.state_updates().
        popular = np.log2(counts[:, COUNTS + _POPULAR] + 1e-9)
        popular += counts[:, LATEST] / HALF_LIVES_S[_POPULAR]
        scores = np.column_stack([counts[:, FIRST], popular]).reshape(-1)
        items = events.distinct[own].repeat(2) + 1
        lists, places = np.unique(self.state.item_fids(keys), return_inverse=True)
        rows = as_float64(pull({BEST: lists})[BEST])
        lowest = np.where(rows[:, -2] > 0, rows[:, 1::2].min(axis=1), -np.inf)
        is_new = scores > lowest[places]
        may_start = [
            (np.bincount(owners)[owners] <= _MOST_STARTED)
            | (np.diff(owners, prepend=-1) != 0)
            | (not attribute.has_many)
            for attribute, owners, _ in values
        ]
        exists = rows[:, 0] > 0
        exists[places[np.concatenate(may_start).repeat(2)]] = True
        is_new &= exists[places]
        # A list that is not written needs no sync.
        at = np.flatnonzero(is_new)
        again, cells = np.nonzero(rows[places[at], ::2] == items[at, None])
        is_new[at[again]] = scores[at[again]] > rows[places[at[again]], 2 * cells + 1]
        return {BEST: StateUpdate(lists[places[is_new]], pack_entries(items, scores)[is_new])}

    def _add_top_candidates(
        self, lists: I64, liked: F32, k: int, pool: CandidatePool, pull: Pull
    ) -> None:
        """Add the items that rank highest in the lists of the values that each request likes most.

        liked: The values' weights, float32[r, attributes, LIKED_VALUES]. lists: Two list identities for each, or -1.
        """
        lists, places = distinct_ids(lists.ravel())
        rows = as_float64(pull({BEST: self.state.item_fids(lists)})[BEST])
        ranked = np.zeros((len(rows), BEST_ITEMS), np.int64)
        sort_lists(rows, np.empty(BEST_ITEMS), ranked)
        size = hash_set_size(liked.size // len(liked) * BEST_ITEMS)
        cells = np.empty(size, np.int64)
        offered = np.empty(size, np.int64)
        scratch = cells, np.empty(size, np.int32), offered, np.empty(size)
        votes = ranked, places, liked, _BY_RANK, max(_LIMIT, k)
        add_voted_candidates(pool.keys, pool.numbers, pool.items, pool.counts, *votes, *scratch)

    def _candidate_support(
        self, listed: Candidates, recent: F32, likeness: F32, causes: I64
    ) -> SourceSupport:
        """Return the support of candidates, given their likeness to the recent items and to all items."""
        shares = (listed.events * (2 / (listed.totals.item(-1) + 10))).astype(np.float32)
        # An item that a user would have been shown anyway is "popular", unless it is much like the user's.
        return SourceSupport(recent * (shares + np.float32(0.005)), causes, likeness)

    def _item_list_ids(self, attribute: ItemAttribute, values: I64) -> I64:
        """Return the identities of each value's two lists, as int64[..., 2]."""
        salts = np.array([attribute.salt, attribute.salt + 1], np.uint64)
        return hash_id_pairs(salts, values[..., None]).astype(np.int64)
