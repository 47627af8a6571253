"""The freshness of a replica: each shard's version, and how stale blocks were on arrival."""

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
    """The version of one shard, identified by the last block that was fully applied.

    event_ts_us: The shard's event clock at that block. sealed_us: The wall time at which it was sealed.
        During a backfill, this is the event time instead, since the model is effectively that old.
    """

    shard: int
    generation: int
    epoch: int
    event_ts_us: int
    sealed_us: int

    @classmethod
    def of(cls, block: Block) -> Self:
        """Return the version that a shard has after applying this block."""
        sealed_us = block.sealed_us
        if stage_at(block.positions) == "history":
            sealed_us = min(sealed_us, block.event_ts_us)
        return cls(block.shard, block.generation, block.epoch, block.event_ts_us, sealed_us)


@dataclass(frozen=True, slots=True)
class ModelVersion:
    """A model version: the model's name in blocks (such as a job fingerprint) and its shards' versions.

    shards: In shard order, omitting those without a block yet. While a block is being applied, the version is
        a lower bound, because some of its rows may already be visible.
    """

    model: str
    shards: tuple[ShardVersion, ...] = ()

    @property
    def newest_event_ts_us(self) -> int:
        """The event time of the newest event trained on, for the slowest shard, or 0 without shards.

        It stops advancing if the stream pauses, whereas staleness_s() shows whether blocks still arrive.
        """
        return min((shard.event_ts_us for shard in self.shards), default=0)

    def staleness_s(self, now_us: int) -> float:
        """Return the seconds since the oldest shard version was sealed, or 0 without shards."""
        if not self.shards:
            return 0.0
        return max(0, now_us - min(shard.sealed_us for shard in self.shards)) / 1e6


@dataclass(frozen=True, slots=True)
class StalenessSummary:
    """Staleness percentiles over recent blocks (None before the first), and the total number of blocks."""

    blocks: int
    p50_s: float | None
    p99_s: float | None
    max_s: float | None


class StalenessWindow:
    """A thread-safe ring buffer of the staleness of the last `capacity` blocks."""

    def __init__(self, capacity: int = 4_096) -> None:
        self._ring = np.zeros(capacity, dtype=np.float64)
        self._recorded = 0
        self._by_shard: dict[int, float] = {}
        self._lock = threading.Lock()

    def record(self, staleness_s: float, shard: int = 0) -> None:
        """Record one block's staleness in seconds, replacing the oldest value."""
        with self._lock:
            self._by_shard[shard] = staleness_s
            self._ring[self._recorded % len(self._ring)] = staleness_s
            self._recorded += 1

    def by_shard(self) -> dict[int, float]:
        """Return the staleness of each shard's newest block, in seconds."""
        with self._lock:
            return dict(sorted(self._by_shard.items()))

    def summary(self) -> StalenessSummary:
        """Return the window's staleness percentiles. `blocks` counts all blocks ever recorded."""
        with self._lock:
            seen = self._ring[: self._recorded].copy()
            recorded = self._recorded
        if not len(seen):
            return StalenessSummary(blocks=0, p50_s=None, p99_s=None, max_s=None)
        p50, p99, highest = (float(x) for x in np.percentile(seen, (50, 99, 100)))
        return StalenessSummary(blocks=recorded, p50_s=p50, p99_s=p99, max_s=highest)
