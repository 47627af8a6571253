"""The versions of a replica's shards, and their staleness.

*Staleness* is the time since training last updated the served weights, or confirmed that no examples were waiting. It
grows while a replica gets no updates, and while training is paused or stalled. Event times play no part in it.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

import numpy as np

if TYPE_CHECKING:
    from trilith.ps.block.block import Block


@dataclass(frozen=True, slots=True)
class ShardVersion:
    """The version of one shard's weights, identified by the last update that was fully applied.

    event_ts_us: The newest event time that the shard had seen.
    sealed_us: The wall-clock time at which the shard produced the update, or at which training had stopped before that.
    """

    shard: int
    generation: int
    epoch: int
    event_ts_us: int
    sealed_us: int

    @classmethod
    def from_block(cls, block: Block) -> Self:
        """Return the version that a shard has after applying this block of changes."""
        return cls(block.shard, block.generation, block.epoch, block.event_ts_us, block.sealed_us)

    def staleness_s(self, now_us: int) -> float:
        """Return the staleness of the shard's weights in seconds."""
        return max(0, now_us - self.sealed_us) / 1e6


@dataclass(frozen=True, slots=True)
class ModelVersion:
    """A model version: the model's internal name (such as a job fingerprint) and its shards' versions.

    shards: In shard order, omitting shards that are not loaded yet. While an update is being applied, some
        rows may already be newer than this version.
    """

    model: str
    shards: tuple[ShardVersion, ...] = ()

    @property
    def newest_event_ts_us(self) -> int:
        """The event time up to which all shards have been trained, or 0 without shards.

        This time stops advancing if the stream pauses. Use staleness_s() to see whether updates still arrive.
        """
        return min((shard.event_ts_us for shard in self.shards), default=0)

    def staleness_s(self, now_us: int) -> float:
        """Return the staleness in seconds of the least recently updated shard, or 0 without shards."""
        return max((shard.staleness_s(now_us) for shard in self.shards), default=0.0)


@dataclass(frozen=True, slots=True)
class StalenessSummary:
    """Percentiles of the staleness just before recent model updates (None before the first), and the update count."""

    blocks: int
    p50_s: float | None
    p99_s: float | None
    max_s: float | None


class StalenessWindow:
    """A thread-safe ring buffer of the staleness just before each of the last `capacity` model updates."""

    def __init__(self, capacity: int = 4_096) -> None:
        self._ring = np.zeros(capacity, dtype=np.float64)
        # The number of updates ever recorded. The ring is filled from index 0, and then wraps around.
        self._recorded = 0
        self._by_shard: dict[int, float] = {}
        self._summary = StalenessSummary(blocks=0, p50_s=None, p99_s=None, max_s=None)
        self._lock = threading.Lock()

    def record(self, staleness_s: float, shard: int = 0) -> None:
        """Record the staleness that a model update has ended, in seconds, replacing the oldest value."""
        with self._lock:
            self._by_shard[shard] = staleness_s
            self._ring[self._recorded % len(self._ring)] = staleness_s
            self._recorded += 1

    def latest_by_shard(self) -> dict[int, float]:
        """Return the staleness just before each shard's newest update, in seconds."""
        with self._lock:
            return dict(sorted(self._by_shard.items()))

    def summary(self) -> StalenessSummary:
        """Return the staleness percentiles of recent model updates, and the count of all updates recorded."""
        with self._lock:
            if self._summary.blocks != self._recorded:
                seen = np.sort(self._ring[: self._recorded])
                # The median, the 99th percentile and the maximum. np.percentile takes several times as long.
                ranks = np.multiply((0.5, 0.99, 1.0), len(seen) - 1)
                percentiles = np.interp(ranks, np.arange(len(seen)), seen)
                self._summary = StalenessSummary(self._recorded, *map(float, percentiles))
            return self._summary
