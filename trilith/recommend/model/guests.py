"""Log events under a guest's anonymous ID, and move them to the user at login (docs/design/retrieval.md#cold-start).

A history is a row of uint32 words: the number of events (HISTORY_EVENTS), the number of entries (HISTORY_USED), and
from HISTORY_HEAD on, ENTRY words for each distinct item, newest first. An entry has a time, the low 32 bits of the
item's 48-bit identity, and a packed word with the high bits, an event count and a weight.
Unless users repeat items, a login must also mark all of the guest's items as seen by the user. The history has only
the latest ones, and the table @seen cannot be listed. So a guest also has a *trail*, with one numbered row per event.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.model.deleted_ids import USERS
from trilith.model.features.entries import fids_to_values
from trilith.model.fids import is_anonymous
from trilith.ps.messages import StateUpdate
from trilith.recommend.model.kernels.merges import (
    BYTE,
    COUNT_SHIFT,
    ENTRY,
    HIGH_BITS,
    HISTORY_EVENTS,
    HISTORY_HEAD,
    HISTORY_USED,
)
from trilith.recommend.model.tables import (
    LOGIN_TAG_WORDS,
    LOGINS,
    LOW_WORD,
    PACKED_WORD,
    SEEN,
    TRAILS,
    MoveHistories,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U32, U64, Bool
    from trilith.model.batch import Batch
    from trilith.model.features.enricher import Pull
    from trilith.recommend.model.tables import RecommenderState

# A login moves the seen items of at most this many of the guest's latest events.
_MOST_EVENTS = 10_000


@dataclass(frozen=True, slots=True)
class LoginChanges:
    """The state changes that a batch's guests cause, before its events are counted.

    owners: The user or guest under whom each event is logged. updates: The changes by table.
    """

    owners: U64
    updates: dict[str, StateUpdate]

    def wrap_pull(self, state: RecommenderState, pull: Pull) -> Pull:
        """Wrap `pull` so that it returns the histories as they are after the logins."""

        def pull_merged_histories(wanted: Mapping[str, U64]) -> Mapping[str, F32]:
            rows = pull(wanted)
            moves = self.updates[USERS]
            fids = wanted.get(USERS)
            if fids is not None and len(fids) and len(moves.fids):
                # Find the pulled row of each entry, and merge the entries that have one into it.
                order = np.argsort(fids)
                places = order.take(np.searchsorted(fids, moves.fids, sorter=order), mode="clip")
                is_wanted = fids[places] == moves.fids
                state.history_rule.add(rows[USERS], places[is_wanted], moves.rows[is_wanted])
            return rows

        return pull_merged_histories

    def prepend_to(self, updates: dict[str, StateUpdate]) -> dict[str, StateUpdate]:
        """Return these updates followed by those of the batch's events."""
        merged = dict(updates)
        for table, earlier in self.updates.items():
            later = updates.get(table, StateUpdate(earlier.fids[:0], earlier.rows[:0]))
            fids = np.append(earlier.fids, later.fids)
            rows = np.concatenate([earlier.rows, later.rows])
            # The other tables overwrite rows, so each key needs only one entry.
            if table != USERS:
                fids, first = np.unique(fids, return_index=True)
                rows = rows[first]
            merged[table] = StateUpdate(fids, rows)
        return merged


class EventOwners(NamedTuple):
    """The IDs under which a batch's records are logged.

    owners: The user or guest of each record.
    guest_rows: The records that have a guest ID, ordered by guest and then by position.
    goes_to_user: For each of `guest_rows`, whether its owner is a user.
    """

    owners: U64
    guest_rows: I64
    goes_to_user: Bool


def event_owners(users: U64, guests: U64) -> EventOwners:
    """Assign each guest's event to the user who next logs in with that guest ID within the batch, if any."""
    has_user = ~is_anonymous(users)
    guest_rows = np.flatnonzero(~is_anonymous(guests))
    guest_rows = guest_rows[np.argsort(guests[guest_rows], kind="stable")]

    # A running minimum from the end finds the next record with a user, or else the last record. For example, if only
    # the second of four records has a user, `login_places` is [3, 1, 3, 3], and the minimum is [1, 1, 3, 3]. The record
    # found may lack a user or belong to another guest, and then the event stays with its guest.
    login_places = np.where(has_user[guest_rows], np.arange(len(guest_rows)), len(guest_rows) - 1)
    next_login = guest_rows[np.minimum.accumulate(login_places[::-1])[::-1]]
    goes_to_user = has_user[next_login] & (guests[next_login] == guests[guest_rows])

    owners = users.copy()
    owners[guest_rows] = np.where(goes_to_user, users[next_login], guests[guest_rows])
    return EventOwners(owners, guest_rows, goes_to_user)


