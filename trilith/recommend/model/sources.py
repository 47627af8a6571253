"""The candidate sources: popular items, the user's own items, and items that co-occur with the user's.

Each source first adds candidates to a shared pool in propose(). Its write_features() then gets the result of that
call, and fills `out` with one row for each of its `inputs` and one column for each final candidate.
Items are given as identities, which are the low 48 bits of their feature IDs. A row of @best lists float64 pairs of
an identity plus 1 (0 if unused) and a score. A row of @items has the first event's time plus 1 (FIRST, which is 0 for
a missing item), the latest event's time (LATEST), and from COUNTS on, one decayed count for each half-life.

The pool's `items` is a matrix with one row for each request, and a *pool cell* is an index into the flattened matrix.
In write_features(), `listed` holds the final candidates, ordered by request:

- `requests` and `cells` have each candidate's request and pool cell.
- `offsets` has the index at which each request's candidates begin, followed by their total number.
- `counts` has the @items rows of the distinct items, and `places` each candidate's index among those rows.
- `totals` is the @items row of all items together.

A source writes raw values. The ranker reads each as (log2(value + floor) - middle) / scale, with the numbers of its
RankerInput. write_features() returns a SourceSupport, whose strength is roughly the probability that each candidate
is the user's next item. The source with the largest strength gives the candidate's `reason`.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ps.merge_rules import as_uint32
from trilith.ps.messages import StateUpdate
from trilith.recommend.model.attribute_source import SharedAttributes
from trilith.recommend.model.candidates import (
    CandidateSource,
    RankerInput,
    SourceSupport,
    distinct_ids,
)
from trilith.recommend.model.feed_sources import Affinities, HighCtrItems, IgnoredViews, NewItems
from trilith.recommend.model.kernels.candidates import (
    SUMS,
    add_neighbor_candidates,
    write_neighbor_inputs,
)
from trilith.recommend.model.kernels.inputs import write_pauses, write_popularity, write_shares
from trilith.recommend.model.kernels.merges import COUNTS, FIRST, LATEST
from trilith.recommend.model.tables import (
    BEST,
    BEST_ITEMS,
    HALF_LIFE_NAMES,
    HALF_LIVES_S,
    ITEMS,
    NEIGHBORS,
    admission_scores,
    as_float64,
    pack_entries,
    popularity_scores,
)
from trilith.recommend.model.vector_source import NearVectors

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from trilith.base.arrays import F32, F64, I32, I64, U64
    from trilith.model.features.enricher import Pull
    from trilith.recommend.model.candidates import CandidatePool, Candidates, Events
    from trilith.recommend.model.requests import Requests
    from trilith.recommend.model.tables import RecommenderState


def event_shares(counts: F64, totals: F64) -> F64:
    """Return each item's share of all events, as float64[half-lives, n]."""
    shares = np.empty((len(HALF_LIVES_S), len(counts)))
    write_shares(counts.ravel(), totals, HALF_LIVES_S, shares.ravel())
    return shares


# Successive requests mostly read the same popular items, so these two functions take bytes and are cached.
@lru_cache(maxsize=4)
def _distinct_top_items(lists: bytes) -> I64:
    """Return the distinct identities in rows of the @best table."""
    items = np.unique(np.frombuffer(lists)[::2]).astype(np.int64) - 1
    return items[items >= 0]


@lru_cache(maxsize=4)
def _order_by_popularity(counts: bytes) -> I64:
    """Order rows of the @items table by their summed shares. The last row has the totals."""
    rows = np.frombuffer(counts).copy().reshape(-1, COUNTS + len(HALF_LIVES_S))
    shares = np.where(rows[:-1, FIRST] > 0, event_shares(rows[:-1], rows[-1]).sum(axis=0), 0)
    return np.argsort(-shares, kind="stable")


