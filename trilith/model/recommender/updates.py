"""Turn a batch of events into updates of a recommender's state, and into requests to train its ranker on."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.fids import IDENTITY_MASK, is_anonymous
from trilith.model.recommender.candidates import Events
from trilith.model.recommender.guests import LoginChanges, login_changes
from trilith.model.recommender.kernels.merges import BYTE, HISTORY_HEAD, HISTORY_USED, WEIGHT_SHIFT
from trilith.model.recommender.kernels.pairs import AFTER, BEFORE, find_pairs
from trilith.model.recommender.requests import Requests
from trilith.model.recommender.tables import (
    ITEMS,
    NEIGHBORS,
    SEEN,
    USERS,
    AddDecayed,
    as_float64,
    decode_weights,
    hash_id_pairs,
    hidden_item_fids,
    history_entries,
    pack_entries,
)
from trilith.ps.merge_rules import as_uint32
from trilith.ps.messages import StateUpdate

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.batch import Batch
    from trilith.model.features.enricher import Pull
    from trilith.model.recommender.retrieval import Retrieval
    from trilith.model.recommender.tables import RecommenderState

_US = 1_000_000
# If users repeat items, an event counts again after this pause, which by convention ends a visit.
_VISIT_GAP_S = 1_800


class BatchChanges(NamedTuple):
    """A batch's state updates by table, and the requests that its first events would have answered.

    rows, wanted: Those events' indices in the batch, and the identities of their items.
    are_tests: Which requests count for the metrics. weight: How many events each of them stands for.
    """

    updates: dict[str, StateUpdate]
    requests: Requests
    rows: I64
    wanted: I64
    are_tests: Bool
    weight: float


def compute_batch_changes(
    retrieval: Retrieval, batch: Batch, users: U64, items: U64, sampled: int, pull: Pull
) -> BatchChanges:
    """Return the changes that a batch makes, with requests for its first `sampled` events that have a user.

    Each request has its user's history up to its event, and all other state from before the batch. An event of a
    placeholder user such as "undefined" counts only toward popularity. A reload only updates its user's history.
    """
    state = retrieval.state
    weights = batch.labels
    assert weights is not None  # noqa: S101  # it is a training batch
    identities = (items & np.uint64(IDENTITY_MASK)).astype(np.int64)
    times_s = batch.event_ts_us / _US
    distinct, places = np.unique(identities, return_inverse=True)
    rows = np.flatnonzero((weights > 0) & ~is_anonymous(users))
    rows = rows[_shuffle_time_ties(batch.event_ts_us[rows], users[rows], identities[rows])]
    known, numbers = np.unique(users[rows], return_inverse=True)
    pulled = pull({USERS: known, ITEMS: state.item_fids(distinct)})

    seconds = batch.event_ts_us[rows] // _US
    of_users = _history_updates(state, users[rows], identities[rows], seconds, weights[rows])
    entries = of_users[USERS].rows
    weights = np.maximum(weights, 0)
    if len(rows) and not state.count_reloads:
        histories = Requests.from_rows(known, np.zeros(len(known)), pulled[USERS])
        weights[rows[_find_reloads(state, histories, numbers, identities[rows], entries)]] = 0

    counted = pack_entries(times_s, weights)
    AddDecayed().add(pulled[ITEMS], places, counted)
    keys = np.append(items, state.global_row_key("all").repeat(len(items)))
    updates = {ITEMS: StateUpdate(keys, np.concatenate([counted, counted]))}
    events = Events(batch, distinct, places, as_float64(pulled[ITEMS]))
    updates = concat_updates(
        updates, *(source.state_updates(events, pull) for source in retrieval.sources)
    )

    updates |= of_users
    first = rows[:sampled]
    stored = pulled[USERS].view(np.uint32)[numbers[:sampled]]
    # A basket that began in an earlier batch was not shuffled as a whole, so its order could give the item away.
    is_cut = (stored[:, HISTORY_USED] > 0) & (stored[:, HISTORY_HEAD] == seconds[:sampled])
    earlier = np.empty((len(first), state.history_width), np.float32)
    updates[NEIGHBORS] = _cooccurrence_updates(
        state, pulled[USERS], numbers, entries, weights[rows], earlier
    )
    # A late event would teach the ranker to predict the past from a later history.
    in_time = earlier.view(np.uint32)[:, HISTORY_HEAD] <= seconds[:sampled]
    first, weight = first[in_time], len(rows) / max(len(first), 1)
    requests = Requests.from_rows(users[first], times_s[first], earlier[in_time])
    is_had = (requests.excluded_items(repeats=state.repeats) == identities[first, None]).any(axis=1)
    return BatchChanges(
        updates, requests, first, identities[first], ~(is_had | is_cut[in_time]), weight
    )


def _find_reloads(
    state: RecommenderState, histories: Requests, users: I64, items: I64, entries: F32
) -> I64:
    """Return the indices of the events whose user had the item before, with at least the same weight.

    If users repeat items, the previous event must belong to the same visit.
    users, items, entries: Each event's row in `histories`, its item's identity, and its history entry.
    """
    order = np.lexsort((items, users))
    users = users[order]
    items = items[order]
    words = entries.view(np.uint32)[order].astype(np.int64)
    times_s = words[:, 0]
    codes = words[:, 2] >> WEIGHT_SHIFT
    is_first = (np.diff(users, prepend=-1) != 0) | (np.diff(items, prepend=-1) != 0)
    pairs = np.cumsum(is_first) - 1
    sizes = np.bincount(pairs)
    matches = histories.items[users] == items[:, None]
    cells = users, matches.argmax(axis=1)
    # After a failure, the user's shard may have this batch and later ones, while the item's shard needs them.
    age_s = times_s[np.cumsum(sizes) - 1][pairs] - histories.times_s[cells]
    has_more = histories.counts[cells] > np.minimum(sizes, BYTE - 1)[pairs]
    is_stored = matches.any(axis=1) & ((age_s > 0) | ((age_s == 0) & has_more))
    ranks = pairs * (BYTE + 1) + codes
    is_reload = ~is_first & (ranks <= np.roll(np.maximum.accumulate(ranks), 1))
    is_reload |= is_stored & (decode_weights(codes) <= histories.weights[cells])
    if state.repeats:
        previous_s = np.where(is_first, histories.times_s[cells], np.roll(times_s, 1))
        is_reload &= np.abs(times_s - previous_s) < _VISIT_GAP_S
    reloads: I64 = order[is_reload]
    return reloads


def concat_updates(*several: Mapping[str, StateUpdate]) -> dict[str, StateUpdate]:
    """Concatenate the entries that several updates have for each table."""
    found: dict[str, StateUpdate] = {}
    for table, new in (entry for updates in several for entry in updates.items()):
        if (before := found.get(table)) is None:
            found[table] = new
        else:
            found[table] = StateUpdate(
                np.append(before.fids, new.fids), np.concatenate([before.rows, new.rows])
            )
    return found


def hidden_item_changes(
    state: RecommenderState, batch: Batch, users: U64, guests: U64 | None, items: U64, pull: Pull
) -> LoginChanges:
    """Return the changes for a batch's events of negative weight, and for the hidden items that logins move."""
    state = replace(state, repeats=False)
    weights = -np.asarray(batch.labels)
    logins = LoginChanges(hidden_item_fids(users), {})
    if guests is not None:
        negated = replace(batch, labels=weights)
        logins = login_changes(state, negated, logins.owners, hidden_item_fids(guests), items, pull)
    rows = np.flatnonzero((weights > 0) & ~is_anonymous(logins.owners))
    hidden = (items[rows] & np.uint64(IDENTITY_MASK)).astype(np.int64)
    new = _history_updates(
        state, logins.owners[rows], hidden, batch.event_ts_us[rows] // _US, weights[rows]
    )
    return replace(logins, updates=logins.prepend_to(new))


