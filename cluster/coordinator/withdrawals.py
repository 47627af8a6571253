"""Save changes to a job's withdrawn items, and send them to its replicas."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError
from trilith.cluster.coordinator.members import HEARD_WITHIN_S
from trilith.ps.withdrawals import Withdrawals

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.ps.withdrawals import WithdrawalChange

# How long a change waits for earlier changes, and then for the replicas. Together, they fit into a relayed call.
_LOCK_S = _REPLICAS_S = 2.0


class WithdrawalList:
    """A job's withdrawals. A change is saved before replicas get it, and waits for no operation. Thread-safe."""

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self._lock = threading.Lock()
        self.current = Withdrawals()
        # The number of writes that have failed since the last success. Each may still have taken effect.
        self._failed_writes = 0

    def load(self) -> None:
        """Read the stored withdrawals. Raises StoreError."""
        self.current = self._job.store.read_withdrawals()
        # The previous coordinator may have a write in flight.
        self._failed_writes = int(self.current.version > 0)

    def change(self, changes: Sequence[WithdrawalChange], *, wait: bool) -> None:
        """Save changes. With `wait`, also wait for the reachable replicas. Raises JobBusyError or StoreError."""
        job = self._job
        if job.lifecycle.stopped.is_set() or not self._lock.acquire(timeout=_LOCK_S):
            raise JobBusyError("the job is stopping, or its store is slow; try again")
        try:
            changed = self.current.apply(changes)
            if changed is not self.current or self._failed_writes:
                self._failed_writes += 1
                changed = replace(changed, version=self.current.version + self._failed_writes)
                self.current = changed = job.store.save_withdrawals(changed)
                self._failed_writes = 0
                job.fleet.request_heartbeat()
        finally:
            self._lock.release()

        def is_served() -> bool:
            heartbeats = job.members.replica_heartbeats(HEARD_WITHIN_S)
            return all(beat.withdrawals_version >= changed.version for beat in heartbeats)

        if wait:
            job.members.wait_for(is_served, _REPLICAS_S)

    def newer_than(self, version: int) -> Withdrawals | None:
        """Return the withdrawals, or None if a replica with this version already has them."""
        return self.current if self.current.version > version else None