class Popular(CandidateSource):
    """The items with the largest shares of recent events, summed over half-lives from 10 minutes to forever."""

    inputs = (
        *(
            RankerInput(f"share {name}", floor=1e-6, middle=-10, scale=3)
            for name in HALF_LIFE_NAMES
        ),
        RankerInput("age", floor=60, middle=18, scale=4),
        RankerInput("time since the last event", floor=1, middle=13, scale=4),
    )
    name = "popular"
    reason = "popular"
    # The number of candidates for a small k.
    _LIMIT = 50

    def __init__(self, state: RecommenderState) -> None:
        super().__init__(state)
        self._keys: U64 = np.concatenate(
            [state.global_row_key(f"popular {n}") for n in HALF_LIFE_NAMES]
        )
        self._totals_key = state.global_row_key("all")
        # The ranked items, and the model version that they were read from.
        self._ranked_items: I64 = np.empty(0, np.int64)
        self._version: object = None

    def state_updates(self, events: Events, pull: Pull) -> Mapping[str, StateUpdate]:
        scores = popularity_scores(
            events.counts[:, COUNTS:], events.counts[:, LATEST, None], HALF_LIVES_S
        )
        best = as_float64(pull({BEST: self._keys})[BEST])
        # `scores` is [items, half-lives], and each half-life has its own list.
        items, lists = np.nonzero(scores > admission_scores(best))
        entries = pack_entries(events.distinct[items] + 1, scores[items, lists])
        return {BEST: StateUpdate(self._keys[lists], entries)}

    def global_keys(self) -> Iterable[tuple[str, U64]]:
        return [(BEST, self._keys)]

    def request_keys(self, requests: Requests, pull: Pull) -> Iterable[tuple[str, U64]]:
        del requests
        items = _distinct_top_items(pull({BEST: self._keys})[BEST].tobytes())
        return (ITEMS, self.state.item_fids(items)), (ITEMS, self._totals_key)

    def max_candidates(self, requests: Requests, k: int) -> int:
        # Spare candidates replace those that turn out to be seen items that have left the user's history.
        spare = 0 if self.state.repeats else min(max(requests.forgotten.tolist()), 2 * self._LIMIT)
        wanted = max(self._LIMIT, 2 * k) + spare
        list_capacity = len(self._keys) * BEST_ITEMS
        return min(wanted, list_capacity)

    def propose(self, requests: Requests, k: int, pool: CandidatePool, pull: Pull) -> None:
        # Only serving sets a version. In training it is None, so each batch ranks the items again.
        if requests.version is None or requests.version is not self._version:
            items = _distinct_top_items(pull({BEST: self._keys})[BEST].tobytes())
            rows = pull({ITEMS: np.append(self.state.item_fids(items), self._totals_key)})[ITEMS]
            self._ranked_items = items[_order_by_popularity(rows.tobytes())]
            self._version = requests.version
        pool.add(self._ranked_items[None], self.max_candidates(requests, k))

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: None, out: F32
    ) -> SourceSupport:
        del proposed
        shares = event_shares(listed.counts, listed.totals)
        mean_shares = np.empty(out.shape[1], np.float32)  # averaged over the half-lives
        write_popularity(
            listed.counts.ravel(),
            shares.ravel(),
            listed.places,
            listed.requests,
            requests.now_s,
            out.ravel(),
            mean_shares,
        )
        return SourceSupport(mean_shares)


class OwnItems(CandidateSource):
    """The items in the user's history, if users repeat items. The inputs also describe the history itself.

    The "own" inputs are 0 for a candidate outside the history, and in a job without repeats. The inputs are:

    own count, own weight: The count and the weight that the history stores for the item.
    own nearness: 1 for the latest item, 1/2 for the one before it, then 1/3, and so on. It is also the strength.
    own freshness: 1 / (1 + the seconds since the user had the item).
    pause, pause before: The seconds since the history's latest item, and between its two latest items.
    events: The user's number of events, up to a cap.
    """

    inputs = (
        RankerInput("own count", floor=1, middle=0, scale=1),
        RankerInput("own nearness", floor=1 / 256, middle=-8, scale=3),
        RankerInput("own freshness", floor=2.0**-26, middle=-26, scale=8),
        RankerInput("own weight", floor=1, middle=0, scale=1),
        RankerInput("pause", floor=1, middle=8, scale=6),
        RankerInput("pause before", floor=1, middle=8, scale=6),
        RankerInput("events", floor=1, middle=4, scale=2),
    )
    name = "own items"
    reason = "seen before"
    # The first inputs describe the candidate, and the others the history.
    _ITEM_INPUTS = 4

    def max_candidates(self, requests: Requests, k: int) -> int:
        del k
        return requests.items.shape[1] if self.state.repeats else 0

    def propose(self, requests: Requests, k: int, pool: CandidatePool, pull: Pull) -> F32 | None:
        """Add the history to the pool, and return float32[_ITEM_INPUTS, pool cells], or None without repeats."""
        del pull
        if not self.state.repeats:
            return None

        pool_columns = pool.add(requests.items, self.max_candidates(requests, k))
        users, ages = np.nonzero(pool_columns >= 0)  # the latest item has the age 0
        since_s = np.maximum(requests.now_s[users] - requests.times_s[users, ages], 0)
        nearness = 1 / (1 + ages)
        freshness = 1 / (1 + since_s)

        values = np.zeros((self._ITEM_INPUTS, *pool.items.shape), np.float32)
        values[:, users, pool_columns[users, ages]] = (
            requests.counts[users, ages],
            nearness,
            freshness,
            requests.weights[users, ages],
        )
        return values.reshape(self._ITEM_INPUTS, -1)

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: F32 | None, out: F32
    ) -> SourceSupport:
        out[: self._ITEM_INPUTS] = 0 if proposed is None else proposed[:, listed.cells]
        write_pauses(
            requests.items,
            requests.times_s,
            requests.events,
            requests.now_s,
            listed.offsets,
            out[self._ITEM_INPUTS :],
        )
        nearness = out[1]
        return SourceSupport(nearness.copy())


