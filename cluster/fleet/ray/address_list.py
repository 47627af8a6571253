"""Keep the store's list of a job's ready replicas up to date, by which clients find them."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from trilith.cluster.admin.replica_addresses import AddressWriter
from trilith.cluster.coordinator.status import replica_heartbeats

if TYPE_CHECKING:
    from trilith.cluster.coordinator.context import CoordinatorContext

_POLL_S = 1.0
# A command may be waiting for the first complete list.
_FIRST_POLL_S = 0.1


class ReplicaAddresses:
    """Writes the addresses of the ready replicas to the store. Thread-safe.

    has_listed_replicas: Whether a list with all replicas has been given to the store.
    """

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self._lock = threading.Lock()
        self._writer: AddressWriter | None = None
        self.has_listed_replicas = False

    def run(self, ended: threading.Event) -> None:
        """Write each change of the list, until the job stops."""
        while not ended.is_set() and not self._job.lifecycle.stopped.is_set():
            self.write()
            ended.wait(_POLL_S if self.has_listed_replicas else _FIRST_POLL_S)

    def write(self) -> None:
        """Write the list if it has changed. The store's errors are only logged."""
        with self._lock:
            if self._writer is None:
                with self._job.store.require_store("discovery").open_catalog() as catalog:
                    self._writer = AddressWriter(catalog.location)

            replicas = (heartbeat.status for heartbeat in replica_heartbeats(self._job))
            ready = [replica.address for replica in replicas if replica.ready and replica.address]
            self._writer.update(ready)
            if len(ready) >= self._job.fleet.replicas:
                self.has_listed_replicas = True
