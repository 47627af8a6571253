"""The user state that a recommender needs for a batch of requests, in training and in serving."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Self

import numpy as np

from trilith.ps.merge_rules import as_uint32
from trilith.recommend.model.kernels import merges
from trilith.recommend.model.kernels.inputs import decode_histories
from trilith.recommend.model.tables import VISIT_GAP_S, decode_weights

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.recommend.model.tables import RecommenderState

_WEIGHTS = decode_weights(np.arange(merges.BYTE + 1))


class FeedRequests(NamedTuple):
    """The additional state that a feed's candidate sources need for r requests.

    views: The items that each user was recently shown, as rows of the @views table.
    contexts: The feature IDs of each request's context, as uint64 with one row per request.
    seeds: Each request's seed for random sampling, uint64[r].
    promising: The items with the highest click rates, best first, as the low 48 bits of their feature IDs.
    arrivals: The number that the next new item gets. It bounds the range from which new items are sampled.
    """

    views: F32
    contexts: U64
    seeds: U64
    promising: I64
    arrivals: int


@dataclass(slots=True)
class Requests:
    """The users of r requests, with the h distinct items of their histories, newest first.

    users: Their feature IDs, uint64[r]. now_s: The time of each request, float64[r].
    items: The low 48 bits of the items' feature IDs, int64[r, h], padded with -1. times_s, counts and weights
        have the same shape.
    events: Each user's total number of events, including those whose items no longer fit into the history.
    forgotten: Each user's number of events whose items no longer fit into the history.
    feed: The additional state that a feed needs, or None for a plain recommender.
    version: In serving, the model version that the requests read. It identifies cached results.
    """

    users: U64
    now_s: F64
    items: I64
    times_s: I64
    counts: I64
    weights: F32
    events: I64
    forgotten: I64
    feed: FeedRequests | None = None
    version: object = None

    @classmethod
    def from_rows(cls, users: U64, now_s: F64, histories: F32, version: object = None) -> Self:
        """Decode the users' rows of the @users table."""
        words = as_uint32(histories)
        user_count, width = histories.shape

        # Decode at least two entries per user, because the model reads the time between the two latest events.
        # `words` is flat, so the strided slice has each user's number of entries.
        length = max([2, *words[merges.HISTORY_USED :: width].tolist()])
        length = min(length, (width - merges.HISTORY_HEAD) // merges.ENTRY)

        entries = np.empty((3, user_count, length), np.int64)
        events = np.empty((2, user_count), np.int64)
        weights = np.empty((user_count, length), np.float32)
        decode_histories(words, width, _WEIGHTS, entries.ravel(), weights.ravel(), events.ravel())
        return cls(
            users,
            now_s,
            items=entries[0],
            times_s=entries[1],
            counts=entries[2],
            weights=weights,
            events=events[0],
            forgotten=events[1],
            version=version,
        )

    def __len__(self) -> int:
        return len(self.users)

    def excluded_items(self, state: RecommenderState) -> I64:
        """Return the items of each user's history that must not be recommended, with -1 in place of the others.

        Without `repeats`, the whole history is excluded. Otherwise, only the items with an event in or after the
        second of the request are, and the user's latest item. With `keeps_habits`, that item returns at the next visit.
        """
        if not state.repeats:
            return self.items
        is_excluded = self.times_s >= np.floor(self.now_s)[:, None]
        is_same_visit = self.now_s - self.times_s[:, 0] < VISIT_GAP_S
        is_excluded[:, 0] = is_same_visit | (not state.keeps_habits)
        return np.where(is_excluded, self.items, -1)


def matching_key_indices(keys: I64, wanted: I64) -> tuple[I64, I64]:
    """Find the values of `wanted` in `keys`. Return index arrays (i, j) such that wanted[i] == keys[j]."""
    if not len(keys):
        return keys, keys
    order = np.argsort(keys)
    places = order.take(np.searchsorted(keys[order], wanted), mode="clip")
    matched = np.flatnonzero(keys[places] == wanted)
    return matched, places[matched]
