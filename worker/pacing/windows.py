"""Keep this worker close to the other workers in event time, by waiting for time windows (ps.shard.alignment).

The worker sends three kinds of report to one shard, which responds with a Window, or with None if the worker must wait:

- "waiting" asks for a window that includes the next record. Times are in *ticks* of TICK_S seconds.
- "read" asks for permission to push, if the reader cannot ask for the next window yet. It also shows that the worker is
  alive.
- "idle" says that the worker has no records, so the others need not wait for it.

A job is *strict* if it reads state, which must not include later events. The shard keeps these promises:

- It opens a new window only once every worker has sent "waiting" or "idle", or has been skipped after a timeout.
- If a window has a *barrier*, it responds with None until all workers of that window have sent "waiting" or "read". In
  a strict job, every newly opened window of more than one tick has a barrier.
- It marks a granted window as `is_behind` if the shards may already hold later events. The batches of such a window use
  no stored state (worker.batch_loop). It marks its next response likewise if it skips a worker that has a window.

So either report allows the other workers to push, and any response allows this worker to push. In a strict job with
remote shards, the reader sends "waiting" as soon as all its batches have read their state. One report then both passes
the barrier and gets the next window, whose batch the reader prepares while the last one is computed. Local shards cost
no round trip, so their workers finish a window first, and their statistics are fresher. In a job that is not strict, the
reader stays one window ahead of the acknowledged batches.
"""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import OperationalError
from trilith.ingest.errors import SourceError, WorkerError
from trilith.ingest.stream.closing import close_stream
from trilith.ps.kernels.counters import TICK_S
from trilith.ps.shard.alignment import BARRIER_PASSED, LEFT_BEHIND, Membership, Report, Window
from trilith.ps.shard.handle import AligningShard
from trilith.ps.stream import parse_stage_partition
from trilith.worker.pacing.window_buffer import WindowBuffer
from trilith.worker.stream.pacing import Pacing

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.client import RoutingClient
    from trilith.worker.learner_factory import ModelParts
    from trilith.worker.reporting.heartbeat import Assignment
    from trilith.worker.settings import TrainingSettings
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.pacing import (
        BatchingRules,
        BatchStage,
        IsInterrupted,
        SizeAt,
        Train,
    )

_DEFAULT_MAX_DRIFT_S = 60.0
# How long the reader thread and the training thread wait in one call. The training thread waits less, because it must
# also respond to checkpoint requests.
_READER_WAIT_S = 0.25
_TRAINER_WAIT_S = 0.05
# A training worker reports to the shard at least this often, so that the others keep waiting for it. This must not exceed
# the shortest train.max_wait.
_REPORT_EVERY_S = 1.0
# A job that is not strict uses a window's size limit for this many batches. The limit grows with the model's age, and
# about doubles meanwhile if the model is new.
_BATCHES_PER_LIMIT = 8


class LeftBehindError(WorkerError, OperationalError):
    """The other workers stopped waiting for this one, so it must read its batch again.

    The statistics that it read for the batch may include later events.
    """


