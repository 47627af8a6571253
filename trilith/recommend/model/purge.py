"""Find the rows that a deleted user has with items (docs/design/state.md#deletions).

These *pair rows* have a hash of a user and an item as their key, so they are found by hashing the user with each item in
the user's history. If that history is incomplete, every known item is tried.

A guest is a user who has not logged in. Its trail consists of pair rows too, with event numbers from 0 in place of items.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.deleted_ids import USERS, VIEWS, PurgeRule
from trilith.model.fids import IDENTITY_MASK
from trilith.recommend.model.exposure import CLICKED, OUTCOMES
from trilith.recommend.model.requests import Requests
from trilith.recommend.model.tables import (
    ITEMS,
    LOGINS,
    SEEN,
    TRAILS,
    hash_id_pairs,
    hidden_item_fids,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from trilith.base.arrays import F32, I64, U64
    from trilith.ps.status import TableCounter

_PAIR_TABLES = (SEEN, CLICKED, TRAILS)
_IDENTITY = np.uint64(IDENTITY_MASK)
_NONE = np.empty(0, np.uint64)
# The search of a guest's trail covers the event numbers below this limit.
_TRAIL_EVENTS = 1 << 16
# Keys are produced in chunks, which bounds their memory.
_CHUNK_KEYS = 1 << 18
_CHUNK_USERS = 1 << 11


class PairPurgeRule(PurgeRule):
    """The rule of a recommender, a feed, or a job with selection rules."""

    history_tables = (USERS, VIEWS, LOGINS)
    item_tables = (ITEMS, OUTCOMES)

    def history_keys(self, fids: U64) -> U64:
        return np.append(fids, hidden_item_fids(fids))

    def steps(
        self,
        fids: U64,
        items: Iterable[U64],
        tables: Mapping[str, TableCounter],
        read: Callable[[str, U64], Iterable[F32]],
    ) -> Iterator[tuple[Collection[str], Iterable[U64]]]:
        if len(fids) and any(name in tables for name in _PAIR_TABLES):
            yield _PAIR_TABLES, _pair_row_keys(self.history_keys(fids), items, tables, read)
        yield from super().steps(fids, items, tables, read)


def _pair_row_keys(
    fids: U64,
    items: Iterable[U64],
    tables: Mapping[str, TableCounter],
    read: Callable[[str, U64], Iterable[F32]],
) -> Iterator[U64]:
    """Yield the keys that some users may have in _PAIR_TABLES. These keys are hashes, so they must be recomputed."""
    has_trails = TRAILS in tables
    # A user's row in USERS lists the items of its pairs in SEEN, and its row in VIEWS lists those in CLICKED.
    history_tables = [
        history for pairs, history in ((SEEN, USERS), (CLICKED, VIEWS)) if pairs in tables
    ]

    incomplete = [_NONE]  # the users whose histories lack some of their items
    if _may_have_lost_histories(tables):
        incomplete.append(fids)  # even a stored history may have started after such a loss
    for users in np.array_split(fids, len(fids) // _CHUNK_USERS + 1):
        for table in history_tables:
            for rows in read(table, users):
                histories = Requests.from_rows(users, np.zeros(len(users)), rows.copy())
                has_item = histories.items >= 0
                yield _pair_keys(users.repeat(has_item.sum(axis=1)), histories.items[has_item])
                if has_trails:
                    yield _trail_keys(users, histories.events)
                incomplete.append(users[histories.forgotten > 0])
        if has_trails:
            # A login empties the guest's history. A guest has logged in if any bit of its row in LOGINS is set.
            incomplete += [users[rows.view(np.uint32).any(axis=1)] for rows in read(LOGINS, users)]

    # Pair those users with every item, and with every event number.
    incomplete_users = np.unique(np.concatenate(incomplete))
    # Without trails, the single number 0 keeps `partners` from being empty.
    event_numbers = np.arange(_TRAIL_EVENTS if has_trails else 1, dtype=np.uint64)
    partners = np.unique(np.concatenate([event_numbers, *items]) & _IDENTITY).astype(np.int64)
    users_per_chunk = max(1, _CHUNK_KEYS // len(partners))
    for first in range(0, len(incomplete_users), users_per_chunk):
        chunk = incomplete_users[first : first + users_per_chunk]
        yield _pair_keys(chunk[:, None], partners).ravel()


def _may_have_lost_histories(tables: Mapping[str, TableCounter]) -> bool:
    """Return whether a full table has ever evicted or refused a user's history, whose pairs may then remain."""
    counters = (tables[name] for name in PairPurgeRule.history_tables if name in tables)
    return any(counter.rows_evicted or counter.occurrences_refused for counter in counters)


def _trail_keys(guests: U64, events: I64) -> U64:
    """Return the keys of the events 0 to events[i] - 1 of each guest i."""
    counts = np.minimum(events, _TRAIL_EVENTS)
    starts = counts.cumsum() - counts
    # For example, the counts [2, 3] give the event numbers [0, 1, 0, 1, 2].
    event_numbers = np.arange(counts.sum()) - starts.repeat(counts)
    return _pair_keys(guests.repeat(counts), event_numbers)


def _pair_keys(users: U64, items: I64) -> U64:
    """Return the key of each pair, which is the hash of the pair in the user's slot. The arrays broadcast."""
    return hash_id_pairs(users, items) | (users & ~_IDENTITY)
