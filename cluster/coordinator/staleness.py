"""The times of model versions, from which replicas measure their staleness, and the staleness of a whole job.

serving.replica.freshness defines staleness. The coordinator creates versions whether or not the workers train, so a
version's time advances only while they do, or while they have nothing to train on. Otherwise the version is *backdated*.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.coordinator.state.members import HEARD_WITHIN_S

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.base.clock import Clock
    from trilith.serving.heartbeat import ReplicaHeartbeat
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat

# A batch takes a fraction of a second, and an idle source reports several times a second.
_STALLED_S = 2.0


class _WorkerTime(NamedTuple):
    """When a worker last trained or had nothing to train on, and whether that held at its latest heartbeat."""

    active_us: int
    is_active: bool


class _Version(NamedTuple):
    """When a model version was created, and by how much the time that it carries is earlier."""

    created_us: int
    backdated_us: int


class VersionClock:
    """Issues the times of model versions. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._workers: dict[int, _WorkerTime] = {}
        self._latest_us = 0
        # The versions that a healthy replica's latest heartbeat may report, oldest first.
        self._recent: deque[_Version] = deque()

    def record(self, heartbeat: WorkerHeartbeat) -> None:
        is_reading = heartbeat.phase in ("learning", "finished") and not heartbeat.unread
        is_active = is_reading and heartbeat.stalled_s < _STALLED_S
        now_us = self._clock.now_us()
        with self._lock:
            before = self._workers.get(heartbeat.worker)
            active_us = now_us if is_active or before is None else before.active_us
            self._workers[heartbeat.worker] = _WorkerTime(active_us, is_active)

    def next_time_us(self, owners: Iterable[int]) -> int:
        """Return the time of a new version: now, or when the first of the workers with partitions stopped."""
        now_us = self._clock.now_us()
        heard_since_us = self._heard_since_us()
        with self._lock:
            workers = [self._workers[owner] for owner in owners if owner in self._workers]
            stopped_us = [
                worker.active_us
                for worker in workers
                if not worker.is_active or worker.active_us < heard_since_us
            ]
            # Replicas match the layers of several shards by these times, so each version needs a later one.
            self._latest_us = max(min(stopped_us), self._latest_us + 1) if stopped_us else now_us

            self._recent.append(_Version(now_us, max(now_us - self._latest_us, 0)))
            self._drop_replaced_versions()
            return self._latest_us

    def backdated_s(self) -> float:
        """Return the seconds of a healthy replica's staleness that are due to a pause or stall of training."""
        with self._lock:
            self._drop_replaced_versions()
            return max((version.backdated_us for version in self._recent), default=0) / 1e6

    def _drop_replaced_versions(self) -> None:
        heard_since_us = self._heard_since_us()
        while len(self._recent) > 1 and self._recent[1].created_us < heard_since_us:
            self._recent.popleft()

    def _heard_since_us(self) -> int:
        return self._clock.now_us() - round(HEARD_WITHIN_S * 1e6)


def job_staleness_s(replicas: Iterable[ReplicaHeartbeat]) -> float | None:
    """Return the staleness of the live model on the worst ready replica, or None if no replica is ready."""
    seconds = (_live_staleness_s(replica) for replica in replicas if replica.status.ready)
    return max((value for value in seconds if value is not None), default=None)


def _live_staleness_s(replica: ReplicaHeartbeat) -> float | None:
    for model in replica.models.models:
        if model.name == replica.models.live:
            return model.staleness_s
    return replica.status.age_s  # the replica serves only the job's own model
