"""A job's history of skipped ranges."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError
from trilith.ps.store.removals.skips import NO_SKIPS

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cluster.coordinator.state.store import JobStore
    from trilith.ps.store.removals.skips import SkipHistory

_LOCK_S = 10.0


class SkipList:
    """The ranges that no model of the job's data may train on. Thread-safe."""

    def __init__(self, store: JobStore) -> None:
        self._store = store
        self._lock = threading.Lock()
        self.current = NO_SKIPS
        # A write that fails may still take effect, so its version is not used again.
        self._failed_writes = 0

    def load(self, job_name: str, offsets_per_record: int) -> None:
        """Read the stored history, and record how the job counts offsets. Raises StoreError."""
        self.current = replace(self._store.read_skip_history(), author=job_name)
        if self.current.offsets_per_record != offsets_per_record:
            self.change(lambda history: replace(history, offsets_per_record=offsets_per_record))

    def change(self, update: Callable[[SkipHistory], SkipHistory]) -> None:
        """Save the result of `update`, unless it is the same object. Raises JobBusyError or StoreError."""
        if not self._lock.acquire(timeout=_LOCK_S):
            raise JobBusyError("the store is too slow to save the skipped ranges; try again")
        try:
            changed = update(self.current)
            if changed is not self.current:
                changed = replace(changed, version=self.current.version + self._failed_writes)
                self._failed_writes += 1
                self.current = self._store.save_skip_history(changed)
                self._failed_writes = 0
        finally:
            self._lock.release()
