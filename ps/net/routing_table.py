"""The routing table, which lists the leader process of each shard and that leader's fencing token."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Leader:
    """The process that accepts a shard's pushes. `address` is the host:port of its data service."""

    shard: int
    address: str
    generation: int


@dataclass(frozen=True, slots=True)
class RoutingTable:
    """The leader process of each shard, or None for a shard whose leader is being replaced.

    version: The coordinator's fencing token and a counter. A table replaces any with a lower version.
    """

    version: tuple[int, int]
    leaders: tuple[Leader | None, ...]

    @property
    def shard_count(self) -> int:
        return len(self.leaders)

    @property
    def has_all_leaders(self) -> bool:
        """Whether every shard has a leader."""
        return all(leader is not None for leader in self.leaders)
