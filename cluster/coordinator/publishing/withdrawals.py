"""Save changes to a job's withdrawn items, and send them to its replicas.

The list records for each item whether it is withdrawn, and the time of that decision. Every save raises the list's
version, and replicas report the version that they have in their heartbeats.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.errors import JobBusyError, PsError
from trilith.cluster.coordinator.state.members import HEARD_WITHIN_S
from trilith.ps.withdrawals import WithdrawalChange, Withdrawals

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.coordinator.context import CoordinatorContext

# How long a change waits for earlier changes, and then for the replicas. Together, they fit into a relayed call.
_LOCK_S = _REPLICAS_S = 2.0
# A long list is expensive to save, so updates that begin and end no withdrawal are saved in batches.
_LONG_LIST = 5_000
_BATCH_S = 0.5


class WithdrawalList:
    """A job's withdrawals. A change is saved before replicas get it, and waits for no operation. Thread-safe."""

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self._lock = threading.Lock()
        self.current = Withdrawals()
        # The changes that wait for the next save. Each is a pair of int64 arrays: its keys, and their times.
        self._batch: list[Any] = []
        # The number of writes that have failed since the last success. Each may still have taken effect.
        self._failed_writes = 0

    def load(self) -> None:
        """Read the stored withdrawals. Raises StoreError."""
        self.current = self._job.store.read_withdrawals()
        # The previous coordinator may have a write in flight. Count that as failed, so that its version is skipped.
        self._failed_writes = int(self.current.version > 0)

    def change(self, changes: Sequence[WithdrawalChange], *, wait: bool) -> None:
        """Save changes. With `wait`, also wait for the reachable replicas. Raises JobBusyError or StoreError."""
        job = self._job
        if job.lifecycle.stopped.is_set() or not self._lock.acquire(timeout=_LOCK_S):
            raise JobBusyError("the job is stopping, or its store is slow; try again")
        try:
            if changes and not wait and all(map(self._can_wait, changes)):
                self._add_to_batch(changes)
                return
            changed = self._save(changes)
        finally:
            self._lock.release()

        def is_served() -> bool:
            heartbeats = job.members.replica_heartbeats(HEARD_WITHIN_S)
            return all(beat.withdrawals_version >= changed.version for beat in heartbeats)

        if wait:
            job.members.wait_for(is_served, _REPLICAS_S)

    def _add_to_batch(self, changes: Sequence[WithdrawalChange]) -> None:
        """Queue changes that passed _can_wait(). The first entry of a batch starts a thread that saves it."""
        had_batch = bool(self._batch)
        # A change that only reverses withdrawals has no effect here, because none of its items is withdrawn.
        self._batch += [
            (change.keys, change.times_us) for change in changes if not change.only_reverses
        ]
        if self._batch and not had_batch:
            threading.Thread(target=self._save_batch, args=[self._batch], daemon=True).start()

    def _save(self, changes: Sequence[WithdrawalChange]) -> Withdrawals:
        """Apply the waiting batch and these changes, and return the saved list. The caller holds the lock."""
        if self._batch:
            # Merge the batch into one change. None of its items is withdrawn, as _can_wait() has checked.
            keys, times_us = np.hstack(self._batch)
            changes = [WithdrawalChange(keys, is_withdrawn=False, times_us=times_us), *changes]
        changed = self.current.apply(changes)

        if changed is not self.current or self._failed_writes:
            # The write counts as failed until it returns, so that no two attempts have the same version.
            self._failed_writes += 1
            changed = replace(changed, version=self.current.version + self._failed_writes)
            self.current = changed = self._job.store.save_withdrawals(changed)
            self._failed_writes = 0
            self._job.fleet.request_heartbeat()
        self._batch = []
        return changed

    def _can_wait(self, change: WithdrawalChange) -> bool:
        """Return whether a change may join a batch, because it neither begins nor ends a withdrawal."""
        if self._failed_writes or len(self.current.keys) < _LONG_LIST:
            return False
        # The batch needs a time for each key, unless the change is dropped from it.
        can_be_batched = change.only_reverses or isinstance(change.times_us, np.ndarray)
        if not can_be_batched:
            return False
        is_withdrawn_now, _ = self.current.look_up(change.keys)
        return not np.any(is_withdrawn_now | change.is_withdrawn)

    def _save_batch(self, batch: object) -> None:
        """Retry until this batch is saved. Every successful save replaces `_batch` with a new list."""
        while not self._job.lifecycle.stopped.wait(_BATCH_S) and batch is self._batch:
            with suppress(PsError):  # after a failed write, callers get the error
                self.change([], wait=False)

    def newer_than(self, version: int) -> Withdrawals | None:
        """Return the withdrawals, or None if a replica with this version already has them."""
        return self.current if self.current.version > version else None
