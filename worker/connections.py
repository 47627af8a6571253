"""A worker's connections to the current shard leaders, one per shard."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.ps.net.routing_table import Leader, RoutingTable
    from trilith.ps.shard.handle import ShardHandle

    # Connects to a leader, given the number of shards.
    Connect = Callable[[Leader, int], ShardHandle]


class LeaderConnections:
    """A cache of shard handles, keyed by leader. Only close_replaced_leaders() is thread-safe.

    The training thread owns `_handles`, except within cancelable_handles(), where it leaves them alone and the heartbeat
    thread may remove some. That block ends under `_lock`, so no removal is in progress once it has ended.
    """

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        # The key is the leader and the number of shards.
        self._handles: dict[tuple[Leader, int], ShardHandle] = {}
        self._lock = threading.Lock()
        self._is_connecting = False

    def handles_for(self, leaders: Sequence[Leader]) -> list[ShardHandle]:
        """Return one handle per leader, in shard order, after closing the handles of former leaders."""
        wanted = [(leader, len(leaders)) for leader in leaders]
        for gone in [key for key in self._handles if key not in wanted]:
            self._handles.pop(gone).close()
        for key in wanted:
            if key not in self._handles:
                self._handles[key] = self._connect(*key)
        return [self._handles[key] for key in wanted]

    @contextmanager
    def cancelable_handles(self, leaders: Sequence[Leader]) -> Iterator[list[ShardHandle]]:
        """Yield the shard handles, and let close_replaced_leaders() cancel calls that hang while connecting."""
        handles = self.handles_for(leaders)
        self._is_connecting = True
        try:
            yield handles
        finally:
            with self._lock:
                self._is_connecting = False

    def close_replaced_leaders(self, routing_table: RoutingTable) -> None:
        """Close pending connections to shard leaders that the new routing table has replaced. Thread-safe."""
        with self._lock:
            if not self._is_connecting:
                return
            for leader, n_shards in list(self._handles):
                if leader not in routing_table.leaders:
                    self._handles.pop((leader, n_shards)).close()

    def unavailable_shards(self) -> list[int]:
        """Return the numbers of the remote shards whose latest call got no response."""
        return [
            leader.shard
            for (leader, _), handle in self._handles.items()
            if getattr(handle, "is_unavailable", False)
        ]

    def close(self) -> None:
        """Close all connections. Calls in flight fail."""
        self.handles_for(())
