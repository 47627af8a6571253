"""The joiner's in-memory table, with one entry for each pair of request and item.

An entry holds an impression, its actions, and its due time: the event time at which it is next processed.
Finished entries stay until space is needed, and then all entries are renumbered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.kernels.joining import (
    BLOCK_BITS,
    NEVER,
    choose_actions,
    count_actions,
    count_due,
    entries_of,
    link,
    set_due,
    take_due,
)

if TYPE_CHECKING:
    from typing import Any

    import numpy.typing as npt

    from trilith.base.arrays import F64, I32, I64, U8, U32, U64, Int

# The `shown_us` of a key whose impression has not arrived.
NOT_SHOWN = int(np.iinfo(np.int64).min)
WAITING, WRITTEN, ENDED = 0, 1, 2
_FEWEST = 1 << 14


class ChosenActions(NamedTuple):
    """The action that determines each of k labels for n impressions, as [n, k] arrays. Delay -1 means none."""

    values: F64
    delays_us: I64

    @property
    def found(self) -> npt.NDArray[np.bool_]:
        """Whether an action was selected, bool[n, k]."""
        return self.delays_us >= 0


class JoinEntries:
    """The table of impressions and actions being joined, stored as parallel arrays. Not thread-safe.

    shown_us: The impression's event time, or NOT_SHOWN. `segments` and `places` locate its stored columns.
    phase: WAITING until the example is written, WRITTEN while late labels can still correct it, then ENDED.
    reported: A bit mask of the labels for which a corrected example was written.
    tallied: A bit mask of the labels that were already counted for statistics.
    """

    def __init__(self) -> None:
        self.used = 0
        self.low: U64 = np.empty(_FEWEST, np.uint64)
        self.high: U64 = np.empty(_FEWEST, np.uint64)
        self.shown_us: I64 = np.empty(_FEWEST, np.int64)
        self.due_us: I64 = np.empty(_FEWEST, np.int64)
        self.segments: I32 = np.empty(_FEWEST, np.int32)
        self.places: I32 = np.empty(_FEWEST, np.int32)
        self.reported: U32 = np.empty(_FEWEST, np.uint32)
        self.tallied: U32 = np.empty(_FEWEST, np.uint32)
        self.phase: U8 = np.empty(_FEWEST, np.uint8)
        self._heads: I32 = np.empty(_FEWEST, np.int32)
        self._slots: I32 = np.full(2 * _FEWEST, -1, np.int32)
        self._bounds_us: I64 = np.full(_blocks(_FEWEST), NEVER, np.int64)
        self._actions = _Actions()

    @property
    def actions(self) -> int:
        return self._actions.used

    def reserve(self, n: int) -> None:
        """Reserve space so that the next n new keys do not renumber the entries."""
        if self.used + n > len(self.low):
            self._make_room(n)

    def find(self, keys: U64) -> I32:
        """Return the entry index of each key (uint64[n, 2]), and create entries for new keys."""
        self.reserve(len(keys))
        found = np.empty(len(keys), np.int32)
        begin = self.used
        self.used = int(entries_of(self._slots, self.low, self.high, begin, keys, found))
        new = slice(begin, self.used)
        self.shown_us[new] = NOT_SHOWN
        self.due_us[new] = NEVER
        self.reported[new] = self.tallied[new] = 0
        self.phase[new] = WAITING
        self._heads[new] = -1
        return found

    def first_of_each(self, entries: I32) -> I64:
        """Return the index of the first occurrence of each entry that has no impression yet."""
        new = np.flatnonzero(self.shown_us[entries] == NOT_SHOWN)
        own, places = entries[new], self.places
        # With repeated indices, NumPy keeps the last value assigned.
        places[own[::-1]] = new[::-1]
        first: I64 = new[places[own] == new]
        return first

    def add_actions(self, entries: I32, labels: U8, values: F64, times_us: I64) -> None:
        """Store user actions, each with the index of its (request, item) entry and of its label."""
        begin = self._actions.add(entries, labels, values, times_us)
        link(self._heads, self._actions.following, self._actions.owners, begin, self.actions)

    def set_due(self, entries: I32, times_us: I64) -> None:
        """Set the event time at which each entry is next processed, replacing the previous value."""
        set_due(self.due_us, self._bounds_us, entries, times_us)

    def reach_us(self, until_us: int, most: int) -> int:
        """Return the latest time, up to `until_us`, at which no more than about `most` entries are due."""
        if count_due(self.due_us, self._bounds_us, self.used, until_us) <= most:
            return until_us
        return int(np.partition(self.due_us[: self.used], most)[most])

    def take_due(self, until_us: int) -> I32:
        """Return the entries that are due by `until_us`, and clear their due times."""
        found = np.empty(self.used, np.int32)
        n = int(take_due(self.due_us, self._bounds_us, self.used, until_us, found))
        return found[:n].copy()

    def has_actions(self, entries: I32) -> npt.NDArray[np.bool_]:
        """Return a bool[n] mask of the (request, item) entries that have received a user action."""
        return self._heads[entries] >= 0

    def count_actions(self, entries: I32) -> int:
        return int(count_actions(entries, self._heads, self._actions.following))

    def choose(self, entries: I32, windows_us: I64, early_us: Int, keeps: U8) -> ChosenActions:
        """Select the user action that determines each label. Every entry must have an impression."""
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

    def _make_room(self, wanted: int) -> None:
        """Drop finished joins from the table, and grow the arrays if that frees too little space."""
        live = np.flatnonzero(self.phase[: self.used] != ENDED).astype(np.int32)
        size = len(self.low)
        # Leave a third of the space free, which amortizes the renumbering.
        while 3 * (len(live) + wanted) > 2 * size:
            size += size // 2
        number = np.full(self.used, -1, np.int32)
        number[live] = np.arange(len(live), dtype=np.int32)
        for name in ("low", "high", "shown_us", "due_us", "segments", "places"):
            setattr(self, name, _kept(getattr(self, name), live, size))
        for name in ("reported", "tallied", "phase"):
            setattr(self, name, _kept(getattr(self, name), live, size))
        self._heads = np.full(size, -1, np.int32)
        self.used = len(live)
        n_slots = len(self._slots)
        while n_slots < 3 * size // 2:
            n_slots *= 2
        self._slots = np.full(n_slots, -1, np.int32)
        keys = np.stack([self.low[: self.used], self.high[: self.used]], axis=1)
        entries_of(self._slots, self.low, self.high, 0, keys, np.empty(self.used, np.int32))
        self._bounds_us = np.full(_blocks(size), NEVER, np.int64)
        if self.used:
            starts = np.arange(0, self.used, 1 << BLOCK_BITS)
            least = np.minimum.reduceat(self.due_us[: self.used], starts)
            self._bounds_us[: len(least)] = least
        self._actions.renumber(number)
        link(self._heads, self._actions.following, self._actions.owners, 0, self.actions)


class _Actions:
    """Actions in arrival order, linked into one list per entry."""

    def __init__(self) -> None:
        self.used = 0
        self.owners: I32 = np.empty(_FEWEST, np.int32)
        self.following: I32 = np.empty(_FEWEST, np.int32)
        self.labels: U8 = np.empty(_FEWEST, np.uint8)
        self.values: F64 = np.empty(_FEWEST, np.float64)
        self.times_us: I64 = np.empty(_FEWEST, np.int64)

    def add(self, owners: I32, labels: U8, values: F64, times_us: I64) -> int:
        begin, self.used = self.used, self.used + len(owners)
        if self.used > len(self.owners):
            self._resize(slice(0, begin), self.used + self.used // 2)
        new = slice(begin, self.used)
        self.owners[new] = owners
        self.labels[new] = labels
        self.values[new] = values
        self.times_us[new] = times_us
        return begin

    def renumber(self, number: I32) -> None:
        """Update each action's entry index to `number[index]`, and drop the actions whose new index is -1."""
        owners = number[self.owners[: self.used]]
        kept = np.flatnonzero(owners >= 0)
        self.owners[: self.used] = owners
        self._resize(kept, max(_FEWEST, len(kept) + len(kept) // 2))
        self.used = len(kept)

    def _resize(self, kept: slice | I64, size: int) -> None:
        for name in ("owners", "following", "labels", "values", "times_us"):
            setattr(self, name, _kept(getattr(self, name), kept, size))


def _kept(values: npt.NDArray[Any], kept: Any, size: int) -> npt.NDArray[Any]:
    chosen = values[kept]
    resized = np.empty(size, values.dtype)
    resized[: len(chosen)] = chosen
    return resized


def _blocks(size: int) -> int:
    return (size >> BLOCK_BITS) + 1
