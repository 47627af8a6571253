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
    """A cache of shard handles, keyed by leader. Only abandon_replaced() is thread-safe."""

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._open: dict[tuple[Leader, int], ShardHandle] = {}
        self._changing = threading.Lock()
        self._is_connecting = False

    def to(self, leaders: Sequence[Leader]) -> list[ShardHandle]:
        """Return one handle per leader, in shard order, after closing the handles of former leaders."""
        wanted = [(leader, len(leaders)) for leader in leaders]
        for gone in [key for key in self._open if key not in wanted]:
            self._open.pop(gone).close()
        for key in wanted:
            if key not in self._open:
                self._open[key] = self._connect(*key)
        return [self._open[key] for key in wanted]

    @contextmanager
    def connecting(self, leaders: Sequence[Leader]) -> Iterator[list[ShardHandle]]:
        """Yield the shard handles, and let abandon_replaced() cancel calls that hang while connecting."""
        handles = self.to(leaders)
        self._is_connecting = True
        try:
            yield handles
        finally:
            with self._changing:
                self._is_connecting = False

    def abandon_replaced(self, routing_table: RoutingTable) -> None:
        """Close pending connections to shard leaders that the new routing table has replaced. Thread-safe."""
        with self._changing:
            for key in list(self._open) if self._is_connecting else ():
                if key[0] not in routing_table.leaders:
                    self._open.pop(key).close()

    def unavailable(self) -> list[int]:
        """Return the numbers of the remote shards whose latest call got no response."""
        return [
            leader.shard
            for (leader, _), handle in self._open.items()
            if getattr(handle, "is_unavailable", False)
        ]

    def close(self) -> None:
        """Close all connections. Calls in flight fail."""
        self.to(())
