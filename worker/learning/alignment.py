"""Keep this worker close to the other workers in event time, by waiting for time windows (ps.shard.alignment)."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.base.errors import OperationalError
from trilith.ingest.errors import WorkerError
from trilith.ingest.stream.events import close_stream
from trilith.ps.shard.alignment import Report, Window

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.shard.alignment import Membership
    from trilith.ps.shard.handle import AligningShard
    from trilith.worker.learning.learners import Ready

# The defaults of train.max_drift and train.max_wait. In all but the largest jobs, the coordinator reassigns the partitions
# of a silent worker within this wait, so they seldom fall behind.
MAX_DRIFT_S, MAX_WAIT_S = 60.0, 15.0
# How long one call waits for a response. The training thread must also answer checkpoints, so it waits less.
_READER_WAIT_S, _TRAINER_WAIT_S = 0.25, 0.05
# A worker reports at least this often while it trains, as a sign of life. This must not exceed the shortest train.max_wait.
_REPORT_EVERY_S = 1.0

# started: the state is read, and training has begun. acknowledged: all shards have applied the update.
RecordStage = Literal["started", "acknowledged"]


class LeftBehindError(WorkerError, OperationalError):
    """The worker lagged, so its statistics may include future events. It must reread the batch."""


class Alignment:
    """Keeps one worker in step with the other workers in event time, for as long as it owns its partitions.

    The reader thread calls wait_for_window(), count_queued_records(), drain(), report_idle() and prevent_future_leakage(), and the training thread
    calls the rest. The callback `is_over` returns whether the worker is stopping, and marks the worker idle.
    """

    def __init__(
        self,
        shard: AligningShard,
        generation: int,
        membership: Membership,
        clock: Clock,
        is_over: Callable[[], bool],
    ) -> None:
        self.is_strict = membership.drift_ticks is None
        self.share = len(membership.partitions) / membership.partitions_in_job
        self._shard = shard
        self._reader = (generation, membership.partitions[0])
        self._membership: Membership | None = membership
        self._clock = clock
        self._is_over = is_over
        self._window: Window | None = None
        self._reported_s = 0.0
        self._is_idle = self._is_live = self._is_at_barrier = False
        self._trained = threading.Condition()
        # Records that were handed to the training thread, and those of them that have reached each stage.
        self._handed_over = self._before_window = 0
        self._counts: dict[RecordStage, int] = {"started": 0, "acknowledged": 0}

    def wait_for_window(self, ticks: Sequence[int], fits_until: int) -> Window | None:
        """Wait for permission to read the next record. Return its time window, or None when stopping."""
        window = self._window
        if window is not None and ticks[0] <= window.end and self._has_reported_recently():
            is_plain = not (window.has_barrier or (self.is_strict and window.is_behind))
            if is_plain and window.batch_size is None:
                return window
        if not self.is_strict:  # the next window is read while the last one is trained on
            has_ended = self.drain(self._before_window)
        elif window is None or window.has_barrier or window.batch_size is not None:
            has_ended = self.drain()
        else:  # once its state is read, nothing can leak into a batch
            has_ended = self._wait_for("started", self._handed_over)
        if not has_ended:
            return None
        self._before_window = self._handed_over
        report = Report(self._reader, "waiting", tuple(ticks), fits_until, self._is_live)
        while (granted := self._report_progress(report, _READER_WAIT_S)) is None:
            if self._is_over():
                return None
        self._window, self._is_idle, self._is_at_barrier = granted, False, granted.has_barrier
        return granted

    def count_queued_records(self, records: int) -> None:
        """Add to the number of records that the reader thread has passed to the training thread."""
        self._handed_over += records

    def drain(self, records: int | None = None) -> bool:
        """Wait until the shards acknowledge `records` records (default: all). Return False when stopping."""
        return self._wait_for("acknowledged", self._handed_over if records is None else records)

    def _wait_for(self, stage: RecordStage, wanted: int) -> bool:
        with self._trained:
            while not self._trained.wait_for(
                lambda: self._counts[stage] >= wanted, _TRAINER_WAIT_S
            ):
                if self._is_over():
                    return False
        return True

    def keep_alive(self) -> None:
        """Make the other workers keep waiting for this one, which has not asked for a window yet."""
        if not self._has_reported_recently():
            self._report_progress(Report(self._reader, "read"), 0.0)

    def report_idle(self) -> None:
        """Let the other workers proceed, because this worker's live stream is idle."""
        self._is_live = True
        if not self._is_idle and (not self.is_strict or self.drain()):
            self.report_finished()

    def report_finished(self) -> None:
        """Report that this worker has no more records for now, so that other workers do not wait for it."""
        self._report_progress(Report(self._reader, "idle"), 0.0)
        self._is_idle = True

    @property
    def is_behind(self) -> bool:
        """Whether this worker lags so far that the shards' state may include events later than its batches."""
        return self._window is not None and self._window.is_behind

    def prevent_future_leakage(self, batches: Iterator[Ready]) -> Iterator[Ready]:
        """Yield the batches, withholding stateful features from late batches to avoid leaking future events."""
        try:
            for ready in batches:
                prepared = ready.prepared
                if prepared.seen is not None and self.is_behind:
                    nowhere = np.full(prepared.batch.size, -1)
                    seen = prepared.seen._replace(learned=nowhere, is_late=True)
                    yield ready._replace(prepared=replace(prepared, seen=seen))
                else:
                    yield ready
        finally:
            close_stream(batches)

    def advance(self, stage: RecordStage, records: int) -> None:
        """Add to the number of records that have reached a stage."""
        with self._trained:
            self._counts[stage] += records
            self._trained.notify_all()

    def may_push(self) -> bool:
        """Return whether the current batch may be pushed, after briefly waiting for the other workers.

        Raises LeftBehindError if the statistics read for the batch may include later events.
        """
        if (
            self._window is None
            or self._is_idle
            or (self._has_reported_recently() and not self._is_at_barrier)
        ):
            return True
        response = self._report_progress(Report(self._reader, "read"), _TRAINER_WAIT_S)
        if response is None:
            self._is_over()
            return False
        if response.is_behind and self.is_strict and not self.is_behind:
            raise LeftBehindError
        self._is_at_barrier = False
        return True

    def _has_reported_recently(self) -> bool:
        return self._clock.monotonic_s() - self._reported_s < _REPORT_EVERY_S

    def _report_progress(self, report: Report, wait_s: float) -> Window | None:
        began_s = self._clock.monotonic_s()
        response = self._shard.align(replace(report, membership=self._membership), wait_s)
        self._membership, self._reported_s = None, began_s
        return response
