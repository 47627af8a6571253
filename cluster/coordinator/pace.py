"""Compute heartbeat and polling intervals that grow with job size, to limit coordinator load (docs/design/control-plane.md#heartbeats)."""

from __future__ import annotations

from trilith.worker.reporting.heartbeat import BEAT_S

# Up to this many workers use the default interval.
_PROMPT_WORKERS = 32
# The total rate of heartbeats in a larger job. Each takes up to 3 ms of the coordinator's CPU, two thirds of it in Ray.
_HEARTBEATS_PER_S = 50
# A worker is reported as silent after 10 s, which must cover two heartbeats.
_LONGEST_BEAT_S = 4.8
# The fewest heartbeat intervals between checkpoints. Each checkpoint waits up to two for the workers' metrics.
_BEATS_PER_CHECKPOINT = 2.5
# The guard must scan the heartbeats more often than every 2 s, because it takes such a gap for a pause of its process.
_LONGEST_SCAN_INTERVAL_S = 1.5
# The total rate of status polls. A job with more shards than this polls each of them less than once a second.
_POLLS_PER_S = 16
# The most model versions between two polls of a large job. At 16 shards, this gives the default serve.sync_interval.
_SEALS_PER_POLL = 4
# Up to this many replicas send heartbeats at their default interval, and up to this many get every serve.sync_interval.
_PROMPT_REPLICAS = 128
_PROMPTLY_SYNCED_REPLICAS = 64
# The total rate of the replicas' heartbeats in a larger job.
_REPLICA_BEATS_PER_S = 256
# A withdrawal must reach every replica within 2 s.
_LONGEST_REPLICA_BEAT_S = 1.5
# The rate of calls in which a shard of a larger job sends model versions. Each call takes CPU time from training.
_READS_PER_S = 256
# Status reports merge the metrics of this many workers per second, at up to 2 ms each. At this pace, a status of a
# large job reuses the merge of a checkpoint.
_MERGED_PER_S = 20
# With up to this many workers, every status report merges their latest metrics.
_ALWAYS_MERGED = 4


def heartbeat_interval_s(workers: int) -> float:
    """Return the time between two regular heartbeats of a worker."""
    if not is_throttled(workers):
        return BEAT_S
    return min(workers / _HEARTBEATS_PER_S, _LONGEST_BEAT_S)


def is_throttled(workers: int) -> bool:
    """Return whether a job has so many workers that their heartbeats are slowed down."""
    return workers > _PROMPT_WORKERS


def replica_heartbeat_interval_s(replicas: int) -> float | None:
    """Return the time between two regular heartbeats of a replica, or None if its default applies."""
    if replicas <= _PROMPT_REPLICAS:
        return None
    return min(replicas / _REPLICA_BEATS_PER_S, _LONGEST_REPLICA_BEAT_S)


def heartbeat_scan_interval_s(workers: int) -> float:
    """Return the minimum interval between scans of all worker heartbeats, in seconds."""
    if not is_throttled(workers):
        return 0.0
    return min(heartbeat_interval_s(workers) / 2, _LONGEST_SCAN_INTERVAL_S)


def shard_poll_interval_s(shards: int) -> float:
    """Return the minimum interval between status polls of all shards, in seconds. It is 0 for small jobs."""
    return shards / _POLLS_PER_S if shards > _POLLS_PER_S else 0.0


def max_metrics_age_s(workers: int) -> float:
    """Return the number of seconds for which the job status may reuse cached training metrics."""
    return workers / _MERGED_PER_S if workers > _ALWAYS_MERGED else 0.0


def checkpoint_interval_s(workers: int, wanted_s: float) -> float:
    """Return the checkpoint interval in seconds: `wanted_s`, or longer if the job has many workers."""
    if not is_throttled(workers):
        return wanted_s
    return max(wanted_s, _BEATS_PER_CHECKPOINT * heartbeat_interval_s(workers))


def seal_interval_s(shards: int, replicas: int, sync_interval_s: float) -> float:
    """Return the interval between model versions in seconds: `sync_interval_s`, or longer with many shards or replicas."""
    for_shards_s = shard_poll_interval_s(shards) / _SEALS_PER_POLL
    for_replicas_s = replicas / _READS_PER_S if replicas > _PROMPTLY_SYNCED_REPLICAS else 0.0
    return max(sync_interval_s, for_shards_s, for_replicas_s)
