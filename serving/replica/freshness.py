"""Freshness of a replica: the version of each shard, and how stale blocks were on arrival."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

import numpy as np

from trilith.ps.stream import stage_at

if TYPE_CHECKING:
    from trilith.ps.block.block import Block


@dataclass(frozen=True, slots=True)
class ShardVersion:
    """The last block of one shard that was applied whole.

    event_ts_us: the shard's event clock at that block. sealed_us: wall time of sealing, microseconds; while the job
    learns history, the event time, since what it has learned is as old as that.
    """

    shard: int
    generation: int
    epoch: int
    event_ts_us: int
    sealed_us: int

    @classmethod
    def of(cls, block: Block) -> Self:
        """The version of a shard once this block is applied."""
        sealed_us = block.sealed_us
        if stage_at(block.positions) == "history":
            sealed_us = min(sealed_us, block.event_ts_us)
        return cls(block.shard, block.generation, block.epoch, block.event_ts_us, sealed_us)


@dataclass(frozen=True, slots=True)
class ModelVersion:
    """The model's name in blocks (a fingerprint of the job, for example) and its shards' versions.

    shards: in the order of their numbers, without those that have no block yet. A lower bound while
    blocks are applied: rows of the next block may be visible already.
    """

    model: str
    shards: tuple[ShardVersion, ...] = ()

    @property
    def newest_event_ts_us(self) -> int:
        """Event time of the newest event learned, by the shard that is furthest behind; 0 without shards.

        It stands still while the stream does, whereas staleness_s() tells whether blocks arrive.
        """
        return min((shard.event_ts_us for shard in self.shards), default=0)

    def staleness_s(self, now_us: int) -> float:
        """Seconds since the shard that is furthest behind was sealed; 0 without shards."""
        if not self.shards:
            return 0.0
        return max(0, now_us - min(shard.sealed_us for shard in self.shards)) / 1e6


@dataclass(frozen=True, slots=True)
class StalenessSummary:
    """Percentiles over the last blocks; None before the first. blocks: how many were recorded."""

    blocks: int
    p50_s: float | None
    p99_s: float | None
    max_s: float | None


class StalenessWindow:
    """A ring of the staleness of the last `capacity` blocks. Thread-safe."""

    def __init__(self, capacity: int = 4_096) -> None:
        self._ring = np.zeros(capacity, dtype=np.float64)
        self._recorded = 0
        self._by_shard: dict[int, float] = {}
        self._lock = threading.Lock()

    def record(self, staleness_s: float, shard: int = 0) -> None:
        """Record one block's staleness, in seconds, in place of the oldest."""
        with self._lock:
            self._by_shard[shard] = staleness_s
            self._ring[self._recorded % len(self._ring)] = staleness_s
            self._recorded += 1

    def by_shard(self) -> dict[int, float]:
        """Of the newest block of each shard, in seconds."""
        with self._lock:
            return dict(sorted(self._by_shard.items()))

    def summary(self) -> StalenessSummary:
        """Percentiles of the window; `blocks` counts all blocks ever recorded."""
        with self._lock:
            seen = self._ring[: self._recorded].copy()
            recorded = self._recorded
        if not len(seen):
            return StalenessSummary(blocks=0, p50_s=None, p99_s=None, max_s=None)
        p50, p99, highest = (float(x) for x in np.percentile(seen, (50, 99, 100)))
        return StalenessSummary(blocks=recorded, p50_s=p50, p99_s=p99, max_s=highest)
