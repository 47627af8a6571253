"""The items that must not be recommended, whichever model version is served (docs/design/retrieval.md#withdrawals)."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from enum import IntEnum
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from trilith.base.arrays import I64, Bool

_IDENTITY_BITS = 48


class Cause(IntEnum):
    """Why an item is withdrawn. Each cause ends separately. The numbers are part of the file format."""

    REQUESTED = 0  # until it is restored
    UNLISTED = 1  # until it is restored or updated
    UNAVAILABLE = 2  # until its `available` attribute gets a later value

    def keys(self, items: I64) -> I64:
        """Return the keys of withdrawals with this cause, given the items' 48-bit identities."""
        return items | int(self) << _IDENTITY_BITS


class WithdrawalChange(NamedTuple):
    """Withdrawals that begin or end. For each key, the latest event time wins, and then the last change."""

    keys: I64
    is_withdrawn: Bool | bool
    times_us: I64 | int = 0

    @classmethod
    def withdraw(cls, items: I64, *, until_updated: bool = False) -> WithdrawalChange:
        cause = Cause.UNLISTED if until_updated else Cause.REQUESTED
        return cls(cause.keys(items), is_withdrawn=True)

    @classmethod
    def restore(cls, items: I64) -> WithdrawalChange:
        keys = np.append(Cause.REQUESTED.keys(items), Cause.UNLISTED.keys(items))
        return cls(keys, is_withdrawn=False)


@dataclass(frozen=True, eq=False)
class Withdrawals:
    """An immutable set of withdrawals: sorted keys, their event times, and a version that only rises."""

    keys: I64 = field(default_factory=lambda: np.empty(0, np.int64))
    times_us: I64 = field(default_factory=lambda: np.empty(0, np.int64))
    version: int = 0

    @cached_property
    def items(self) -> I64:
        """The sorted identities of the items that are withdrawn whatever their attributes are."""
        keys = self.keys[self.keys >> _IDENTITY_BITS != Cause.UNAVAILABLE]
        return np.sort(keys & (1 << _IDENTITY_BITS) - 1)

    def contains(self, items: I64) -> Bool:
        """Return a mask of the given identities that are among `items`."""
        return _find(self.items, items) >= 0

    def unavailable_since_us(self, items: I64) -> I64:
        """Return the event time at which each item was reported as unavailable, or -1."""
        first = len(self.items)
        places = _find(self.keys[first:], Cause.UNAVAILABLE.keys(items))
        times_us = np.full(len(items), -1)
        times_us[places >= 0] = self.times_us[first + places[places >= 0]]
        return times_us

    def apply(self, changes: Iterable[WithdrawalChange]) -> Withdrawals:
        """Return the next version with these changes, or this object if they have no effect."""
        parts = [np.broadcast_arrays(*change) for change in changes]
        changed, states, times_us = map(np.concatenate, zip(*parts, strict=True))
        # Only the affected entries are sorted, because most changes are small.
        places = _find(self.keys, changed)
        places = np.unique(places[places >= 0])
        keys = np.append(self.keys[places], changed)
        states = np.append(np.ones(len(places), np.bool_), states)
        times_us = np.append(self.times_us[places], times_us)
        order = np.lexsort((times_us, keys))
        latest = order[np.diff(keys[order], append=-1) != 0]
        latest = latest[states[latest]]
        keys, times_us = keys[latest], times_us[latest]
        if np.array_equal([keys, times_us], [self.keys[places], self.times_us[places]]):
            return self
        others = np.delete(self.keys, places)
        at = np.searchsorted(others, keys)
        times_us = np.insert(np.delete(self.times_us, places), at, times_us)
        return Withdrawals(np.insert(others, at, keys), times_us, self.version + 1)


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
    places = ascending[:-1].searchsorted(wanted)
    return np.where(ascending[places] == wanted, places, -1)
