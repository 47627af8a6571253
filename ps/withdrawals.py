"""The items that must not be recommended, whichever model version is served (docs/design/retrieval.md#withdrawals)."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field, replace
from enum import IntEnum
from functools import cached_property, reduce
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from trilith.base.arrays import I64, Bool

# A withdrawal's key has the item's identity in its low bits, and the Cause above them.
_IDENTITY_BITS = 48
_IDENTITY_MASK = (1 << _IDENTITY_BITS) - 1
# Each change saves and sends the whole list, so it keeps only this many ended withdrawals of each cause.
_MAX_ENDED = 100_000


class Cause(IntEnum):
    """Why an item is withdrawn. Each cause ends separately. The numbers are part of the file format."""

    REQUESTED = 0  # until it is restored
    UNLISTED = 1  # until it is restored or updated
    UNAVAILABLE = 2  # until its `available` attribute gets a later value

    def keys(self, items: I64) -> I64:
        """Return the keys of withdrawals with this cause, given the items' 48-bit identities."""
        return items | int(self) << _IDENTITY_BITS


class WithdrawalChange(NamedTuple):
    """Withdrawals that begin or end. For each key, the latest time wins, and then the last change.

    is_withdrawn, times_us: Either one value for each key, or one for all. If `times_us` is None, the change counts
        as later than all earlier ones. A change that may be retried or delayed needs a time.
    only_reverses: Whether to change only the entries that are listed with the opposite state.
    now_us: The earliest time that a change without `times_us` gets. It orders the change against those of another job.
    """

    keys: I64
    is_withdrawn: Bool | bool
    times_us: I64 | int | None = None
    only_reverses: bool = False
    now_us: int = 0

    @classmethod
    def withdraw(cls, items: I64, time_us: int | None = None) -> WithdrawalChange:
        return cls(Cause.REQUESTED.keys(items), is_withdrawn=True, times_us=time_us)

    @classmethod
    def restore(cls, items: I64, time_us: int | None = None) -> WithdrawalChange:
        keys = np.append(Cause.REQUESTED.keys(items), Cause.UNLISTED.keys(items))
        return cls(keys, is_withdrawn=False, times_us=time_us)