class Habits(CandidateSource):
    """Describes how regularly the user has each candidate. It proposes nothing, because OwnItems has these items.

    own share: The item's share of the user's events.
    own repeats: The number of times that the user came back to the item.
    repeat share: The share of the user's events that came back to an item of the history.
    smoothed share: An estimate of the probability that the item is next, by absolute discounting. Only the user's
        repeats count for an item. The share of all other events is spread over the items by their popularity.
    """

    name = OwnItems.name
    reason = OwnItems.reason
    # Imaginary events in the denominators, which keep the shares of a new user small.
    _PRIOR_EVENTS = 20

    def __init__(self, state: RecommenderState) -> None:
        super().__init__(state)
        inputs = (
            RankerInput("own share", floor=1 / 1024, middle=-10, scale=2, is_optional=True),
            RankerInput("own repeats", floor=1 / 4, middle=-2, scale=2, is_optional=True),
            RankerInput("repeat share", floor=1 / 32, middle=-3, scale=2, is_optional=True),
            # This floor is lower than that of "own share", because items without repeats must differ too.
            RankerInput(
                "smoothed share",
                floor=1e-4,
                middle=-10,
                scale=1,
                is_optional=True,
                predicts_clicks=False,
            ),
        )
        self.inputs = inputs if state.keeps_habits else ()

    def max_candidates(self, requests: Requests, k: int) -> int:
        del requests, k
        return 0

    def propose(self, requests: Requests, k: int, pool: CandidatePool, pull: Pull) -> None:
        del requests, k, pool, pull

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: None, out: F32
    ) -> SourceSupport:
        del proposed
        counts = listed.own_counts(requests)
        events = requests.events + self._PRIOR_EVENTS
        repeated_events = (requests.counts - 1).sum(axis=1, where=requests.items >= 0)
        repeats = np.maximum(counts - 1, 0)
        repeat_shares = (repeated_events / events)[listed.requests]
        # The last half-life is infinite.
        popularity = event_shares(listed.counts, listed.totals)[-1, listed.places]

        out[0] = counts / events[listed.requests]
        out[1] = repeats
        out[2] = repeat_shares
        out[3] = repeats / events[listed.requests] + (1 - repeat_shares) * popularity
        return SourceSupport(out[0].copy())


class _NeighborSums(NamedTuple):
    """The result of Neighbors.propose(), and the first arguments of write_neighbor_inputs()."""

    sums: F32  # [pool cells, SUMS]
    causes: I32  # for each cell, the place in the history of the item that led to it
    lists: F32  # the "after" and the "before" list of each distinct item in the histories
    places: I64  # [r, h]: indices of those items, or -1


def _neighbor_inputs(side: str) -> list[RankerInput]:
    """Return the inputs that describe a candidate's shares of the "after" or "before" lists of the user's items."""
    spans = ("last", "recent", "all", "second last")
    shares = [RankerInput(f"{side} {span}", floor=3e-4, middle=-9, scale=2.5) for span in spans]
    return [*shares, RankerInput(f"{side} roots", floor=0.01, middle=-3, scale=1.5)]


