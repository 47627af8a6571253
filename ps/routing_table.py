"""The routing table: which process leads each shard, and at which generation."""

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
    """The leader of each shard, or None while it is being replaced. Buckets are spread evenly.

    version: The coordinator's term and a counter. The table with the higher version wins.
    """

    version: tuple[int, int]
    leaders: tuple[Leader | None, ...]

    @property
    def shards(self) -> int:
        return len(self.leaders)

    @property
    def is_whole(self) -> bool:
        """Whether every shard has a leader."""
        return all(leader is not None for leader in self.leaders)
