"""Intervals that grow with the size of a job, so that the coordinator's work per second stays bounded (ADR 0074)."""

from __future__ import annotations

from trilith.worker.heartbeat import BEAT_S

# Up to 32 workers keep the default of 4 heartbeats a second.
_HEARTBEATS_PER_S = 128
# Well below ownership.SILENT_S, after which a silent worker loses its partitions.
_LONGEST_BEAT_S = 4.0
# Up to 16 shards are polled every second.
_POLLS_PER_S = 16
# At 16 shards, that is the default serve.sync_interval.
_SEALS_PER_POLL = 4
# Merging takes up to 2 ms for each worker.
_MERGED_PER_S, _ALWAYS_MERGED = 40, 4


def beat_s(workers: int) -> float:
    """Return the time between two regular heartbeats of a worker."""
    return min(max(workers / _HEARTBEATS_PER_S, BEAT_S), _LONGEST_BEAT_S)


def is_slowed(workers: int) -> bool:
    """Return whether a job has so many workers that their heartbeats are slowed down."""
    return beat_s(workers) > BEAT_S


def poll_s(shards: int) -> float:
    """Return the time between two polls of all shards for their status, or 0 if the job is too small to slow them down."""
    return shards / _POLLS_PER_S if shards > _POLLS_PER_S else 0.0


def metrics_age_s(workers: int) -> float:
    """Return how old the merged metrics in a status may be while workers train."""
    return workers / _MERGED_PER_S if workers > _ALWAYS_MERGED else 0.0


def seal_s(shards: int, sync_interval_s: float) -> float:
    """Return the time between two epochs."""
    return max(sync_interval_s, poll_s(shards) / _SEALS_PER_POLL)
