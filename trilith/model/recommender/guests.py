"""Log events under a guest's anonymous ID, and move them to the user at login (docs/design/retrieval.md#cold-start)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.model.features.entries import fids_to_values
from trilith.model.fids import is_anonymous
from trilith.model.recommender.kernels.merges import (
    BYTE,
    COUNT_SHIFT,
    ENTRY,
    HIGH_BITS,
    HISTORY_EVENTS,
    HISTORY_HEAD,
    HISTORY_USED,
)
from trilith.model.recommender.tables import (
    LOGINS,
    SEEN,
    TRAILS,
    USERS,
    MoveHistories,
)
from trilith.ps.messages import StateUpdate

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.batch import Batch
    from trilith.model.features.enricher import Pull
    from trilith.model.recommender.tables import RecommenderState

# A login moves the seen items of at most this many of the guest's latest events.
_MOST_EVENTS = 10_000


@dataclass(frozen=True, slots=True)
class LoginChanges:
    """What a batch's guests change, before its events are counted.

    owners: The user or guest under whom each event is logged. updates: The changes by table.
    """

    owners: U64
    updates: dict[str, StateUpdate]

    def wrap_pull(self, pull: Pull) -> Pull:
        """Wrap `pull` so that it returns the histories as they are after the logins."""

        def pull_merged_histories(wanted: Mapping[str, U64]) -> Mapping[str, F32]:
            rows = pull(wanted)
            moves = self.updates[USERS]
            if len(fids := wanted.get(USERS, moves.fids[:0])) and len(moves.fids):
                order = np.argsort(fids)
                places = order.take(np.searchsorted(fids, moves.fids, sorter=order), mode="clip")
                own = fids[places] == moves.fids
                MoveHistories().add(rows[USERS], places[own], moves.rows[own])
            return rows

        return pull_merged_histories

    def prepend_to(self, updates: dict[str, StateUpdate]) -> dict[str, StateUpdate]:
        """Return these updates followed by those of the batch's events."""
        both = dict(updates)
        for table, own in self.updates.items():
            later = updates.get(table, StateUpdate(own.fids[:0], own.rows[:0]))
            fids = np.append(own.fids, later.fids)
            rows = np.concatenate([own.rows, later.rows])
            if table != USERS:
                fids, first = np.unique(fids, return_index=True)
                rows = rows[first]
            both[table] = StateUpdate(fids, rows)
        return both


def event_owners(users: U64, guests: U64) -> tuple[U64, I64, Bool]:
    """Return each record's owner, the records with a guest in order of guest, and which of those a user owns."""
    has_user = ~is_anonymous(users)
    own = np.flatnonzero(~is_anonymous(guests))
    own = own[np.argsort(guests[own], kind="stable")]
    # An event goes straight to the user who next logs in with its guest ID within the batch.
    logins = np.where(has_user[own], np.arange(len(own)), len(own) - 1)
    login = own[np.minimum.accumulate(logins[::-1])[::-1]]
    is_users = has_user[login] & (guests[login] == guests[own])
    owners = users.copy()
    owners[own] = np.where(is_users, users[login], guests[own])
    return owners, own, is_users


def login_changes(
    state: RecommenderState, batch: Batch, users: U64, guests: U64, items: U64, pull: Pull
) -> LoginChanges:
    """Return the changes for a batch's guests. Each record with both IDs moves what its guest has gathered."""
    assert batch.labels is not None  # noqa: S101  # it is a training batch
    owners, own, is_users = event_owners(users, guests)
    known, first = np.unique(guests[own], return_index=True)
    moves = is_users[first]
    pulled = pull({USERS: known, LOGINS: known[moves]})
    stored = pulled[USERS].view(np.uint32)
    receipts = pulled[LOGINS].view(np.uint32)
    # If only the guest's shard has applied this batch, the guest's history is in its receipt.
    tag = xxh3_64_intdigest(repr(batch.spans).encode() + batch.event_ts_us.tobytes()) | 1
    tags = np.array([tag], np.uint64).view(np.uint32)
    is_replay = (receipts[:, :2] == tags).all(axis=1)
    histories = np.where(is_replay[:, None], receipts[:, 2:], stored[moves])
    has_any = histories[:, HISTORY_USED] > 0
    sources = known[moves][has_any]
    targets = owners[own[first]][moves][has_any]
    histories = histories[has_any]
    written = np.hstack([np.tile(tags, (len(histories), 1)), histories]).view(np.float32)
    updates = {
        USERS: guest_history_transfers(histories, sources, targets),
        LOGINS: StateUpdate(sources, written),
    }
    if not state.repeats:
        at, seen = guest_items(state, sources, histories.view(np.float32), pull)
        keys = state.seen_item_keys(targets[at], seen)
        updates[SEEN] = StateUpdate(keys, np.ones((len(keys), 1), np.float32))
        logged = own[~is_users & (batch.labels[own] > 0)]
        earlier = (stored[:, HISTORY_EVENTS] * ~moves)[np.searchsorted(known, guests[logged])]
        numbers = earlier + np.arange(len(logged)) - np.searchsorted(guests[logged], guests[logged])
        rows = (fids_to_values(items[logged]) + 1).view(np.float32).reshape(-1, 2)
        updates[TRAILS] = StateUpdate(state.seen_item_keys(guests[logged], numbers), rows)
    return LoginChanges(owners, updates)


def guest_items(
    state: RecommenderState, guests: U64, histories: F32, pull: Pull
) -> tuple[I64, I64]:
    """Return the items that guests have had, each with its guest's index. `histories` are their rows."""
    words = histories.view(np.uint32)
    events = words[:, HISTORY_EVENTS].astype(np.int64)
    counts = np.minimum(events, _MOST_EVENTS)
    at = np.repeat(np.arange(len(guests)), counts)
    numbers = np.arange(len(at)) + (events - np.cumsum(counts))[at]
    rows = pull({TRAILS: state.seen_item_keys(guests[at], numbers)})[TRAILS]
    logged = rows.view(np.int64)[:, 0] - 1
    # Concurrent workers can give two events one number, so the history's own items are added.
    owners, entries = _flatten_histories(words)
    listed = (entries[:, 2].astype(np.int64) & HIGH_BITS) << 32 | entries[:, 1]
    return np.append(at[logged >= 0], owners), np.append(logged[logged >= 0], listed)


def _flatten_histories(histories: np.ndarray) -> tuple[I64, np.ndarray]:
    """Return the entries of histories (uint32), oldest first, and the history of each."""
    size = (histories.shape[1] - HISTORY_HEAD) // ENTRY
    entries = histories[:, HISTORY_HEAD:].reshape(len(histories), size, ENTRY)[:, ::-1]
    is_used = np.arange(size)[::-1] < histories[:, HISTORY_USED, None]
    return np.nonzero(is_used)[0], entries[is_used]


def guest_history_transfers(histories: np.ndarray, guests: U64, users: U64) -> StateUpdate:
    """Return the entries for MoveHistories that move the guests' histories (uint32) to the users."""
    at, entries = _flatten_histories(histories)
    removals = entries.copy()
    removals[:, 2] = MoveHistories.REMOVE
    counts = np.bincount(at, entries[:, 2] >> COUNT_SHIFT & BYTE, len(histories))
    forgotten = np.full((len(histories), ENTRY), MoveHistories.COUNT, np.uint32)
    forgotten[:, 0] = histories[:, HISTORY_EVENTS] - counts
    rows = np.concatenate([removals, forgotten, entries]).view(np.float32)
    return StateUpdate(np.concatenate([guests[at], users, users[at]]), rows)
