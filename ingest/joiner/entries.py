"""What a joiner knows of each key: its impression, the actions on it, and when something is due.

An entry begins with an impression or with an action, whichever comes first. Entries that have ended stay
until room is needed; then all are numbered anew.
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

# Of a key whose impression has not come.
NOT_SHOWN = int(np.iinfo(np.int64).min)
WAITING, WRITTEN, ENDED = 0, 1, 2
_FEWEST = 1 << 14


class Chosen(NamedTuple):
    """The action that counts for each of n impressions and k labels, both [n, k]; delay -1: there is none."""

    values: F64
    delays_us: I64

    @property
    def found(self) -> npt.NDArray[np.bool_]:
        """bool[n, k]."""
        return self.delays_us >= 0


class Entries:
    """Arrays with a row for each entry; one thread's own.

    shown_us: event time of its impression, or NOT_SHOWN. segments, places: where the rest of it is. phase:
    WAITING for its example, WRITTEN and open to corrections, or ENDED. told: bits of the labels that have
    been written by corrections; tallied: of those that have been counted.
    """

    def __init__(self) -> None:
        self.used = 0
        self.low: U64 = np.empty(_FEWEST, np.uint64)
        self.high: U64 = np.empty(_FEWEST, np.uint64)
        self.shown_us: I64 = np.empty(_FEWEST, np.int64)
        self.due_us: I64 = np.empty(_FEWEST, np.int64)
        self.segments: I32 = np.empty(_FEWEST, np.int32)
        self.places: I32 = np.empty(_FEWEST, np.int32)
        self.told: U32 = np.empty(_FEWEST, np.uint32)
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
        """Make room for n new keys: until so many have come, entries keep their numbers."""
        if self.used + n > len(self.low):
            self._make_room(n)

    def find(self, keys: U64) -> I32:
        """The entries of keys, uint64[n, 2]; those that are new begin here. See reserve()."""
        self.reserve(len(keys))
        found = np.empty(len(keys), np.int32)
        begin = self.used
        self.used = int(entries_of(self._slots, self.low, self.high, begin, keys, found))
        new = slice(begin, self.used)
        self.shown_us[new] = NOT_SHOWN
        self.due_us[new] = NEVER
        self.told[new] = self.tallied[new] = 0
        self.phase[new] = WAITING
        self._heads[new] = -1
        return found

    def add_actions(self, entries: I32, labels: U8, values: F64, times_us: I64) -> None:
        """Keep actions, each with its entry and the number of its label."""
        begin = self._actions.add(entries, labels, values, times_us)
        link(self._heads, self._actions.following, self._actions.owners, begin, self.actions)

    def set_due(self, entries: I32, times_us: I64) -> None:
        """Let entries be due, each once, at a time of its own."""
        set_due(self.due_us, self._bounds_us, entries, times_us)

    def reach_us(self, until_us: int, most: int) -> int:
        """Up to when about `most` entries are due; at most until_us."""
        if count_due(self.due_us, self._bounds_us, self.used, until_us) <= most:
            return until_us
        return int(np.partition(self.due_us[: self.used], most)[most])

    def take_due(self, until_us: int) -> I32:
        """The entries that are due at until_us or before; they are due never then."""
        found = np.empty(self.used, np.int32)
        n = int(take_due(self.due_us, self._bounds_us, self.used, until_us, found))
        return found[:n].copy()

    def has_actions(self, entries: I32) -> npt.NDArray[np.bool_]:
        """bool[n], whether anybody acted on each."""
        return self._heads[entries] >= 0

    def count_actions(self, entries: I32) -> int:
        return int(count_actions(entries, self._heads, self._actions.following))

    def choose(self, entries: I32, windows_us: I64, early_us: Int, keeps: U8) -> Chosen:
        """All entries have an impression."""
        shape = (len(entries), len(windows_us))
        chosen = Chosen(np.empty(shape, np.float64), np.empty(shape, np.int64))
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
        """Forget what has ended, and get more memory if that is not enough."""
        live = np.flatnonzero(self.phase[: self.used] != ENDED).astype(np.int32)
        size = len(self.low)
        # A third of the room is free then: all is numbered anew once in so many entries.
        while 3 * (len(live) + wanted) > 2 * size:
            size += size // 2
        number = np.full(self.used, -1, np.int32)
        number[live] = np.arange(len(live), dtype=np.int32)
        for name in ("low", "high", "shown_us", "due_us", "segments", "places"):
            setattr(self, name, _kept(getattr(self, name), live, size))
        for name in ("told", "tallied", "phase"):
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
    """Actions in the order in which they came, each in the list of its entry."""

    def __init__(self) -> None:
        self.used = 0
        self.owners: I32 = np.empty(_FEWEST, np.int32)
        self.following: I32 = np.empty(_FEWEST, np.int32)
        self.labels: U8 = np.empty(_FEWEST, np.uint8)
        self.values: F64 = np.empty(_FEWEST, np.float64)
        self.times_us: I64 = np.empty(_FEWEST, np.int64)

    def add(self, owners: I32, labels: U8, values: F64, times_us: I64) -> int:
        """The number of the first one."""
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
        """Give entries other numbers; -1: its actions go."""
        owners = number[self.owners[: self.used]]
        kept = np.flatnonzero(owners >= 0)
        self.owners[: self.used] = owners
        self._resize(kept, max(_FEWEST, len(kept) + len(kept) // 2))
        self.used = len(kept)

    def _resize(self, kept: slice | I64, size: int) -> None:
        for name in ("owners", "following", "labels", "values", "times_us"):
            setattr(self, name, _kept(getattr(self, name), kept, size))


def _kept(values: npt.NDArray[Any], kept: Any, size: int) -> npt.NDArray[Any]:
    """Some values at the beginning of an array of another size."""
    chosen = values[kept]
    resized = np.empty(size, values.dtype)
    resized[: len(chosen)] = chosen
    return resized


def _blocks(size: int) -> int:
    return (size >> BLOCK_BITS) + 1
