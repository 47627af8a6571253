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

_IDENTITY_BITS = 48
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

    times_us: None follows all earlier changes. A change that may be retried or delayed needs a time.
    only_reverses: Whether to change only the entries that are listed with the opposite state.
    """

    keys: I64
    is_withdrawn: Bool | bool
    times_us: I64 | int | None = None
    only_reverses: bool = False

    @classmethod
    def withdraw(cls, items: I64, time_us: int | None = None) -> WithdrawalChange:
        return cls(Cause.REQUESTED.keys(items), is_withdrawn=True, times_us=time_us)

    @classmethod
    def restore(cls, items: I64, time_us: int | None = None) -> WithdrawalChange:
        keys = np.append(Cause.REQUESTED.keys(items), Cause.UNLISTED.keys(items))
        return cls(keys, is_withdrawn=False, times_us=time_us)


@dataclass(frozen=True, eq=False)
class Withdrawals:
    """An immutable list of withdrawals: sorted keys, the times of their last changes, and a rising version.

    ended: The keys whose withdrawal has ended. They outrank delayed changes, and older values in a model.
    """

    keys: I64 = field(default_factory=lambda: np.empty(0, np.int64))
    times_us: I64 = field(default_factory=lambda: np.empty(0, np.int64))
    version: int = 0
    ended: I64 = field(default_factory=lambda: np.empty(0, np.int64))

    @cached_property
    def is_withdrawn(self) -> Bool:
        return _find(self.ended, self.keys) < 0

    @cached_property
    def items(self) -> I64:
        """The sorted identities of the items that are withdrawn whatever their attributes are."""
        keys = self.keys[self.is_withdrawn & (self.keys >> _IDENTITY_BITS != Cause.UNAVAILABLE)]
        return np.sort(keys & (1 << _IDENTITY_BITS) - 1)

    def restocked_items(self) -> I64:
        keys: I64 = self.ended[self.ended >> _IDENTITY_BITS == Cause.UNAVAILABLE]
        return keys & (1 << _IDENTITY_BITS) - 1

    def contains(self, items: I64) -> Bool:
        """Return a mask of the given identities that are among `items`."""
        return _find(self.items, items) >= 0

    def look_up(self, keys: I64) -> tuple[Bool, I64]:
        """Return whether each key is withdrawn, and the time of its last change, or -1."""
        if not len(self.keys):
            return np.zeros(len(keys), np.bool_), np.full(len(keys), -1)
        at = _find(self.keys, keys)
        return (at >= 0) & self.is_withdrawn[at], np.where(at >= 0, self.times_us[at], -1)

    def apply(self, changes: Iterable[WithdrawalChange]) -> Withdrawals:
        """Return the next version with these changes, or this object if they have no effect."""
        changed = reduce(Withdrawals._with_change, changes, self)
        return self if changed is self else replace(changed, version=self.version + 1)

    def _with_change(self, change: WithdrawalChange) -> Withdrawals:
        were_withdrawn, since_us = self.look_up(change.keys)
        given_us = since_us + 1 if change.times_us is None else change.times_us
        keys, states, times_us = np.broadcast_arrays(change.keys, change.is_withdrawn, given_us)
        wins = (states != were_withdrawn) & (since_us >= 0) & (times_us >= since_us)
        if not change.only_reverses:
            wins |= times_us > since_us
        order = np.lexsort((times_us, keys))
        new = order[(np.diff(keys[order], append=-1) != 0) & wins[order]]
        if not len(new):
            return self
        # A key's first occurrence counts, which is the new one.
        keys, first = np.unique(np.append(keys[new], self.keys), return_index=True)
        states = np.append(states[new], self.is_withdrawn)[first]
        times_us = np.append(times_us[new], self.times_us)[first]
        is_kept = states.copy()
        for cause in Cause:
            ended = np.flatnonzero(~states & (keys >> _IDENTITY_BITS == cause))
            is_kept[ended[np.argsort(times_us[ended])[-_MAX_ENDED:]]] = True
        return Withdrawals(keys[is_kept], times_us[is_kept], self.version, keys[is_kept & ~states])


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
