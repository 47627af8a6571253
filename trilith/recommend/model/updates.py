"""Turn a batch of events into updates of a recommender's state, and into requests to train its ranker on.

The batch's labels are the events' weights. An item's *identity* is the low 48 bits of its feature ID. A *reload*
repeats a user's earlier event on an item, with no greater weight. A *basket* is a user's events in one second.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.deleted_ids import USERS
from trilith.model.fids import IDENTITY_MASK, is_anonymous
from trilith.ps.merge_rules import as_uint32
from trilith.ps.messages import StateUpdate
from trilith.recommend.model.candidates import Events
from trilith.recommend.model.guests import LoginChanges, login_changes
from trilith.recommend.model.kernels.merges import BYTE, HISTORY_HEAD, HISTORY_USED, WEIGHT_SHIFT
from trilith.recommend.model.kernels.pairs import AFTER, BEFORE, find_pairs
from trilith.recommend.model.requests import Requests
from trilith.recommend.model.tables import (
    ITEMS,
    NEIGHBORS,
    PACKED_WORD,
    SEEN,
    TIME_WORD,
    VISIT_GAP_S,
    AddDecayed,
    as_float64,
    decode_weights,
    hash_id_pairs,
    hidden_item_fids,
    history_entries,
    pack_entries,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.batch import Batch
    from trilith.model.features.enricher import Pull
    from trilith.recommend.model.retrieval import Retrieval
    from trilith.recommend.model.tables import RecommenderState

_US_PER_S = 1_000_000
# The word of a history that has the time of its newest entry.
_LATEST_TIME = HISTORY_HEAD + TIME_WORD


class BatchChanges(NamedTuple):
    """A batch's state updates by table, and a training request for each of its sampled events.

    rows, wanted: Those events' indices in the batch, and the identities of their items.
    are_tests: Which requests count for the metrics. A request does not count if its item is one that it excludes, or
        if it continues a basket from an earlier batch.
    weight: How many events each request stands for.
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
    """Return the changes that a batch makes, with requests for `sampled` of its first events that have a user.

    Each request has its user's history up to its event, and all other state from before the batch. An event of a
    placeholder user such as "undefined" counts only toward popularity. A reload only updates its user's history.
    """
    state = retrieval.state
    weights = batch.labels
    assert weights is not None  # noqa: S101  # it is a training batch
    identities = (items & np.uint64(IDENTITY_MASK)).astype(np.int64)
    times_s = batch.event_ts_us / _US_PER_S
    distinct, places = np.unique(identities, return_inverse=True)

    # `rows` are the positive events of known users, in the order in which they enter the histories.
    rows = np.flatnonzero((weights > 0) & ~is_anonymous(users))
    rows = rows[_shuffle_time_ties(batch.event_ts_us[rows], users[rows], identities[rows])]
    distinct_users, user_places = np.unique(users[rows], return_inverse=True)
    pulled = pull({USERS: distinct_users, ITEMS: state.item_fids(distinct)})

    seconds = batch.event_ts_us[rows] // _US_PER_S
    user_updates = _history_updates(state, users[rows], identities[rows], seconds, weights[rows])
    entries = user_updates[USERS].rows

    # Events of negative weight and reloads count as 0 from here on. This copy leaves the batch's labels unchanged.
    weights = np.maximum(weights, 0)
    if len(rows) and not state.count_reloads:
        histories = Requests.from_rows(distinct_users, np.zeros(len(distinct_users)), pulled[USERS])
        reloads = _find_reloads(state, histories, user_places, identities[rows], entries)
        weights[rows[reloads]] = 0

    # Count each event for its item and for the totals. The sources see the updated counts.
    counted = pack_entries(times_s, weights)
    AddDecayed().add(pulled[ITEMS], places, counted)
    keys = np.append(items, state.global_row_key("all").repeat(len(items)))
    updates = {ITEMS: StateUpdate(keys, np.concatenate([counted, counted]))}
    events = Events(batch, distinct, places, as_float64(pulled[ITEMS]))
    updates = concat_updates(
        updates, *(source.state_updates(events, pull) for source in retrieval.sources)
    )
    updates |= user_updates

    # A basket that began in an earlier batch was not shuffled as a whole, so its order could give the item away.
    stored = pulled[USERS].view(np.uint32)
    has_history = stored[user_places, HISTORY_USED] > 0
    continues_basket = has_history & (stored[user_places, _LATEST_TIME] == seconds)
    if state.keeps_habits:
        sample, moments = _sample_visits(user_places, seconds, continues_basket, sampled)
    else:
        sample = moments = np.arange(min(sampled, len(rows)))

    # Finding the neighbors also fills `earlier_histories` with the history before each of the first events.
    earlier_histories = np.empty((sample.max(initial=-1) + 1, state.history_width), np.float32)
    updates[NEIGHBORS] = _cooccurrence_updates(
        state, pulled[USERS], user_places, entries, weights[rows], earlier_histories
    )

    # A late event would teach the ranker to predict the past from a later history.
    in_time = earlier_histories.view(np.uint32)[moments, _LATEST_TIME] <= seconds[sample]
    request_rows = rows[sample[in_time]]
    requests = Requests.from_rows(
        users[request_rows], times_s[request_rows], earlier_histories[moments[in_time]]
    )

    wanted = identities[request_rows]
    is_excluded = (requests.excluded_items(state) == wanted[:, None]).any(axis=1)
    are_tests = ~(is_excluded | continues_basket[sample[in_time]])
    events_per_request = len(rows) / max(len(sample), 1)
    return BatchChanges(updates, requests, request_rows, wanted, are_tests, events_per_request)


