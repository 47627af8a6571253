"""The changes of withdrawals that wait for the coordinator or its store to recover (docs/design/retrieval.md#withdrawals)."""

from __future__ import annotations

import threading
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ps.withdrawals import WithdrawalChange

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

# Entries are saved in large groups, so that the queue empties faster than new requests fill it.
_RETRIED_TOGETHER = 100_000


class _Entry(NamedTuple):
    """The change of one withdrawal. The fields are those of WithdrawalChange."""

    is_withdrawn: bool
    time_us: int
    only_reverses: bool


class UnsavedChanges:
    """A queue that keeps the latest change of each item and cause, which outranks all earlier ones. Thread-safe.

    Its size is therefore bounded by that of the catalog, however long an outage lasts, and it drops nothing.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entries: dict[int, _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, changes: Iterable[WithdrawalChange]) -> None:
        """Queue changes that have times. As in the list of withdrawals, the last change wins a tie."""
        with self._lock:
            for change in changes:
                assert change.times_us is not None  # noqa: S101  # an update always has a time
                columns = np.broadcast_arrays(change.keys, change.is_withdrawn, change.times_us)
                for key, is_withdrawn, time_us in zip(
                    *map(np.ndarray.tolist, columns), strict=True
                ):
                    queued = self._entries.get(key)
                    if queued is None or time_us >= queued.time_us:
                        self._entries[key] = _Entry(is_withdrawn, time_us, change.only_reverses)

    def retry(self, save: Callable[[Sequence[WithdrawalChange]], None]) -> None:
        """Pass groups of changes to `save` until none is left. If it raises an error, its group stays queued."""
        while self._entries:
            with self._lock:
                group = dict(islice(self._entries.items(), _RETRIED_TOGETHER))
            save(_to_changes(group))

            with self._lock:
                for key, entry in group.items():
                    if self._entries[key] is entry:  # otherwise it has changed during the save
                        del self._entries[key]


def _to_changes(entries: Mapping[int, _Entry]) -> list[WithdrawalChange]:
    """Return one change for the entries that only reverse a listed state, and one for the others, if there are any."""
    keys = np.array([*entries], np.int64)
    is_withdrawn, times_us, only_reverses = map(np.array, zip(*entries.values(), strict=True))
    groups = {False: ~only_reverses, True: only_reverses}
    return [
        WithdrawalChange(keys[rows], is_withdrawn[rows], times_us[rows], only_reverses=reverses)
        for reverses, rows in groups.items()
        if rows.any()
    ]
