"""Logs of positive events, the requests on which recommenders are tested, and the scores of their responses."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow.parquet as pq

from experiments.streams import DAY_S, data_file

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.base.arrays import F64, I64

K = 10
_WITH_REPEATS = frozenset({"yoochoose"})
# A news site would fit its models on the latest articles only.
_FIT_WINDOW_S = {"globo": DAY_S}


class Requests(NamedTuple):
    """Request r asks for the item of `events[r]` after the first `trained[r]` events have been trained on."""

    events: I64
    trained: I64

    def sliced(self, part: slice) -> Requests:
        return Requests(self.events[part], self.trained[part])


@dataclass(frozen=True)
class Log:
    """Events in time order. Users and items are numbered from 0 in the order of their first events."""

    name: str
    users: I64
    items: I64
    times_s: F64

    @property
    def repeats(self) -> bool:
        return self.name in _WITH_REPEATS

    @property
    def is_leave_last_out(self) -> bool:
        return self.name.endswith("-loo")

    @property
    def fit_window_s(self) -> float:
        return _FIT_WINDOW_S.get(self.name, np.inf)

    @cached_property
    def catalog(self) -> I64:
        """The number of distinct items among the first n events, for each n."""
        return np.append(0, np.maximum.accumulate(self.items) + 1)

    @cached_property
    def previous(self) -> I64:
        """The same user's previous event, or -1."""
        return _previous(self.users)

    @cached_property
    def _by_user(self) -> tuple[I64, I64, I64]:
        order = np.argsort(self.users, kind="stable")
        return order, np.searchsorted(self.users[order], self.users), np.argsort(order)

    def history(self, event: int) -> I64:
        """Return the earlier events of an event's user, the latest first."""
        order, starts, places = self._by_user
        return order[starts[event] : places[event]][::-1]

    def excluded(self, event: int) -> I64:
        """Return the user's earlier items. With repeats, return only the last item and the current basket."""
        past = self.history(event)
        if self.repeats:
            past = np.append(past[:1], past[self.times_s[past] == self.times_s[event]])
        return self.items[past]

    def tuning_requests(self) -> Requests:
        """Return 4,000 requests that precede all test requests."""
        return self._last_out(2, 4_000) if self.is_leave_last_out else self._drawn(0.6, 0.8, 4_000)

    def test_requests(self) -> Requests:
        """Return requests for 10,000 events of the last 20%, or for each user's last event."""
        return self._last_out(1, None) if self.is_leave_last_out else self._drawn(0.8, 1.0, 10_000)

    def _drawn(self, begin: float, end: float, count: int) -> Requests:
        among = np.arange(int(begin * len(self.items)), int(end * len(self.items)))
        events = np.sort(np.random.default_rng(1).choice(among, count, replace=False))
        return Requests(events, events)

    def _last_out(self, from_end: int, count: int | None) -> Requests:
        users, size = int(self.users.max()) + 1, len(self.items)
        chosen = np.sort(np.random.default_rng(1).permutation(users)[:count])
        return Requests(size - from_end * users + chosen, np.full(len(chosen), size - 2 * users))


def file_of(name: str) -> Path:
    """Return the path of a log. Raises FileNotFoundError."""
    return data_file(f"interactions/{name}.parquet")


def read_log(name: str) -> Log:
    """Read a file with the columns user, item and time (seconds). A NAME-loo file has no times."""
    table = pq.read_table(file_of(name))
    users, items = (_numbered(table[column].to_numpy()) for column in ("user", "item"))
    if name.endswith("-loo"):
        return interleaved(name, users, items)
    return without_duplicates(Log(name, users, items, table["time"].to_numpy().astype(np.float64)))


def without_duplicates(log: Log) -> Log:
    """Drop the events whose item is excluded from their own request, because no recommender could hit them."""
    same = _previous(log.users * (log.items.max() + 1) + log.items)
    is_excluded = same >= 0
    if log.repeats:
        is_excluded &= (same == log.previous) | (log.times_s[same] == log.times_s)
    kept = ~is_excluded
    return Log(log.name, log.users[kept], log.items[kept], log.times_s[kept])


def interleaved(name: str, users: I64, items: I64) -> Log:
    """Merge sequences that are sorted by user into one stream, with artificial times.

    Each user's training events are spread evenly over the stream. All second-to-last events follow, and then all last ones.
    """
    places = np.arange(len(users)) - np.searchsorted(users, users)
    training = np.bincount(users)[users] - 2
    spread = (places + np.random.default_rng(0).random(len(users))) / training
    order = np.argsort(np.where(places < training, spread, 1 + places - training), kind="stable")
    times_s = (1.6e9 + 60 * np.arange(len(users))).astype(np.float64)
    return Log(name, _numbered(users[order]), _numbered(items[order]), times_s)


def top_items(scores: Any, excluded: I64) -> I64:
    """Return the K best items of each row of scores, or -1 for a score of -inf. Overwrites the scores."""
    scores[:, excluded[excluded < scores.shape[1]]] = -np.inf
    best = np.argpartition(scores, -K, axis=1)[:, -K:]
    values = np.take_along_axis(scores, best, axis=1)
    order = np.lexsort((best, -values))
    return np.take_along_axis(np.where(values > -np.inf, best, -1), order, axis=1)


def gains(log: Log, requests: Requests, top: I64) -> F64:
    """Return the NDCG@K of each response in `top` (int64[..., requests, K]). A gain above 0 is a hit."""
    found: F64 = (top == log.items[requests.events, None]) @ (1 / np.log2(np.arange(2, K + 2)))
    return found


def _numbered(ids: Any) -> I64:
    _, first, codes = np.unique(ids, return_index=True, return_inverse=True)
    return np.argsort(np.argsort(first))[codes]


def _previous(keys: I64) -> I64:
    order = np.argsort(keys, kind="stable")
    found = np.full(len(keys), -1)
    found[order[1:]] = np.where(np.diff(keys[order]) == 0, order[:-1], -1)
    return found
