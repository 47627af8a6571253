"""Merge the workers' recent examples into the store's sample (docs/design/state.md#recent-examples)."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import StoreUnavailableError
from trilith.cluster.coordinator.state.store import NoStore
from trilith.model.recent_examples import RecentExamples, read_intact_examples
from trilith.ps.store.description import describe_model
from trilith.worker.accounting.recent_batches import SampleSchedule

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.state.store import JobStore
    from trilith.ps.shard.spec import ShardSpec
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat

logger = logging.getLogger(__name__)


class _Report(NamedTuple):
    """The encoded sample of a worker's assignment. It replaces the earlier reports of that assignment."""

    generation: int | None
    data: bytes


class StoredSample:
    """The writer of a job's sample. Any thread may call record(), but other callers must block checkpoints."""

    def __init__(self, store: JobStore, spec: ShardSpec, clock: Clock) -> None:
        self._store = None if isinstance(store, NoStore) else store
        self._spec = spec
        self._clock = clock
        self._schedule = SampleSchedule()
        # The examples of earlier runs and assignments, or None until the store has been read.
        self._earlier: RecentExamples | None = None
        # The value of `_changes` at the last save. It starts below 0, because the first save is needed even without
        # a report: the job's features may have changed.
        self._saved_changes = -1

        # The lock guards the following attributes. It is never held during a call to the store.
        self._lock = threading.Lock()
        self._changes = 0
        # Both hold each worker's last report. discard() clears only `_current`, which is saved, so that `_received`
        # still recognizes a discarded report if a heartbeat repeats it.
        self._received: dict[int, _Report] = {}
        self._current: dict[int, _Report] = {}
        # The final reports of assignments, until they are added to the earlier examples.
        self._ended: list[_Report] = []

    def record(self, heartbeat: WorkerHeartbeat) -> None:
        """Keep a heartbeat's examples for the next save, if they are new."""
        if self._store is None or not heartbeat.recent_examples:
            return

        report = _Report(heartbeat.generation, heartbeat.recent_examples)
        with self._lock:
            if report == self._received.get(heartbeat.worker):
                return

            previous = self._current.pop(heartbeat.worker, None)
            if previous is not None and previous.generation != report.generation:
                self._ended.append(previous)

            self._received[heartbeat.worker] = report
            self._current[heartbeat.worker] = report
            self._changes += 1

    def save_if_due(self, *, is_stopping: bool) -> None:
        """Save a changed sample if it is due. An unavailable store only delays that. Raises FencedError."""
        if self._changes == self._saved_changes:
            return

        with self._lock:
            size = sum(len(report.data) for report in self._current.values())
        now_s = self._clock.monotonic_s()
        if not is_stopping and not self._schedule.is_due(size, now_s):
            return

        self._schedule.record(size, now_s)
        try:
            self.save()
        except StoreUnavailableError as error:
            # The checkpoints report a store that keeps failing.
            logger.info("the recent examples were not saved: %s", error)

    def save(self) -> None:
        """Write the sample without the examples of deleted IDs. Raises FencedError or StoreError."""
        if self._store is None:
            return
        if self._earlier is None:
            stored = read_intact_examples(self._store.location)
            self._earlier = stored.named_as(describe_model([self._spec]))

        with self._lock:
            changes = self._changes
            current = list(self._current.values())
            ended = self._ended
            self._ended = []

        earlier = self._earlier.without_deleted(self._store.deleted_ids)
        self._earlier = earlier.extended(_decode(ended))
        self._store.save_recent_examples(self._earlier.extended(_decode(current)))
        self._saved_changes = changes

    def discard(self) -> None:
        """Drop all examples so far, while the workers are paused. Raises FencedError or StoreError."""
        self._earlier = RecentExamples()
        with self._lock:
            self._current.clear()
            self._ended.clear()
            self._changes += 1
        self.save()


def _decode(reports: list[_Report]) -> list[RecentExamples]:
    return [RecentExamples.decode(report.data) for report in reports]