def _history_updates(
    state: RecommenderState, users: U64, items: I64, times_s: I64, weights: F32
) -> dict[str, StateUpdate]:
    """Return the updates that add events to their users' histories and seen items."""
    updates = {USERS: StateUpdate(users, history_entries(items, times_s, weights))}
    if not state.repeats:
        seen = np.unique(state.seen_item_keys(users, items))
        updates[SEEN] = StateUpdate(seen, np.ones((len(seen), 1), np.float32))
    return updates


def _shuffle_time_ties(times_us: I64, users: U64, items: I64) -> I64:
    """Return an order that shuffles each run of equal times, which an export may have sorted by item."""
    runs = np.cumsum(np.diff(times_us, prepend=0) != 0)
    return np.lexsort((hash_id_pairs(hash_id_pairs(users, times_us), items), runs))


def _cooccurrence_updates(
    state: RecommenderState, histories: F32, users: I64, entries: F32, weights: F32, earlier: F32
) -> StateUpdate:
    """Return the entries for the lists of neighbors, and fill `earlier`. See find_pairs()."""
    most = 2 * len(users) * (AFTER + BEFORE)
    lists = np.empty(most, np.int64)
    others = np.empty(most, np.int64)
    added = np.empty(most, np.float32)
    count = find_pairs(
        *(as_uint32(histories), state.history_width, users, as_uint32(entries), weights),
        *(as_uint32(earlier), lists, others, added),
    )
    found = np.empty((count, 3), np.float32)
    found.view(np.uint32)[:, :2] = others[:count].view(np.uint32).reshape(-1, 2)
    found[:, 2] = added[:count]
    kept = slice(None) if weights.all() else added[:count] > 0
    return StateUpdate(state.neighbor_list_keys(lists[:count][kept]), found[kept])