def _sample_visits(users: I64, seconds: I64, continues_basket: Bool, count: int) -> tuple[I64, I64]:
    """Return the indices of `count` events to train on, and of the event before which each one's request is made.

    Most events of a large basket follow another one at once, but users also need recommendations when they arrive.
    Every second request is therefore made before its event's basket. That history is lost for a basket that began in
    an earlier batch, so its events are the last choice.

    users: Each event's index among the batch's distinct users.
    """
    sample = np.sort(np.argsort(continues_basket, kind="stable")[:count])
    _, first_events, baskets = np.unique(
        users << 32 | seconds, return_index=True, return_inverse=True
    )
    moments = sample.copy()
    moments[::2] = first_events[baskets[sample[::2]]]
    return sample, moments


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
    times_s = words[:, TIME_WORD]
    weight_codes = words[:, PACKED_WORD] >> WEIGHT_SHIFT

    # The events of each pair of a user and an item now form a run.
    is_first = (np.diff(users, prepend=-1) != 0) | (np.diff(items, prepend=-1) != 0)
    runs = np.cumsum(is_first) - 1
    run_sizes = np.bincount(runs)
    run_end_s = times_s[np.cumsum(run_sizes) - 1]

    # Compare with the run's earlier events. Ranks rise from run to run, so one running maximum serves all runs.
    ranks = runs * (BYTE + 1) + weight_codes
    highest_before = np.roll(np.maximum.accumulate(ranks), 1)
    is_reload = ~is_first & (ranks <= highest_before)

    # Compare with the stored history. After a failure, the user's shard may already have this batch and later
    # ones. So an entry counts only if it is older than the run's end, or as old and has more events than the run.
    matches = histories.items[users] == items[:, None]
    # `cells` locates each event's item in its user's history. It has no meaning for an event without a match.
    cells = users, matches.argmax(axis=1)
    age_s = run_end_s[runs] - histories.times_s[cells]
    # A stored count is at most BYTE, so limiting the run's size lets a full count exceed any run.
    has_more_events = histories.counts[cells] > np.minimum(run_sizes, BYTE - 1)[runs]
    precedes_batch = (age_s > 0) | ((age_s == 0) & has_more_events)
    is_no_heavier = decode_weights(weight_codes) <= histories.weights[cells]
    is_reload |= matches.any(axis=1) & precedes_batch & is_no_heavier

    if state.repeats:
        previous_s = np.where(is_first, histories.times_s[cells], np.roll(times_s, 1))
        is_reload &= np.abs(times_s - previous_s) < VISIT_GAP_S
    reloads: I64 = order[is_reload]
    return reloads


def concat_updates(*several: Mapping[str, StateUpdate]) -> dict[str, StateUpdate]:
    """Concatenate the entries that several updates have for each table."""
    merged: dict[str, StateUpdate] = {}
    for updates in several:
        for table, update in updates.items():
            earlier = merged.get(table)
            if earlier is None:
                merged[table] = update
            else:
                fids = np.append(earlier.fids, update.fids)
                merged[table] = StateUpdate(fids, np.concatenate([earlier.rows, update.rows]))
    return merged


def hidden_item_changes(
    state: RecommenderState, batch: Batch, users: U64, guests: U64 | None, items: U64, pull: Pull
) -> LoginChanges:
    """Return the changes for a batch's events of negative weight, and for the hidden items that logins move."""
    # Hiding an item is stored as a positive event of the user's second ID.
    state = replace(state, repeats=False)
    weights = -np.asarray(batch.labels)
    logins = LoginChanges(hidden_item_fids(users), {})
    if guests is not None:
        negated = replace(batch, labels=weights)
        logins = login_changes(state, negated, logins.owners, hidden_item_fids(guests), items, pull)

    rows = np.flatnonzero((weights > 0) & ~is_anonymous(logins.owners))
    hidden = (items[rows] & np.uint64(IDENTITY_MASK)).astype(np.int64)
    new = _history_updates(
        state, logins.owners[rows], hidden, batch.event_ts_us[rows] // _US_PER_S, weights[rows]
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
    """Return the entries for the lists of neighbors, by pairing each event with the other items of its user.

    histories: The users' rows of @users, to which the events are added in place.
    users, entries, weights: Each event's row in `histories`, its history entry and its weight.
    earlier: Receives the user's history as it was before each of the first events.
    """
    most = 2 * len(users) * (AFTER + BEFORE)
    lists = np.empty(most, np.int64)
    others = np.empty(most, np.int64)
    added = np.empty(most, np.float32)
    count = find_pairs(
        as_uint32(histories),
        state.history_width,
        state.history,
        users,
        as_uint32(entries),
        weights,
        as_uint32(earlier),
        lists,
        others,
        added,
    )

    # An entry of AddNeighbors has the two words of an identity, and a weight. Reloads have no weight.
    neighbors = np.empty((count, 3), np.float32)
    neighbors.view(np.uint32)[:, :2] = others[:count].view(np.uint32).reshape(-1, 2)
    neighbors[:, 2] = added[:count]
    kept = slice(None) if weights.all() else added[:count] > 0
    return StateUpdate(state.neighbor_list_keys(lists[:count][kept]), neighbors[kept])
