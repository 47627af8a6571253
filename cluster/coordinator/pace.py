"""Intervals that grow with the size of a job, so that the coordinator's work per second stays bounded (ADR 0074)."""

from __future__ import annotations

from trilith.worker.heartbeat import BEAT_S

# So many workers keep the default interval.
_PROMPT_WORKERS = 32
# A heartbeat takes up to 3 ms of the coordinator's CPU, two thirds of it in Ray.
_HEARTBEATS_PER_S = 64
_LONGEST_BEAT_S = 4.0
# Up to 16 shards are polled every second.
_POLLS_PER_S = 16
# At 16 shards, that is the default serve.sync_interval.
_SEALS_PER_POLL = 4
# Merging takes up to 2 ms for each worker. At this pace, a status of a large job reuses the merge of a checkpoint.
_MERGED_PER_S, _ALWAYS_MERGED = 20, 4


def beat_s(workers: int) -> float:
    """Return the time between two regular heartbeats of a worker."""
    return min(workers / _HEARTBEATS_PER_S, _LONGEST_BEAT_S) if is_slowed(workers) else BEAT_S


def is_slowed(workers: int) -> bool:
    """Return whether a job has so many workers that their heartbeats are slowed down."""
    return workers > _PROMPT_WORKERS


def poll_s(shards: int) -> float:
    """Return the time between two polls of all shards for their status, or 0 if the job is too small to slow them down."""
    return shards / _POLLS_PER_S if shards > _POLLS_PER_S else 0.0


def metrics_age_s(workers: int) -> float:
    """Return how old the merged metrics in a status may be while workers train."""
    return workers / _MERGED_PER_S if workers > _ALWAYS_MERGED else 0.0


def seal_s(shards: int, sync_interval_s: float) -> float:
    """Return the time between two epochs."""
    return max(sync_interval_s, poll_s(shards) / _SEALS_PER_POLL)
