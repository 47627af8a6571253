"""Turn a batch of events into updates of a recommender's state, and into requests to train its ranker on."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.fids import IDENTITY_MASK, is_anonymous
from trilith.model.recommender.candidates import Events
from trilith.model.recommender.kernels.pairs import AFTER, BEFORE, find_pairs
from trilith.model.recommender.requests import Requests
from trilith.model.recommender.tables import (
    ITEMS,
    NEIGHBORS,
    SEEN,
    USERS,
    AddDecayed,
    doubles,
    entries_of,
    history_entries,
)
from trilith.ps.merge_rules import words_of
from trilith.ps.messages import StateUpdate

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U64
    from trilith.model.batch import Batch
    from trilith.model.features.enricher import Pull
    from trilith.model.recommender.retrieval import Retrieval
    from trilith.model.recommender.tables import RecommenderState

_US = 1_000_000


class Changes(NamedTuple):
    """A batch's state updates by table, and the requests that its first events would have answered.

    rows, wanted: Those events' indices in the batch, and the identities of their items.
    candidates: The number of the batch's events that could have been requests.
    """

    updates: dict[str, StateUpdate]
    requests: Requests
    rows: I64
    wanted: I64
    candidates: int


def changes_of(
    retrieval: Retrieval, batch: Batch, users: U64, items: U64, sampled: int, pull: Pull
) -> Changes:
    """Return the changes that a batch makes, with requests for its first `sampled` events that have a user.

    Each request has its user's history up to its event, and all other state from before the batch. An event of a
    placeholder user such as "undefined" counts only toward popularity.
    """
    state, weights = retrieval.state, batch.labels
    assert weights is not None  # noqa: S101  # it is a training batch
    identities = (items & np.uint64(IDENTITY_MASK)).astype(np.int64)
    times_s = batch.event_ts_us / _US
    distinct, places = np.unique(identities, return_inverse=True)
    rows = np.flatnonzero((weights > 0) & ~is_anonymous(users))
    known, numbers = np.unique(users[rows], return_inverse=True)
    pulled = pull({USERS: known, ITEMS: state.item_fids(distinct)})

    counted = entries_of(times_s, weights)
    AddDecayed().add(pulled[ITEMS], places, counted)
    keys = np.append(items, state.named_key("all").repeat(len(items)))
    updates = {ITEMS: StateUpdate(keys, np.concatenate([counted, counted]))}
    events = Events(batch, distinct, places, doubles(pulled[ITEMS]))
    for source in retrieval.sources:
        for table, new in source.updates(events, pull).items():
            before = updates.get(table, StateUpdate(new.fids[:0], new.rows[:0]))
            fids = np.append(before.fids, new.fids)
            updates[table] = StateUpdate(fids, np.concatenate([before.rows, new.rows]))

    entries = history_entries(identities[rows], batch.event_ts_us[rows] // _US, weights[rows])
    updates[USERS] = StateUpdate(users[rows], entries)
    if not state.repeats:
        seen = np.unique(state.seen_keys(users[rows], identities[rows]))
        updates[SEEN] = StateUpdate(seen, np.ones((len(seen), 1), np.float32))
    first = rows[:sampled]
    earlier = np.empty((len(first), state.history_width), np.float32)
    updates[NEIGHBORS] = _pairs(state, pulled[USERS], numbers, entries, weights[rows], earlier)
    requests = Requests.of(users[first], times_s[first], earlier)
    return Changes(updates, requests, first, identities[first], len(rows))


def _pairs(
    state: RecommenderState, histories: F32, users: I64, entries: F32, weights: F32, earlier: F32
) -> StateUpdate:
    """Return the entries for the lists of neighbors, and fill `earlier`. See find_pairs()."""
    most = len(users) * (AFTER + BEFORE)
    lists, others = np.empty(most, np.int64), np.empty(most, np.int64)
    added = np.empty(most, np.float32)
    count = find_pairs(
        *(words_of(histories), state.history_width, users, words_of(entries), weights),
        *(words_of(earlier), lists, others, added),
    )
    found = np.empty((count, 3), np.float32)
    found.view(np.uint32)[:, :2] = others[:count].view(np.uint32).reshape(-1, 2)
    found[:, 2] = added[:count]
    return StateUpdate(state.list_keys(lists[:count]), found)