def login_changes(
    state: RecommenderState, batch: Batch, users: U64, guests: U64, items: U64, pull: Pull
) -> LoginChanges:
    """Return the changes for a batch's guests. A record with both IDs moves the guest's history to the user."""
    assert batch.labels is not None  # noqa: S101  # it is a training batch
    owners, guest_rows, goes_to_user = event_owners(users, guests)
    distinct_guests, first = np.unique(guests[guest_rows], return_index=True)
    # A guest logs in during this batch exactly if its first record goes to a user.
    logs_in = goes_to_user[first]

    pulled = pull({USERS: distinct_guests, LOGINS: distinct_guests[logs_in]})
    stored = pulled[USERS].view(np.uint32)
    receipts = pulled[LOGINS].view(np.uint32)

    # A login empties the guest's history, and leaves a copy in a receipt with the batch's tag. If the batch is
    # replayed after only the guest's shard has applied it, the history is taken from that receipt.
    tag = _batch_tag(batch)
    is_replay = (receipts[:, :LOGIN_TAG_WORDS] == tag).all(axis=1)
    histories = np.where(is_replay[:, None], receipts[:, LOGIN_TAG_WORDS:], stored[logs_in])

    # `stored` has a row for each distinct guest, and `histories` for each that logs in. Only nonempty ones move.
    has_history = histories[:, HISTORY_USED] > 0
    from_guests = distinct_guests[logs_in][has_history]
    to_users = owners[guest_rows[first]][logs_in][has_history]
    histories = histories[has_history]
    new_receipts = np.hstack([np.tile(tag, (len(histories), 1)), histories]).view(np.float32)
    updates = {
        USERS: guest_history_transfers(histories, from_guests, to_users),
        LOGINS: StateUpdate(from_guests, new_receipts),
    }
    if state.repeats:
        return LoginChanges(owners, updates)

    guest_of_item, seen_items = guest_items(state, from_guests, histories.view(np.float32), pull)
    keys = state.seen_item_keys(to_users[guest_of_item], seen_items)
    updates[SEEN] = StateUpdate(keys, np.ones((len(keys), 1), np.float32))

    # The events that stay with a guest extend its trail, which starts again at 0 after a login.
    rows = guest_rows[~goes_to_user & (batch.labels[guest_rows] > 0)]
    trail_lengths = stored[:, HISTORY_EVENTS] * ~logs_in
    earlier_events = trail_lengths[np.searchsorted(distinct_guests, guests[rows])]
    updates[TRAILS] = _trail_update(state, guests[rows], items[rows], earlier_events)
    return LoginChanges(owners, updates)


def _batch_tag(batch: Batch) -> U32:
    """Return a nonzero hash that identifies a batch when it is replayed, as uint32[LOGIN_TAG_WORDS]."""
    tag = xxh3_64_intdigest(repr(batch.spans).encode() + batch.event_ts_us.tobytes()) | 1
    return np.array([tag], np.uint64).view(np.uint32)


def _trail_update(
    state: RecommenderState, guests: U64, items: U64, earlier_events: U32
) -> StateUpdate:
    """Store each event's identity plus 1 under its guest and its sequence number. `guests` must be sorted."""
    number_in_batch = np.arange(len(guests)) - np.searchsorted(guests, guests)
    keys = state.seen_item_keys(guests, earlier_events + number_in_batch)
    return StateUpdate(keys, (fids_to_values(items) + 1).view(np.float32).reshape(-1, 2))


def guest_items(
    state: RecommenderState, guests: U64, histories: F32, pull: Pull
) -> tuple[I64, I64]:
    """Return the items that guests have had, each with its guest's index. `histories` are their rows."""
    words = histories.view(np.uint32)
    events = words[:, HISTORY_EVENTS].astype(np.int64)

    # Read the trail of each guest from number events - counts to events - 1.
    counts = np.minimum(events, _MOST_EVENTS)
    trail_owners = np.repeat(np.arange(len(guests)), counts)
    # A guest's part of this range ends before cumsum(counts), so the shift makes it end before the guest's `events`.
    numbers = np.arange(len(trail_owners)) + (events - np.cumsum(counts))[trail_owners]
    # A row holds an identity plus 1, so a missing row gives the item -1.
    rows = pull({TRAILS: state.seen_item_keys(guests[trail_owners], numbers)})[TRAILS]
    trail_items = rows.view(np.int64)[:, 0] - 1

    # Concurrent workers can give two events one number, so the history's own items are added.
    history_owners, entries = _flatten_histories(words)
    high_bits = entries[:, PACKED_WORD].astype(np.int64) & HIGH_BITS
    history_items = high_bits << 32 | entries[:, LOW_WORD]

    is_stored = trail_items >= 0
    owners = np.append(trail_owners[is_stored], history_owners)
    return owners, np.append(trail_items[is_stored], history_items)


def _flatten_histories(histories: U32) -> tuple[I64, U32]:
    """Return the index of each used entry's history, and those entries, oldest first."""
    size = (histories.shape[1] - HISTORY_HEAD) // ENTRY
    entries = histories[:, HISTORY_HEAD:].reshape(len(histories), size, ENTRY)[:, ::-1]
    is_used = np.arange(size)[::-1] < histories[:, HISTORY_USED, None]
    return np.nonzero(is_used)[0], entries[is_used]


def guest_history_transfers(histories: np.ndarray, guests: U64, users: U64) -> StateUpdate:
    """Return the entries for MoveHistories that move the guests' histories (uint32) to the users.

    In place of its packed word, an entry may have a command. REMOVE deletes the entry from the guest's history, and
    COUNT adds the entry's word 0 to the user's number of events.
    """
    owners, entries = _flatten_histories(histories)
    removals = entries.copy()
    removals[:, PACKED_WORD] = MoveHistories.REMOVE

    # The user also takes over the number of events whose items no longer fit into the guest's history.
    events_per_entry = (entries[:, PACKED_WORD] >> COUNT_SHIFT) & BYTE
    listed_events = np.bincount(owners, weights=events_per_entry, minlength=len(histories))
    forgotten = np.full((len(histories), ENTRY), MoveHistories.COUNT, np.uint32)
    forgotten[:, 0] = histories[:, HISTORY_EVENTS] - listed_events

    rows = np.concatenate([removals, forgotten, entries]).view(np.float32)
    return StateUpdate(np.concatenate([guests[owners], users, users[owners]]), rows)
