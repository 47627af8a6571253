"""The joiner's table, with one entry for each pair of request and item.

An entry holds an impression, its actions, and its due time: the event time at which it is next processed.
Finished entries stay until space is needed, and then all entries are renumbered. A table at its memory
limit then also parks its older entries on disk, and recalls each when it is looked up or due.

An entry's number is its index in the table's arrays. Its key has two hashes: `low` covers the request and the item,
and `high` only the request. A due time of NEVER means that nothing is scheduled. A block is a run of 2 ** BLOCK_BITS
consecutive entries, which a search for due entries can skip as a whole.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.joiner.keys import time_offsets
from trilith.ingest.joiner.parked import ROW
from trilith.ingest.joiner.records import TicketedActions
from trilith.ingest.kernels.joining import (
    BLOCK_BITS,
    NEVER,
    choose_actions,
    count_actions,
    ensure_entries,
    link_actions,
    list_actions,
    set_due,
    take_due,
)

if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

    import numpy.typing as npt

    from trilith.base.arrays import F64, I32, I64, U8, U32, U64, Bool, Int
    from trilith.ingest.joiner.parked import ParkedRows

# The `shown_us` of a key whose impression has not arrived.
NOT_SHOWN = int(np.iinfo(np.int64).min)
# The phases of an entry, which JoinEntries describes.
WAITING = 0
WRITTEN = 1
ENDED = 2
# The phase of a parked row that holds an action of the entry with its key. Such a row has the action's label in
# `places`, its event time in `shown_us`, the bits of its value in `serial`, and its ticket in `previous_us`.
_ACTION = 3
# A parked row has one field for each public array of JoinEntries, with the same name.
_FIELDS = ROW.names or ()
# The initial size of the arrays, and the approximate number of due entries to recall or yield at a time.
_FEWEST = 1 << 14
# The memory per entry, with its share of the index and of the temporary arrays for renumbering.
_ENTRY_BYTES = 110
# The range of the limit on entries in memory, whose numbers are int32.
_LOWEST_LIMIT = 1 << 18
_HIGHEST_LIMIT = 1 << 30
_PARKED_AT_ONCE = 1 << 17
# A request with more entries stays in memory, because each lookup would read all of them.
_LARGEST_REQUEST = 1 << 14


class ChosenActions(NamedTuple):
    """The action that determines each of k labels for n impressions, as [n, k] arrays. Delay -1 means none."""

    values: F64
    delays_us: I64

    @property
    def is_found(self) -> npt.NDArray[np.bool_]:
        """Whether an action was selected, bool[n, k]."""
        return self.delays_us >= 0


class JoinEntries:
    """The table of impressions and actions being joined, stored as parallel arrays. Not thread-safe.

    shown_us: The impression's event time, or NOT_SHOWN. `segments` and `places` locate its stored columns.
    phase: WAITING until the example is written, WRITTEN while late actions still count, then ENDED.
    reported: A bit mask of the labels for which a corrected example or a deferred label's record was written.
    tallied: A bit mask of the labels that were already counted for statistics.
    serial: The entry's rank in the order of arrival, which parking does not change.
    previous_us: The event time of the previous impression with the same request and item, or NOT_SHOWN (chains.py).
    is_superseded: Whether the entry has given up its key to a later one. Its `low` then includes its event time.
    """

    def __init__(self, parked: ParkedRows | None = None, memory_bytes: int = 0) -> None:
        """Create an empty table. With `parked`, it uses about `memory_bytes` at most."""
        self._parked = parked
        self._limit = min(max(memory_bytes // _ENTRY_BYTES, _LOWEST_LIMIT), _HIGHEST_LIMIT)
        # The number of entries at which space is reclaimed. Only recalling due entries can exceed it.
        self._size = _FEWEST
        # The number of entries in the arrays, including finished ones, and the next serial number.
        self.used = 0
        self._created = 0

        self.serial: I64 = np.empty(_FEWEST, np.int64)
        self.low: U64 = np.empty(_FEWEST, np.uint64)
        self.high: U64 = np.empty(_FEWEST, np.uint64)
        self.shown_us: I64 = np.empty(_FEWEST, np.int64)
        self.due_us: I64 = np.empty(_FEWEST, np.int64)
        self.segments: I32 = np.empty(_FEWEST, np.int32)
        self.places: I32 = np.empty(_FEWEST, np.int32)
        self.reported: U32 = np.empty(_FEWEST, np.uint32)
        self.tallied: U32 = np.empty(_FEWEST, np.uint32)
        self.phase: U8 = np.empty(_FEWEST, np.uint8)
        self.previous_us: I64 = np.empty(_FEWEST, np.int64)
        self.is_superseded: Bool = np.empty(_FEWEST, np.bool_)

        # The index in `_actions` of the head of each entry's list of actions, or -1 if it has none.
        self._heads: I32 = np.empty(_FEWEST, np.int32)
        # The hash index of the keys. A slot holds an entry's number, or -1 if it is free.
        self._slots: I32 = np.full(2 * _FEWEST, -1, np.int32)
        # For each block of entries, a lower bound on their due times.
        self._bounds_us: I64 = np.full(_block_count(_FEWEST), NEVER, np.int64)
        self._actions = _Actions()

    @property
    def actions(self) -> int:
        """The number of actions in memory."""
        return self._actions.used

    @property
    def size_bytes(self) -> int:
        return self._size * _ENTRY_BYTES

    def reserve(self, n: int) -> None:
        """Reserve space so that the next n new keys do not renumber the entries."""
        if self.used + n > self._size:
            self._ensure_capacity(n)

    def find_or_create(self, keys: U64) -> I32:
        """Return the entry index of each key (uint64[n, 2]), and create entries for new keys."""
        self.reserve(len(keys))
        return self.look_up(keys)

    def look_up(self, keys: U64) -> I32:
        """Like find_or_create(), but never renumber the entries. The arrays may still be replaced."""
        if self._parked is not None:
            for rows in self._parked.take(keys):
                self._load_spilled_rows(rows)
        self._grow_without_renumbering(len(keys))
        return self._find_in_memory(keys)

    def _grow_without_renumbering(self, n: int) -> None:
        if self.used + n > len(self.low):
            self._rebuild(np.arange(self.used, dtype=np.int32), self.used + n)

    def item_hashes(self, entries: I32) -> U64:
        """Return the first half of each entry's join key, as its records have it."""
        hashes = self.low[entries]
        is_superseded = self.is_superseded[entries]
        if is_superseded.any():
            hashes[is_superseded] -= time_offsets(self.shown_us[entries[is_superseded]])
        return hashes

    def join_keys(self, entries: I32) -> U64:
        """Return the join keys that the records of these entries have, as uint64[n, 2]."""
        return np.stack([self.item_hashes(entries), self.high[entries]], axis=1)

    def swap_keys(self, entries: I32, others: I32) -> None:
        """Exchange the keys of pairs of entries of one request. All entries must be distinct."""
        slots = self._find_slots(entries)
        other_slots = self._find_slots(others)
        self._slots[slots] = others
        self._slots[other_slots] = entries
        self.low[entries], self.low[others] = self.low[others], self.low[entries]

    def _find_slots(self, entries: I32) -> I64:
        """Return the entries' places in the hash index, by probing as ensure_entries() does."""
        mask = len(self._slots) - 1
        slots = (self.low[entries] & np.uint64(mask)).astype(np.int64)
        while (is_other := self._slots[slots] != entries).any():
            slots[is_other] = (slots[is_other] + 1) & mask
        return slots

    def _find_in_memory(self, keys: U64) -> I32:
        """Like find_or_create(), but ignore parked entries. The arrays must have space for the new keys."""
        entries = np.empty(len(keys), np.int32)
        begin = self.used
        # The kernel fills `entries`, numbers new keys from `begin` in order, and returns the new number of entries.
        self.used = int(ensure_entries(self._slots, self.low, self.high, begin, keys, entries))

        new = slice(begin, self.used)
        self.shown_us[new] = self.previous_us[new] = NOT_SHOWN
        self.is_superseded[new] = False
        self.due_us[new] = NEVER
        self.reported[new] = self.tallied[new] = 0
        self.phase[new] = WAITING
        self._heads[new] = -1
        self.serial[new] = self._created + np.arange(self.used - begin)
        self._created += self.used - begin
        return entries

    def sort_by_arrival(self, entries: I32) -> I32:
        """Return the distinct entries in the order of their arrival."""
        serials = self.serial[entries]
        is_sorted = (serials[1:] > serials[:-1]).all()
        return entries if is_sorted else entries[np.unique(serials, return_index=True)[1]]

    def new_impression_indices(self, entries: I32) -> I64:
        """Return the index of the first occurrence of each entry that has no impression yet.

        For example, the entries [7, 4, 7, 9] give [0, 3] if only entry 4 has an impression.
        """
        indices = np.flatnonzero(self.shown_us[entries] == NOT_SHOWN)
        new_entries = entries[indices]
        first_index = self.places  # free as scratch space, because these entries have no impression
        # With repeated indices, NumPy keeps the last value assigned. In reverse, that is the first occurrence.
        first_index[new_entries[::-1]] = indices[::-1]
        first: I64 = indices[first_index[new_entries] == indices]
        return first

    def add_actions(
        self, entries: I32, labels: U8, values: F64, times_us: I64, tickets: I64
    ) -> None:
        """Store user actions, each with the index of its (request, item) entry and of its label."""
        begin = self._actions.add(entries, labels, values, times_us, tickets)
        link_actions(
            self._heads, self._actions.following, self._actions.owners, begin, self.actions
        )

    def set_due(self, entries: I32, times_us: I64) -> None:
        """Set the event time at which each entry is next processed, replacing the previous value."""
        set_due(self.due_us, self._bounds_us, entries, times_us)

    def due_cutoff_us(self, until_us: int, most: int) -> int:
        """Return the latest time, up to `until_us`, at which no more than about `most` entries are due."""
        # Recalled entries may lower the cutoff, so repeat until no parked entry can be due by then.
        while True:
            until_us = self._in_memory_horizon_us(until_us, most)
            if not self._load_due_from_disk(until_us):
                return until_us

    def _in_memory_horizon_us(self, until_us: int, most: int) -> int:
        """Like due_cutoff_us(), but count only the entries in memory."""
        # The earliest few blocks give a bound that rules out most other blocks.
        # The second pass (None) then examines all remaining blocks. If a pass finds more than `most` entries, it
        # lowers `until_us` to at most the due time of the first entry beyond `most`.
        block_size = 1 << BLOCK_BITS
        # Full blocks of this number hold more than `most` entries, with at least one block to spare.
        enough_blocks = 2 + most // block_size
        for most_blocks in (enough_blocks, None):
            blocks = np.flatnonzero(self._bounds_us <= until_us)
            earliest = blocks[np.argsort(self._bounds_us[blocks])[:most_blocks]]
            if len(earliest) * block_size > most:
                # The entries of these blocks, as [blocks, block_size].
                entries = earliest[:, None] * block_size + np.arange(block_size)
                due_us = self.due_us[entries[entries < self.used]]
                if len(due_us) > most:
                    until_us = min(until_us, int(np.partition(due_us, most)[most]))
        return until_us

    def take_due(self, until_us: int) -> I32:
        """Return the entries that are due by `until_us`, in the order of arrival, and clear their due times."""
        while self._load_due_from_disk(until_us):
            pass
        entries = np.empty(self.used, np.int32)
        n = int(take_due(self.due_us, self._bounds_us, self.used, until_us, entries))
        return self.sort_by_arrival(entries[:n].copy())

    def take_due_in_batches(self, until_us: int) -> Iterator[I32]:
        """Yield the result of take_due() in parts of bounded size. Each part may renumber the entries."""
        reach_us = None
        while reach_us != until_us:
            self.reserve(0)  # reclaims space if the recalled entries have overfilled the table
            reach_us = self.due_cutoff_us(until_us, _FEWEST)
            yield self.take_due(reach_us)

    def has_actions(self, entries: I32) -> npt.NDArray[np.bool_]:
        """Return a bool[n] mask of the (request, item) entries that have received a user action."""
        return self._heads[entries] >= 0

    def count_actions(self, entries: I32) -> tuple[I64, I64]:
        """Return the number of actions of each entry, and the event time of the latest."""
        counts, latest_us = np.empty((2, len(entries)), np.int64)
        actions = self._actions
        count_actions(entries, self._heads, actions.following, actions.times_us, counts, latest_us)
        return counts, latest_us

    def list_actions(self, entries: I32) -> tuple[I64, TicketedActions, I64]:
        """Return the actions of distinct entries in the order of arrival.

        The result is (their numbers in the table, the actions, the index of each one's entry in `entries`).
        """
        counts, _ = self.count_actions(entries)
        numbers = np.empty(counts.sum(), np.int64)
        actions = self._actions
        list_actions(entries, self._heads, actions.following, numbers)

        order = np.argsort(numbers)
        numbers = numbers[order]
        owners = np.repeat(np.arange(len(entries)), counts)[order]
        listed = TicketedActions(
            self.join_keys(entries[owners]),
            actions.labels[numbers],
            actions.values[numbers],
            actions.times_us[numbers],
            actions.tickets[numbers],
        )
        return numbers, listed, owners

    def remove_actions(self, entries: I32) -> TicketedActions:
        """Remove the actions of distinct entries, and return them in the order of arrival."""
        numbers, listed, _ = self.list_actions(entries)
        self._actions.owners[numbers] = -1
        self._heads[entries] = -1
        return listed

    def set_tickets(self, numbers: I64, ticket: int) -> None:
        """Replace the tickets of the actions with these numbers, which list_actions() has just returned."""
        self._actions.tickets[numbers] = ticket

    def select_actions(
        self, entries: I32, windows_us: I64, early_us: Int, keeps: U8
    ) -> ChosenActions:
        """Select the user action that determines each label. Every entry must have an impression.

        windows_us, keeps: For each label, its window and its rule for choosing among several actions.
        early_us: An action up to this long before its impression counts as immediate.
        """
        shape = (len(entries), len(windows_us))
        chosen = ChosenActions(np.empty(shape, np.float64), np.empty(shape, np.int64))
        actions = self._actions
        choose_actions(
            entries,
            self.shown_us[entries],
            self._heads,
            actions.following,
            actions.labels,
            actions.values,
            actions.times_us,
            windows_us,
            early_us,
            keeps,
            chosen.values,
            chosen.delays_us,
        )
        return chosen

    def _load_due_from_disk(self, until_us: int) -> bool:
        """Recall some parked entries that may be due by `until_us`. Return False if there are no more."""
        rows = self._parked.take_due(until_us, _FEWEST) if self._parked else None
        if rows is not None:
            self._load_spilled_rows(rows)
        return rows is not None

    def _load_spilled_rows(self, rows: np.ndarray) -> None:
        """Add parked entries and their actions to memory, without renumbering the other entries."""
        is_action = rows["phase"] == _ACTION
        entry_rows = rows.compress(~is_action)
        action_rows = rows.compress(is_action)
        self._grow_without_renumbering(len(entry_rows))

        entries = self._find_in_memory(np.stack([rows["low"], rows["high"]], axis=1))
        # Each entry precedes its actions, so the new entries are in the order of their rows.
        recalled = slice(self.used - len(entry_rows), self.used)
        for name in _FIELDS:
            getattr(self, name)[recalled] = entry_rows[name]
        self.set_due(entries[~is_action], entry_rows["due_us"].copy())
        self.add_actions(
            entries[is_action],
            labels=action_rows["places"],
            values=action_rows["serial"].view(np.float64),
            times_us=action_rows["shown_us"],
            tickets=action_rows["previous_us"],
        )

    def _spill_to_disk(self, parked: ParkedRows, entries: I32) -> None:
        """Move entries and their actions to disk. Their places in memory count as finished."""
        # Estimate the size of each request from 16 bits of its hash. A collision only keeps more entries in memory.
        # Entries that are due before `taken_us` stay too, because they would be recalled at once.
        requests = self.high[entries].astype(np.uint16)
        is_small = np.bincount(requests)[requests] <= _LARGEST_REQUEST
        entries = entries[is_small & (self.due_us[entries] >= parked.taken_us)]

        actions = self._actions
        their_actions = np.flatnonzero(np.isin(actions.owners[: actions.used], entries))
        owners = np.concatenate([entries, actions.owners[their_actions]], dtype=np.int64)
        # The entries come first, and then their actions. An action's row starts as a copy of its entry's row, so both
        # have the same key and due time, and are recalled together.
        rows = np.empty(len(owners), ROW)
        for name in _FIELDS:
            rows[name] = getattr(self, name)[owners]

        action_rows = rows[len(entries) :]
        action_rows["phase"] = _ACTION
        action_rows["places"] = actions.labels[their_actions]
        action_rows["shown_us"] = actions.times_us[their_actions]
        action_rows["serial"] = actions.values[their_actions].view(np.int64)
        action_rows["previous_us"] = actions.tickets[their_actions]
        parked.add(rows)
        self.phase[entries] = ENDED

    def _ensure_capacity(self, wanted: int) -> None:
        """Drop finished joins from the table. If that frees too little space, grow it or park entries."""
        live = np.flatnonzero(self.phase[: self.used] != ENDED).astype(np.int32)
        if self._parked and _is_crowded(len(live) + wanted, self._limit):
            # The newest entries stay, up to a quarter of the limit, because most actions follow their impression
            # closely.
            older = live[: -self._limit // 4]
            for begin in range(0, len(older), _PARKED_AT_ONCE):
                self._spill_to_disk(self._parked, older[begin : begin + _PARKED_AT_ONCE])
            live = live[self.phase[live] != ENDED]
            self._size = self._limit

        # Grow by half at a time. A step that would pass the limit stops at it, and the table grows beyond the limit
        # only if it is still crowded then.
        while _is_crowded(len(live) + wanted, self._size):
            larger = self._size + self._size // 2
            is_limited = self._parked and self._size < self._limit < larger
            self._size = self._limit if is_limited else larger
        self._rebuild(live, self._size)

    def _rebuild(self, live: I32, wanted: int) -> None:
        """Keep only these entries, with space for `wanted` in total, and some more for recalled ones."""
        size = wanted + wanted // 8
        # The new number of each old entry, or -1 if it is dropped.
        number = np.full(self.used, -1, np.int32)
        number[live] = np.arange(len(live), dtype=np.int32)
        for name in _FIELDS:
            setattr(self, name, _compact_array(getattr(self, name), live, size))
        self._heads = np.full(size, -1, np.int32)
        self.used = len(live)

        # Rebuild the hash index. Its size is a power of two, and `wanted` entries fill at most two thirds of it.
        n_slots = len(self._slots)
        while n_slots < 3 * wanted // 2:
            n_slots *= 2
        self._slots = np.full(n_slots, -1, np.int32)
        keys = np.stack([self.low[: self.used], self.high[: self.used]], axis=1)
        ensure_entries(self._slots, self.low, self.high, 0, keys, np.empty(self.used, np.int32))

        self._bounds_us = np.full(_block_count(size), NEVER, np.int64)
        if self.used:
            starts = np.arange(0, self.used, 1 << BLOCK_BITS)
            least = np.minimum.reduceat(self.due_us[: self.used], starts)
            self._bounds_us[: len(least)] = least

        self._actions.renumber(number)
        link_actions(self._heads, self._actions.following, self._actions.owners, 0, self.actions)


class _Actions:
    """Actions in arrival order, linked into one list per entry."""

    def __init__(self) -> None:
        self.used = 0
        # For each action, the number of its entry, or -1 once it is removed, and the next action in that entry's list.
        self.owners: I32 = np.empty(_FEWEST, np.int32)
        self.following: I32 = np.empty(_FEWEST, np.int32)
        self.labels: U8 = np.empty(_FEWEST, np.uint8)
        self.values: F64 = np.empty(_FEWEST, np.float64)
        self.times_us: I64 = np.empty(_FEWEST, np.int64)
        self.tickets: I64 = np.empty(_FEWEST, np.int64)

    def add(self, owners: I32, labels: U8, values: F64, times_us: I64, tickets: I64) -> int:
        """Append actions, and return the index of the first. The caller must link them into their lists."""
        begin = self.used
        self.used = self.used + len(owners)
        if self.used > len(self.owners):
            self._resize(slice(0, begin), self.used + self.used // 2)
        new = slice(begin, self.used)
        self.owners[new] = owners
        self.labels[new] = labels
        self.values[new] = values
        self.times_us[new] = times_us
        self.tickets[new] = tickets
        return begin

    def renumber(self, number: I32) -> None:
        """Update each action's entry index to `number[index]`, and drop the actions whose new index is -1."""
        owners = np.append(number, -1)[self.owners[: self.used]]  # a removed action selects the -1
        kept = np.flatnonzero(owners >= 0)
        self.owners[: self.used] = owners
        self._resize(kept, max(_FEWEST, len(kept) + len(kept) // 2))
        self.used = len(kept)

    def _resize(self, kept: slice | I64, size: int) -> None:
        for name in ("owners", "following", "labels", "values", "times_us", "tickets"):
            setattr(self, name, _compact_array(getattr(self, name), kept, size))


def _is_crowded(entries: int, size: int) -> bool:
    """Return whether less than a third of a table is free. That much free space amortizes the renumbering."""
    return 3 * entries > 2 * size


def _compact_array(values: npt.NDArray[Any], kept: Any, size: int) -> npt.NDArray[Any]:
    """Return an array of `size` that starts with values[kept]. The rest is uninitialized."""
    chosen = values[kept]
    resized = np.empty(size, values.dtype)
    resized[: len(chosen)] = chosen
    return resized


def _block_count(size: int) -> int:
    return (size >> BLOCK_BITS) + 1
