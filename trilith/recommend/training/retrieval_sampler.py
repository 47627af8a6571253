"""Compute recommendations for sampled positive examples before training on them (docs/design/retrieval.md#metrics).

The top-k metrics score these recommendations. The sample's size depends on an estimate of its CPU cost instead of on
measured time, so a job samples the same examples in every run. This module never modifies a shard.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.features.lookup import LookupBuilder
from trilith.model.fids import is_anonymous
from trilith.worker.metrics.retrieval import RetrievalSample

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F64, I64, U64, Bool
    from trilith.ps.client import RoutingClient
    from trilith.recommend.serving.in_training import TrainingRecommender
    from trilith.worker.learning.learners import Ready
    from trilith.worker.stream.preparation import PreparedBatch


class _Budget(NamedTuple):
    """The CPU budget for sampling, and the estimated costs. Their unit is the time to train on one example.

    After n examples, the budget is share * n + allowance * sqrt(min(n, first_examples)). The second term gives short
    runs a sample too. A round is a group of requests, for which all items are scored. It costs per_round, plus
    per_item for each known item, plus per_request for each request.
    """

    share: float
    allowance: float
    first_examples: int
    per_item: float
    per_request: float
    per_round: float


# The budget of a model without towers.
_ESTIMATED = _Budget(
    share=0.04, allowance=400, first_examples=10_000, per_item=0.2, per_request=150, per_round=600
)
# A module's towers give their vectors directly, and its training takes longer than a built-in model's.
_OF_TOWERS = _Budget(
    share=0.015, allowance=50, first_examples=40_000, per_item=0.05, per_request=10, per_round=200
)
# The cost of reranking one candidate, in the unit of _Budget.
_PER_CANDIDATE = 0.2
# A round has as many requests as cost about as much as its fixed part, within this range.
_LEAST_REQUESTS = 8
_MOST_REQUESTS = 64
# The maximum number of items to rank. Those with the most recent positive examples are kept.
_MOST_ITEMS = 200_000
# The half-lives of the popularity baseline's counts, measured in positive examples.
_HALF_LIVES = np.array([300.0, 3e3, 3e4, 3e5])
# Examples are buffered, and added to the item counts once this many examples or this many batches are waiting.
_MOST_WAITING = 1 << 18
_MOST_BATCHES = 1 << 12
# At each update of the counts, this many new positive examples are used to count the top-k hits of every half-life.
_COMPARED = 256


class _Recommendations(NamedTuple):
    """The answers to m requests.

    top: Each request's top k feature IDs, uint64[m, k], padded with 0.
    excluded: The items that each request must not return.
    items: The items that can be recommended.
    """

    top: U64
    excluded: Sequence[U64]
    items: U64


class SeenItems:
    """The items that a worker has seen, with decayed counts of their positive examples, for the popularity baseline.

    Each item has one count per half-life. The baseline uses the half-life whose top k has had the most hits so far.
    """

    def __init__(self, k: int, most: int = _MOST_ITEMS) -> None:
        self._k = k
        self._max_items = most
        self._lookups = LookupBuilder({})
        # `_counts` is [half-life, item], for the items in `_fids`. `_hits` has each half-life's top-k hits so far.
        self._fids: U64 = np.empty(0, np.uint64)
        self._counts: F64 = np.empty((len(_HALF_LIVES), 0))
        self._hits = np.zeros(len(_HALF_LIVES))
        # The arguments of the add() calls that are not counted yet, and their number of examples.
        self._waiting: list[tuple[U64, Bool]] = []
        self._n_waiting = 0

    def __len__(self) -> int:
        """Return the number of items, without those that occur only in buffered examples."""
        return len(self._fids)

    def add(self, items: U64, positive: Bool) -> None:
        self._waiting.append((items, positive))
        self._n_waiting += len(items)
        if self._n_waiting >= _MOST_WAITING or len(self._waiting) >= _MOST_BATCHES:
            self._flush_counts()

    def fids(self) -> U64:
        self._flush_counts()
        return self._fids

    def most_popular(self, among: U64, excluded: Sequence[U64]) -> U64:
        """Return one row per request i: the k most popular items in `among` but not in `excluded[i]`, padded with 0."""
        self._flush_counts()
        counts = self._counts[np.argmax(self._hits)]
        if len(among) < len(self._fids):  # a count of 0 keeps an item out of the top k
            counts = counts * np.isin(self._fids, among)
        # Take enough items that k remain after any request's exclusions.
        most_excluded = max(map(len, excluded))
        best = self._fids[_top_k_indices(counts, self._k + most_excluded)]

        top = np.zeros((len(excluded), self._k), np.uint64)
        for row, forbidden in zip(top, excluded, strict=True):
            allowed = best[(best[:, None] != forbidden).all(axis=1)][: self._k]
            row[: len(allowed)] = allowed
        return top

    def _flush_counts(self) -> None:
        """Add the buffered examples to the counts."""
        if not self._waiting:
            return
        items, positive = (np.concatenate(parts) for parts in zip(*self._waiting, strict=True))
        self._waiting = []
        self._n_waiting = 0

        known = len(self._fids)
        is_item = ~is_anonymous(items)
        # The known items come first, so they keep their indices.
        fids, places = self._lookups.unique(np.append(self._fids, items[is_item]))
        events = places[known:][positive[is_item]]  # the index in `fids` of each positive example

        # Score each half-life's old top k on the new events. Then add those events to its decayed counts.
        ages = np.arange(len(events))[::-1]  # the number of events after each one
        counts = np.zeros((len(_HALF_LIVES), len(fids)))
        for row, half_life in enumerate(_HALF_LIVES):
            best = _top_k_indices(self._counts[row], self._k)
            self._hits[row] += np.count_nonzero(events[:_COMPARED, None] == best)
            counts[row] = np.bincount(events, np.exp2(-ages / half_life), len(fids))
            counts[row, :known] += self._counts[row] * 2 ** (-len(events) / half_life)

        if len(fids) > self._max_items:
            # Keep the largest counts of the longest half-life. Among equal counts, the newest items stay.
            kept = np.sort(np.argsort(counts[-1], kind="stable")[-self._max_items :])
            fids = fids[kept]
            counts = counts[:, kept]
        self._fids = fids
        self._counts = counts


def _top_k_indices(counts: F64, k: int) -> I64:
    """Return the indices of up to k of the largest positive counts, largest first."""
    best = np.argpartition(-counts, k)[:k] if k < len(counts) else np.arange(len(counts))
    best = best[np.argsort(-counts[best], kind="stable")]
    return best[counts[best] > 0]


class RetrievalSampler:
    """Computes recommendations for a few positive examples, within a CPU budget, for the top-k metrics.

    Not thread-safe.
    """

    def __init__(self, recommender: TrainingRecommender, k: int) -> None:
        self._recommender = recommender
        self._k = k
        self._items = SeenItems(k)
        self._budget = _OF_TOWERS if recommender.has_towers else _ESTIMATED
        # The number of examples so far, which determines the budget, and the part of the budget that is used.
        self._examples = 0
        self._spent = 0.0
        # The number of positive examples since the last sample. The next sample stands for all of them in the metrics.
        self._events = 0

    def attach_sample(self, client: RoutingClient, ready: Ready) -> Ready:
        """Return the batch with recommendations for some of its examples in `sample`, if the CPU budget allows any.

        The batch's stateful features must already be filled in.
        """
        return ready._replace(sample=self.sample(ready.prepared, client))

    def sample(self, prepared: PreparedBatch, client: RoutingClient) -> RetrievalSample | None:
        """Count the items of a batch that is about to be trained on, and compute recommendations for some examples.

        Returns None if the batch has no positive example, or if the CPU budget is used up.
        """
        batch = prepared.batch
        size = prepared.batch.size - prepared.replayed
        if prepared.updates is not None:
            for fids in prepared.updates.items.values():
                self._items.add(fids, np.zeros(len(fids), np.bool_))
        if not size or batch.labels is None:
            return None

        items = batch.columns[self._recommender.item].fids[:size]
        positive = batch.labels.reshape(batch.size, -1)[:size, 0] > 0
        if batch.weights is not None:
            positive &= batch.weights[:size] > 0
        self._examples += size
        self._events += int(np.count_nonzero(positive))

        sample = None
        requests = self._requests_within_budget()
        if requests:
            rows = np.flatnonzero(positive & ~is_anonymous(items))
            if len(rows):
                sample = self._run_sample_requests(prepared, client, rows, requests)
        self._items.add(items, positive)
        return sample

    @property
    def _request_cost(self) -> float:
        scored = (
            min(self._recommender.shortlist, len(self._items)) if self._recommender.reranks else 0
        )
        return self._budget.per_request + _PER_CANDIDATE * scored

    @property
    def _round_cost(self) -> float:
        return self._budget.per_round + self._budget.per_item * len(self._items)

    def _requests_within_budget(self) -> int:
        """Return the size of the next sample of examples, or 0 if the CPU budget does not cover a whole sample yet."""
        budget = self._budget
        round_cost = self._round_cost
        requests = min(max(round(round_cost / self._request_cost), _LEAST_REQUESTS), _MOST_REQUESTS)
        allowance = budget.allowance * math.sqrt(min(self._examples, budget.first_examples))
        left = budget.share * self._examples + allowance - self._spent
        return requests if left >= round_cost + requests * self._request_cost else 0

    def _run_sample_requests(
        self, prepared: PreparedBatch, client: RoutingClient, rows: I64, requests: int
    ) -> RetrievalSample:
        """Compute recommendations for at most `requests` of the positive examples `rows`, and charge the budget."""
        batch = prepared.batch
        items = self._items.fids()
        if len(rows) > requests:
            # Take the middle row of each of `requests` equal parts.
            rows = rows[(2 * np.arange(requests) + 1) * len(rows) // (2 * requests)]
        answers = _Recommendations(
            *self._recommender.recommend(client, batch, prepared.slates, rows, items, self._k)
        )
        self._spent += self._round_cost + self._request_cost * len(rows)
        weight = self._events / len(rows)
        self._events = 0

        wanted = batch.columns[self._recommender.item].fids[rows]
        popular = self._items.most_popular(answers.items, answers.excluded)
        # Leave out an event if its item is excluded for its user, because no model could recommend that item.
        is_kept = np.array(
            [item not in excluded for item, excluded in zip(wanted, answers.excluded, strict=True)]
        )
        return RetrievalSample(
            rows[is_kept],
            wanted[is_kept],
            answers.top[is_kept],
            popular[is_kept],
            weight,
            answers.items,
        )