@dataclass(frozen=True, eq=False)
class Withdrawals:
    """An immutable list of withdrawals, both active and ended.

    keys: The sorted keys of all entries. times_us: The time of each entry's last change. version: Rises with changes.
    ended: The sorted subset of `keys` whose withdrawal has ended. They stay listed so that they outrank delayed
        changes, and older values in a model.
    """

    keys: I64 = field(default_factory=lambda: np.empty(0, np.int64))
    times_us: I64 = field(default_factory=lambda: np.empty(0, np.int64))
    version: int = 0
    ended: I64 = field(default_factory=lambda: np.empty(0, np.int64))

    @cached_property
    def is_withdrawn(self) -> Bool:
        """A mask of the entries of `keys` whose withdrawal has not ended."""
        return _find(self.ended, self.keys) < 0

    @cached_property
    def items(self) -> I64:
        """The sorted identities of the items that are withdrawn whatever their attributes are."""
        causes = self.keys >> _IDENTITY_BITS
        keys = self.keys[self.is_withdrawn & (causes != Cause.UNAVAILABLE)]
        identities: I64 = np.sort(keys & _IDENTITY_MASK)
        return identities

    def restocked_items(self) -> I64:
        """Return the identities of the items that have become available again."""
        keys: I64 = self.ended[self.ended >> _IDENTITY_BITS == Cause.UNAVAILABLE]
        return keys & _IDENTITY_MASK

    def contains(self, items: I64) -> Bool:
        """Return a mask of the given identities that are among `self.items`."""
        return _find(self.items, items) >= 0

    def look_up(self, keys: I64) -> tuple[Bool, I64]:
        """Return whether each key is withdrawn, and the time of its last change, or -1."""
        if not len(self.keys):
            return np.zeros(len(keys), np.bool_), np.full(len(keys), -1)
        indexes = _find(self.keys, keys)
        is_listed = indexes >= 0
        # An unlisted key has the index -1, so it reads the last entry, which `is_listed` then masks.
        is_withdrawn = is_listed & self.is_withdrawn[indexes]
        return is_withdrawn, np.where(is_listed, self.times_us[indexes], -1)

    def apply(self, changes: Iterable[WithdrawalChange]) -> Withdrawals:
        """Return the next version with these changes, or this object if they have no effect."""
        changed = reduce(Withdrawals._with_change, changes, self)
        return self if changed is self else replace(changed, version=self.version + 1)

    def merged(self, other: Withdrawals) -> Withdrawals:
        """Return the next version with the later entries of another job's list, or this object if it has none."""
        return self.apply([self.later_changes(other)])

    def later_changes(self, other: Withdrawals) -> WithdrawalChange:
        """Return the entries of another job's list that are later than this list's.

        A tie keeps this list's entry. Otherwise two jobs could reverse each other's entries forever.
        """
        _, since_us = self.look_up(other.keys)
        later = other.selected(other.times_us > since_us)
        return WithdrawalChange(later.keys, later.is_withdrawn, later.times_us)

    def selected(self, is_kept: Bool) -> Withdrawals:
        """Return a copy with only the entries in a mask of `keys`."""
        ended = self.keys[is_kept & ~self.is_withdrawn]
        return Withdrawals(self.keys[is_kept], self.times_us[is_kept], self.version, ended)

    def without_stock(self) -> Withdrawals:
        """Return a copy without the entries that only repeat an attribute of a catalog update."""
        return self.selected(self.keys >> _IDENTITY_BITS != Cause.UNAVAILABLE)

    @property
    def identities(self) -> I64:
        """The item of each entry of `keys`."""
        return self.keys & _IDENTITY_MASK

    def _with_change(self, change: WithdrawalChange) -> Withdrawals:
        """Return a copy with this change and the same version, or this object if the change has no effect."""
        # An unlisted key has the time -1. A change without a time follows the listed entry, even if the clock is behind.
        were_withdrawn, since_us = self.look_up(change.keys)
        changed_us = change.times_us
        if changed_us is None:
            changed_us = np.maximum(since_us + 1, change.now_us)
        keys, is_active, times_us = np.broadcast_arrays(
            change.keys, change.is_withdrawn, changed_us
        )

        # A change wins if it is later than the listed entry. It also wins a tie if it reverses that entry.
        is_reversal = (is_active != were_withdrawn) & (since_us >= 0)
        wins = is_reversal & (times_us >= since_us)
        if not change.only_reverses:
            wins |= times_us > since_us

        # A change may repeat a key. Sorted by key and then time, the last entry of each key is its latest. That entry is
        # followed by another key, or by the appended -1, which is no key.
        order = np.lexsort((times_us, keys))
        is_latest_of_key = np.diff(keys[order], append=-1) != 0
        winners = order[is_latest_of_key & wins[order]]
        if not len(winners):
            return self

        return self._with_entries(keys[winners], is_active[winners], times_us[winners])

    def _with_entries(self, new_keys: I64, new_is_active: Bool, new_times_us: I64) -> Withdrawals:
        """Return a copy in which these entries, whose keys are unique, are added or replace the listed ones."""
        # np.unique() returns a key's first occurrence, which is the new one.
        keys, first = np.unique(np.append(new_keys, self.keys), return_index=True)
        is_active = np.append(new_is_active, self.is_withdrawn)[first]
        times_us = np.append(new_times_us, self.times_us)[first]

        # Keep all active withdrawals, and the most recently ended ones of each cause.
        is_kept = is_active.copy()
        for cause in Cause:
            ended = np.flatnonzero(~is_active & (keys >> _IDENTITY_BITS == cause))
            oldest_first = ended[np.argsort(times_us[ended])]
            is_kept[oldest_first[-_MAX_ENDED:]] = True
        return Withdrawals(
            keys[is_kept], times_us[is_kept], self.version, ended=keys[is_kept & ~is_active]
        )


class ServedWithdrawals:
    """The newest withdrawals that a process knows, which all its models share. Thread-safe."""

    def __init__(self) -> None:
        self.current = Withdrawals()
        self.on_change: Callable[[], None] = lambda: None
        self._lock = threading.Lock()

    def update(self, withdrawals: Withdrawals | None) -> bool:
        """Adopt the withdrawals if they are newer than the current ones, and return whether they were."""
        with self._lock:
            if withdrawals is None or withdrawals.version <= self.current.version:
                return False
            self.current = withdrawals
        self.on_change()
        return True


def _find(ascending: I64, wanted: I64) -> I64:
    """Return the index of each wanted number in a sorted array, or -1."""
    if not len(ascending):
        return np.full(len(wanted), -1)
    # Leaving out the last number keeps every index in range.
    places = ascending[:-1].searchsorted(wanted)
    return np.where(ascending[places] == wanted, places, -1)