class Neighbors(CandidateSource):
    """The items that other users had shortly after or before the user's latest items.

    It describes only the candidates that are in the pool when it proposes, so it must be the last source.

    Each item has a weighted list of the items that came "after" it, and one of those "before" it. A candidate's *share*
    of a list is its fraction of the list's weight, times the weight of the list's item in the user's history. Each of
    the two sides has these inputs:

    last, second last: The share in the list of the user's latest item, and of the item before that.
    recent, all: The sum of the shares, with a steep and with a slight discount for each step back in the history.
    roots: The sum of the square roots of the terms of "recent". It favors candidates that many lists agree on.

    The input "lists" is the number of lists that contain the candidate. "evidence of the last item" is the total weight
    of the latest item's "after" list. The strength is the candidate's largest share, with the slight discount.
    """

    inputs = (
        *_neighbor_inputs("after"),
        *_neighbor_inputs("before"),
        RankerInput("lists", floor=1, middle=1, scale=1),
        RankerInput("evidence of the last item", floor=1, middle=4, scale=3),
    )
    name = "neighbors"
    reason = "after {}"
    relates_items = True
    # The number of a user's items whose lists are read.
    _LATEST_ITEMS = 20
    # The number of candidates for a small k.
    _LIMIT = 128

    def __init__(self, state: RecommenderState) -> None:
        super().__init__(state)
        # These are the keys of item 0. XOR with any identity gives the keys of that item's "after" and "before"
        # lists.
        self._key_masks = state.neighbor_list_keys(np.arange(2))

        # The scratch arrays of add_neighbor_candidates(): a hash table, and space for all neighbors of one request.
        # All calls of propose() share them, so this class is not thread-safe.
        most = 2 * self._LATEST_ITEMS * state.neighbors  # each item has two lists
        size = 1 << (2 * most).bit_length()  # a power of two, which they fill by less than half
        self._scratch: tuple[I64, I32, I64, F32, I32, F32] = (
            np.zeros(size, np.int64),  # cells: the hash table's keys
            np.empty(size, np.int32),  # ranks: the number of the neighbor in each of those cells
            np.empty(most, np.int64),  # met: each neighbor's cell in the hash table
            np.empty(most * SUMS, np.float32),  # sums: each neighbor's sums of shares
            np.empty(most, np.int32),  # causes: the history item that gave its largest share
            np.empty(most, np.float32),  # scores: those of the neighbors that are new to the pool
        )

    def request_keys(self, requests: Requests, pull: Pull) -> Iterable[tuple[str, U64]]:
        del pull
        items = requests.items[:, : self._LATEST_ITEMS]
        return [(NEIGHBORS, items[items >= 0].view(np.uint64) ^ mask) for mask in self._key_masks]

    def max_candidates(self, requests: Requests, k: int) -> int:
        return max(self._candidate_limits(requests, k))

    def propose(self, requests: Requests, k: int, pool: CandidatePool, pull: Pull) -> _NeighborSums:
        items, places = distinct_ids(requests.items[:, : self._LATEST_ITEMS])
        keys = items.view(np.uint64)[:, None] ^ self._key_masks
        rows = pull({NEIGHBORS: keys.ravel()})[NEIGHBORS]

        sums = np.zeros((pool.items.size, SUMS), np.float32)
        causes = np.zeros(pool.items.size, np.int32)
        # A row mixes integers (its length and identities) with floats (its weights), so the kernel gets both views.
        list_words = as_uint32(rows)
        list_floats = rows.ravel()
        list_width = rows.shape[1]
        history_weights = requests.weights[:, : self._LATEST_ITEMS].flatten()
        limits = np.array(self._candidate_limits(requests, k))
        # The kernel adds candidates to the pool's four arrays, and fills `sums` and `causes`.
        add_neighbor_candidates(
            pool.keys,
            pool.numbers,
            pool.items.ravel(),
            pool.counts,
            list_words,
            list_floats,
            list_width,
            places.ravel(),
            history_weights,
            limits,
            *self._scratch,
            sums.ravel(),
            causes,
        )
        return _NeighborSums(sums, causes, rows, places)

    def write_features(
        self, requests: Requests, listed: Candidates, proposed: _NeighborSums, out: F32
    ) -> SourceSupport:
        del requests
        strengths = np.empty(out.shape[1], np.float32)
        # For each candidate, the place in the history of the item that its reason names.
        causes = np.empty(out.shape[1], np.int64)
        write_neighbor_inputs(*proposed, listed.cells, listed.requests, out, strengths, causes)
        return SourceSupport(strengths, causes)

    def _candidate_limits(self, requests: Requests, k: int) -> list[int]:
        """Return each request's number of candidates. It grows if some may prove to be items that the user had."""
        least = max(self._LIMIT, 2 * k)
        spare = 0 if self.state.repeats else 2 * self._LIMIT
        return [least + min(forgotten, spare) for forgotten in requests.forgotten.tolist()]


# In the order in which they propose. Popular must be first, because the metrics' baseline reads its inputs.
SOURCES: tuple[type[CandidateSource], ...] = (
    Popular,
    OwnItems,
    Habits,
    SharedAttributes,
    NearVectors,
    HighCtrItems,
    NewItems,
    IgnoredViews,
    Affinities,
    Neighbors,
)
