"""The Ray actor that runs a serving replica."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.serving.heartbeat import ReplicaHeartbeat
    from trilith.serving.replica.replica import SyncState
    from trilith.serving.replica_process import ReplicaProcess


class ReplicaActor:
    """A serving replica, wrapped for ray.remote. The actor needs several threads, because stay() blocks.

    make: Creates the replica in the actor's process.
    """

    def __init__(self, make: Callable[[], ReplicaProcess]) -> None:
        self._process = make()

    def run(self) -> ReplicaHeartbeat:
        """Start the replica and return its first heartbeat. Raises serving.errors.ServerStartError."""
        self._process.start()
        return self._process.hello()

    def stay(self) -> None:
        """Block until the replica has shut down cleanly. The call fails if the process dies first."""
        self._process.wait()

    def stop(self) -> bool:
        """Shut the replica down gracefully, and return whether it finished in time."""
        return self._process.stop()

    def hello(self) -> ReplicaHeartbeat:
        return self._process.hello()

    def sync_state(self) -> SyncState:
        return self._process.replica.sync_state()