def start_windows(
    assignment: Assignment,
    parts: ModelParts,
    settings: TrainingSettings,
    clock: Clock,
    client: RoutingClient,
    is_over: Callable[[], bool],
) -> Pacing:
    """Return the pacing of a worker that reads some of the job's partitions."""
    # The names of the most common dense variables hash to the first shards, so the last one has the least other work.
    shard = client.shards[-1]
    partitions = assignment.partitions
    if not isinstance(shard, AligningShard):
        return Pacing(len(partitions) / assignment.partitions_in_job)

    # State must be read in event-time order, so workers may drift apart only if the job has no state.
    is_strict = parts.enrichers or parts.plans_pushes or settings.waiting is not None
    drift_s = _DEFAULT_MAX_DRIFT_S if settings.max_drift_s is None else settings.max_drift_s
    # The stage is 1 for the live stream that follows a job's history, and 0 otherwise.
    stage = parse_stage_partition(partitions[0])
    membership = Membership(
        partitions,
        assignment.partitions_in_job,
        stage=int(stage is not None and stage[0] == "live"),
        batch_size=settings.batch_size if settings.active_workers == "all" else None,
        drift_ticks=None if is_strict else int(drift_s // TICK_S),
        timeout_s=settings.max_wait_s,
    )
    return Windows(
        shard, assignment.generation, membership, clock, is_over, is_remote=client.is_remote
    )


class Windows(Pacing):
    """The pacing of a worker that has its own partitions, and trains on the same range of event time as the others.

    The reader thread runs cut(), while the training thread calls may_push(). `_changed` guards their shared fields,
    except for `_membership`, which the first report clears before may_push() can send one.

    In a strict job, only one of the two threads reports at a time. Otherwise, a "read" for one batch could arrive after
    the next window has opened, and the shard would take it for the report of a batch that has not read its state.

    is_over: Returns whether the worker is stopping. It is called during waits, and also records that the worker is
        waiting rather than stalled.
    """

    cuts_batches = True

    def __init__(
        self,
        shard: AligningShard,
        generation: int,
        membership: Membership,
        clock: Clock,
        is_over: Callable[[], bool],
        *,
        is_remote: bool = True,
    ) -> None:
        super().__init__(len(membership.partitions) / membership.partitions_in_job)
        self.is_strict = membership.drift_ticks is None
        self._is_remote = is_remote
        self._shard = shard
        # The key by which the shard knows this worker.
        self._reader = (generation, membership.partitions[0])
        # Only the first report carries the membership.
        self._membership: Membership | None = membership
        self._clock = clock
        self._is_over = is_over

        # The latest granted window, and the time at which the latest completed report began.
        self._window: Window | None = None
        self._reported_s = 0.0
        # Whether the worker has reported "idle" since it got that window.
        self._is_idle = False
        # Whether the worker has ever caught up with a live stream.
        self._is_live = False
        # Whether the shard has skipped the worker while some batch still needed permission for its push.
        self._is_left_behind = False

        self._changed = threading.Condition()
        # The number of batches that have reached each stage, and that were prepared before the current window.
        self._counts: dict[BatchStage, int] = {"prepared": 0, "read": 0, "acknowledged": 0}
        self._before_window = 0
        # The number of batches that had read their state before the latest answered report, and that may_push() has
        # permitted.
        self._reported = 0
        self._permitted = 0

        # Whether the reader wants a window, and whether it is preparing a batch for which it has one.
        self._is_requesting = False
        self._is_preparing = False
        # Whether the training thread is sending a report.
        self._is_reporting = False

    def run(self, client: RoutingClient, train: Train, _interruption: IsInterrupted, /) -> bool:
        try:
            return train(client)
        except LeftBehindError:
            return False

    def batch_sizes(self, size_at: SizeAt, first: int, /) -> SizeAt:
        """Return the function that gives the batch size at each position in this worker's stream.

        Batches grow with the number of records that all workers have read. That total is estimated from this worker's
        own count and its share of the partitions. The shard may limit early batches further (Window.batch_size).

        first: The number of records that all workers had trained on when the stream was opened. The worker's own
            records are numbered from there on, so only those beyond it are scaled.
        """
        return lambda place: size_at(min(place, first) + int(max(place - first, 0) / self.share))

    def cut(
        self, pieces: Iterator[MicroBatch | None], rules: BatchingRules, /
    ) -> Iterator[MicroBatch | None]:
        """Hold records back until all workers reach their event-time window. Yield None after each batch."""
        buffer = WindowBuffer(rules)
        try:
            for piece in pieces:
                if piece is not None:
                    buffer.add(piece)
                is_running = yield from self._release_batches(buffer, flush=piece is None)
                if not is_running:
                    return

                if piece is None:  # a live stream is idle, so the other workers may proceed
                    self._is_live = True
                    if not self._is_idle:
                        # A strict job must finish its batches before the others may push later events.
                        may_report = not self.is_strict or self._drain()
                        if may_report:
                            self.report_finished()
        except SourceError:
            yield from self._release_batches(buffer, flush=True)
            raise
        finally:
            close_stream(pieces)

        is_running = yield from self._release_batches(buffer, flush=True)
        if is_running:
            self._drain()

    def _release_batches(
        self, buffer: WindowBuffer, *, flush: bool
    ) -> Generator[MicroBatch | None, None, bool]:
        """Yield the buffer's full batches (all records if `flush`) as the worker is granted their time windows.

        Returns False if the worker is stopping.
        """
        while buffer.has_batch or (flush and not buffer.is_empty):
            ticks, fits_until = buffer.upcoming_time_buckets()
            window = self._wait_for_window(ticks, fits_until)
            if window is None:
                return False
            yield buffer.take(window)
            yield None
            self._is_preparing = False
        return True

    def _wait_for_window(self, ticks: Sequence[int], fits_until: int) -> Window | None:
        """Wait for permission to read the next record. Return its time window, or None when stopping.

        ticks: The ticks of the next batch's 1st, 2nd, 4th, 8th, ... example.
        fits_until: The latest tick up to which the buffered records fit into one batch.
        """
        # Use the current window again without a report, if it includes the next record.
        window = self._window
        if window is not None and ticks[0] <= window.end and self._is_reusable(window):
            self._is_preparing = True
            return window

        report = Report(self._reader, "waiting", tuple(ticks), fits_until, is_live=self._is_live)
        self._is_requesting = True
        try:
            return self._request_window(report)
        finally:
            with self._changed:
                self._is_requesting = False
                self._changed.notify_all()

    def _is_reusable(self, window: Window) -> bool:
        """Return whether the latest window is valid for a further batch."""
        if not self._has_reported_recently():
            return False
        if not self.is_strict:
            batches = self._counts["prepared"] - self._before_window
            return window.batch_size is None or batches < _BATCHES_PER_LIMIT
        # The shard grants barriers and size limits batch by batch, and only it can tell that a worker has caught up.
        return not window.has_barrier and not window.is_behind and window.batch_size is None

    def _request_window(self, report: Report) -> Window | None:
        """Repeat a "waiting" report until it gets a window. Return None when stopping."""
        if self.is_strict:
            may_report = self._wait_for(self._stage_before_request(), self._counts["prepared"])
        else:
            may_report = self._wait_for("acknowledged", self._before_window)
        if not may_report:
            return None

        while True:
            response = self._report_progress(report, _READER_WAIT_S)
            if response is not None and _is_grant(report, response):
                return response
            if self._is_over():
                return None

    def _stage_before_request(self) -> BatchStage:
        """Return the stage that all batches of a strict job must reach before the reader requests a window."""
        window = self._window
        is_limited = window is not None and (window.has_barrier or window.batch_size is not None)
        return "acknowledged" if is_limited and not self._is_remote else "read"

    def _drain(self) -> bool:
        """Wait until the shards acknowledge all batches. Return False when stopping."""
        return self._wait_for("acknowledged", self._counts["prepared"])

    def _wait_for(self, stage: BatchStage, wanted: int) -> bool:
        """Wait until `wanted` batches have reached a stage, and may_push() sends no report. Return False when stopping."""
        with self._changed:
            while not self._changed.wait_for(
                lambda: self._counts[stage] >= wanted and not self._is_reporting, _TRAINER_WAIT_S
            ):
                if self._is_over():
                    return False
        return True

    def keep_alive(self) -> None:
        if not self._has_reported_recently():
            self._report_progress(Report(self._reader, "read"), 0.0)

    def report_finished(self) -> None:
        self._report_progress(Report(self._reader, "idle"), 0.0)
        self._is_idle = True

    @property
    def is_behind(self) -> bool:
        return self._window is not None and self._window.is_behind

    @property
    def expects_batch(self) -> bool:
        with self._changed:
            return self._is_preparing or self._counts["prepared"] > self._counts["read"]

    def advance(self, stage: BatchStage) -> None:
        with self._changed:
            self._counts[stage] += 1
            if stage == "prepared":
                self._is_preparing = False
            else:
                self._changed.notify_all()

    def may_push(self) -> bool:
        """Return whether the next batch may be pushed, after briefly waiting for the other workers.

        Raises LeftBehindError if the statistics read for the batch may include later events.
        """
        with self._changed:
            if self._is_reader_reporting():
                self._changed.wait_for(
                    lambda: self._has_permission() or not self._is_reader_reporting(),
                    _TRAINER_WAIT_S,
                )
            must_report = not (self._has_permission() or self._is_reader_reporting())
            self._is_reporting = must_report

        if must_report:
            try:
                self._report_progress(Report(self._reader, "read"), _TRAINER_WAIT_S)
            finally:
                with self._changed:
                    self._is_reporting = False
                    self._changed.notify_all()

        with self._changed:
            if self._has_permission():
                self._permitted += 1
                return True
        if must_report:
            self._is_over()  # records that the worker is waiting, and not stalled, as the reader does after its reports
        return False

    def _is_reader_reporting(self) -> bool:
        """Return whether the reader is sending a report, or about to send one, whose response permits all pushes."""
        may_request = self._counts[self._stage_before_request()] == self._counts["prepared"]
        return self.is_strict and self._is_requesting and may_request

    def _has_permission(self) -> bool:
        """Return whether the next batch may be pushed without a further report. Raises LeftBehindError."""
        if self._permitted < self._reported or self._window is None or self._is_idle:
            return True
        if self._is_left_behind:
            raise LeftBehindError
        return not self._window.has_barrier and self._has_reported_recently()

    def _has_reported_recently(self) -> bool:
        return self._clock.monotonic_s() - self._reported_s < _REPORT_EVERY_S

    def _report_progress(self, report: Report, wait_s: float) -> Window | None:
        """Send a report to the shard. Return its response, or None if the worker must still wait after `wait_s`."""
        began_s = self._clock.monotonic_s()
        read = self._counts["read"]
        if self._membership is not None:
            report = replace(report, membership=self._membership)
        response = self._shard.align(report, wait_s)
        self._membership = None

        with self._changed:
            self._reported_s = began_s
            if response is not None:
                self._record_response(report, response, read)
        return response

    def _record_response(self, report: Report, response: Window, read: int) -> None:
        """Permit the pushes of the first `read` batches, unless the worker was skipped, and enter any granted window."""
        is_grant = _is_grant(report, response)
        window = self._window
        if self.is_strict and response.is_behind and window is not None:
            # The batches of a window that was behind have used no stored state. Others may have read later events. A
            # skipped worker also gets its response without the wait at the barrier.
            is_unsafe = not window.is_behind or (window.has_barrier and not is_grant)
            has_waiting_batch = max(self._permitted, self._reported) < self._counts["prepared"]
            self._is_left_behind |= is_unsafe and has_waiting_batch

        if not self._is_left_behind:
            self._reported = max(self._reported, read)
        if is_grant:
            self._window = response
            self._before_window = self._counts["prepared"]
            self._is_idle = False
            self._is_preparing = True
        self._changed.notify_all()


def _is_grant(report: Report, response: Window) -> bool:
    return report.state == "waiting" and response not in (BARRIER_PASSED, LEFT_BEHIND)
