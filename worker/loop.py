"""The worker's main loop, which trains, pauses or stops as the coordinator instructs.

A heartbeat thread reports the worker's phase, and receives the instructions as an immutable DesiredWorkerState. A
barrier in them asks the worker to bring all shards to the same offsets, and then to report the phase "held". Training
is interrupted in one of two ways: "land" waits for the pushes in flight, and "drop" abandons them, because a replaced
leader may never respond.

In the methods, `seen` is the number of desired states that had been received when the worker decided what to do. A
wait ends as soon as there is a newer one, and set_phase() then ignores the outdated phase.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.backoff import RetryDelays
from trilith.base.errors import (
    CorruptMessageError,
    NotLeadingError,
    PositionGapError,
    ShardUnavailableError,
    StaleGenerationError,
    TrilithError,
)
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.assigned_stream import AssignedStream
from trilith.worker.batch_loop import BatchLoop
from trilith.worker.connections import LeaderConnections
from trilith.worker.layers.choice import choose_layer_keeper
from trilith.worker.layers.keeper import ON_SHARDS
from trilith.worker.learning.frozen_model import FrozenModel
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.reporting.heartbeat import BEAT_S
from trilith.worker.reporting.heartbeat_thread import HeartbeatThread
from trilith.worker.reporting.sample_reporter import SampleReporter

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.model.model import Model
    from trilith.ps.net.routing_table import Leader
    from trilith.worker.accounting.ledger import BatchObserver, ScoreObserver
    from trilith.worker.batch_loop import Interruption, OpenStream
    from trilith.worker.connections import Connect
    from trilith.worker.guard.settings import GuardSection
    from trilith.worker.learner_factory import ModelParts
    from trilith.worker.reporting.heartbeat import (
        Assignment,
        DesiredWorkerState,
        WorkerCoordination,
        WorkerPhase,
    )
    from trilith.worker.reporting.heartbeat_thread import WorkerIdentity
    from trilith.worker.settings import TrainingSettings

logger = logging.getLogger(__name__)

# The interval between two reports of the metrics. A report copies them, which is too expensive for every heartbeat.
STATE_EVERY_S = 0.5
# With many labels and slices, a copy takes longer than this. The interval then grows in proportion, up to a limit.
_QUICK_COPY_S = 0.008
_MOST_STRETCH = 4.0
# How often an idle worker checks for a stop request. A new desired state wakes it immediately.
_POLL_S = 0.1
# The exponential backoff after a shard failure.
_BACKOFF = RetryDelays(first_s=0.02, max_s=1.0)
# The worker fails after this many consecutive pushes are rejected as out of order or corrupt.
_MOST_REJECTED_PUSHES = 20
# The number of batches between two reports of the example count. A report takes a lock, which would slow small batches.
_COUNT_EVERY = 16
# How long to try to report an assignment's final metrics before starting the next assignment.
_LAST_REPORT_S = 10.0


class WorkerLoop:
    """The main loop of one worker process. The training thread calls run().

    The coordinator's instructions determine the next action, in this order of precedence: stop, change partitions,
    pause, or train. Before it changes partitions, the worker tries for a limited time to report its final metrics.

    Only the training thread changes this object's fields. It exchanges state with the heartbeat thread through the
    thread-safe methods of `_heartbeats`.
    """

    def __init__(
        self,
        identity: WorkerIdentity,
        settings: TrainingSettings,
        *,
        connect: Connect,
        open_stream: OpenStream,
        make_model: Callable[[], Model],
        parts: ModelParts,
        coordination: WorkerCoordination,
        clock: Clock,
        guard: GuardSection | None = None,
        beat_s: float = BEAT_S,
        state_every_s: float = STATE_EVERY_S,
        on_batch: BatchObserver | None = None,
        on_scored: ScoreObserver | None = None,
        unread: Callable[[], str | None] = lambda: None,
        reports_examples: bool = False,
    ) -> None:
        """Create the worker loop. `connect` must create a handle to a shard leader without calling it.

        coordination: Must raise JobBusyError within its own deadline if the coordinator is unreachable.
        beat_s, state_every_s: The heartbeat interval, and the maximum age of the reported metrics.
        unread: Returns why the source is currently unreadable, or None.
        reports_examples: Whether heartbeats carry a sample of recent examples, for the job's store.
        """
        stages = StageTimer(clock)
        layout = parts.layout
        self.identity = identity
        self._settings = settings
        self._beat_s = beat_s
        self._state_every_s = state_every_s
        self._clock = clock
        self._stages = stages
        model = make_model()
        self._layers = choose_layer_keeper(model, parts.shards)
        self._batch_loop = BatchLoop(model, parts, open_stream, settings, stages, self._layers)
        self._quarantine = Quarantine(settings.quarantine)
        self._on_batch = on_batch
        self._on_scored = on_scored

        frozen_s = settings.metrics.frozen_s
        share = settings.metrics.frozen_share
        self._frozen = None
        if frozen_s is not None:
            self._frozen = FrozenModel(frozen_s, make_model(), layout, share, self._layers.publish)
        self._observer = None
        if guard is not None:
            from trilith.worker.guard.observation import ObservedColumns
            from trilith.worker.guard.observer import StreamObserver

            columns = ObservedColumns.from_layout(layout, settings.metrics)
            self._observer = StreamObserver(columns, guard, clock.monotonic_s, parts.stride)

        self._connections = LeaderConnections(connect)
        self._heartbeats = HeartbeatThread(
            identity,
            coordination,
            clock,
            stages,
            beat_s,
            unread,
            on_routing=self._connections.close_replaced_leaders,
            on_change=self._batch_loop.wake,
        )

        self._stream: AssignedStream | None = None
        self._make_recent_batches = parts.make_recent_batches if reports_examples else None
        self._sample_reporter: SampleReporter | None = None
        # The shard leaders on which this worker last claimed its partitions. It is empty if they must be claimed again.
        self._leaders: tuple[Leader | None, ...] = ()
        # Whether the worker has trained to the end of its partitions since that claim.
        self._has_ended = False
        # The phase and error to report if the worker has given up its current assignment, or else None.
        self._stop_reason: tuple[WorkerPhase, Exception | None] | None = None
        # When the worker first tried to report the final metrics of its current assignment.
        self._releasing_since_s: float | None = None

        # The failures since training last made progress, and the stream's batch count at the latest failure.
        self._attempts = 0
        self._rejected_pushes = 0
        self._batches_at_failure = 0

        # The time of the latest report of the metrics.
        self._state_due_s = state_every_s
        # The stream's batch count at that report, and at the latest report of the example count.
        self._reported_batches = -1
        self._counted_batches = -1
        # The latest DesiredWorkerState.state_request that has been answered, and the time of that answer.
        self._responded_request = 0
        self._responded_s = clock.monotonic_s()
        # The latest instructions that required no interruption. _check_interruption() does not examine them again.
        self._unchanged: DesiredWorkerState | None = None

    def run(self, stop: threading.Event) -> None:
        """Train until the coordinator or `stop` ends the worker, then send a final report.

        Raises any heartbeat error other than JobBusyError.
        """
        with self._heartbeats:
            try:
                while (desired := self._next_desired_state(stop)) is not None:
                    self._reconcile(desired, stop)
                self._snapshot_state(is_pausing=True)
                self._heartbeats.deliver(_POLL_S + self._beat_s)
            finally:
                self._connections.close()

    def _next_desired_state(self, stop: threading.Event) -> DesiredWorkerState | None:
        """Wait until there are instructions, and return them. Return None if the worker should stop."""
        while not stop.is_set():
            desired = self._desired_state(stop)
            if desired is not None:
                return None if desired.stop else desired
            self._wait_for_instructions(seen=0, timeout_s=_POLL_S)
        return None

    def _desired_state(self, stop: threading.Event) -> DesiredWorkerState | None:
        """Return the coordinator's latest instructions, or None if there are none yet.

        If a checkpoint has requested this worker's state, report it first. Block while the instructions say to wait.
        During training, this raises the shard errors of publishing the layers.
        """
        has_paused = False
        while True:
            seen = self._heartbeats.received
            desired = self._heartbeats.desired_state
            if desired is None:
                return None
            if desired.state_request != self._responded_request:
                is_next_cut = has_paused and desired.wait_limit_s is not None
                if is_next_cut:
                    return desired  # take a step first, or frequent cuts could stop all training
                self._answer_state_request(desired)

            if not self._must_wait(desired) or stop.is_set():
                return desired
            has_paused = True
            self._wait_for_instructions(seen, _POLL_S)

    def _answer_state_request(self, desired: DesiredWorkerState) -> None:
        # With `wait`, the shards are about to cut a version. During a replay, that version lacks its layers anyway.
        is_replaying = self._stream is not None and bool(self._stream.uneven)
        if desired.wait and not is_replaying:
            self._layers.publish()
        self._snapshot_state()

        self._responded_request = desired.state_request
        self._responded_s = self._clock.monotonic_s()
        self._heartbeats.ack_state_request(desired.state_request)

    def _must_wait(self, desired: DesiredWorkerState) -> bool:
        if not desired.wait or desired.stop:
            return False
        limit_s = desired.wait_limit_s
        return limit_s is None or self._clock.monotonic_s() - self._responded_s < limit_s

    def _reconcile(self, desired: DesiredWorkerState, stop: threading.Event) -> None:
        """Take one step toward the desired state."""
        # Read the count first, so that it includes no state that is newer than `desired`.
        seen = self._heartbeats.received
        if desired is not self._heartbeats.desired_state:
            return  # a newer desired state has arrived

        stream = self._stream
        current = None if stream is None else stream.assignment
        if _generation(desired.assignment) != _generation(current):
            self._switch_assignment(desired.assignment)
            return

        self._releasing_since_s = None
        has_same_leaders = desired.routing_table.leaders == self._leaders
        if stream is None or stream.assignment.is_idle or self._stop_reason is not None:
            phase, error = self._stop_reason or ("waiting", None)
            self._report_and_wait(seen, phase, desired.barrier, error)
        elif desired.barrier is not None and stream.are_shards_aligned and has_same_leaders:
            self._report_and_wait(seen, "held", desired.barrier)
        elif desired.barrier is None and self._has_ended and has_same_leaders:
            self._report_and_wait(seen, "finished")
        elif not desired.routing_table.has_all_leaders:
            self._report_and_wait(seen, "waiting")
        else:
            self._acquire_and_train(stream, desired, seen, stop)

    def _report_and_wait(
        self,
        seen: int,
        phase: WorkerPhase,
        barrier: int | None = None,
        error: Exception | None = None,
    ) -> None:
        """Report the worker's status, then wait briefly for new instructions from the coordinator."""
        self._snapshot_state(is_pausing=True)
        if barrier is not None and phase == "waiting":
            phase = "held"  # a worker that has nothing to train on satisfies the barrier
        self._heartbeats.set_phase(seen, phase, barrier=barrier, error=error)
        self._stages.record_progress()  # a requested pause is not a stall
        self._wait_for_instructions(seen, _POLL_S)

    def _wait_for_instructions(self, seen: int, timeout_s: float) -> None:
        with self._stages.measure("wait"):
            self._heartbeats.wait_for_desired_state(seen, timeout_s)

    def _switch_assignment(self, assignment: Assignment | None) -> None:
        """Switch to another set of partitions, after reporting the final metrics of the current set.

        The coordinator adds that last report to the job's totals, so the report must be complete.
        """
        now_s = self._clock.monotonic_s()
        if self._stream is not None:
            self._snapshot_state(is_pausing=True)
            if self._releasing_since_s is None:
                self._releasing_since_s = now_s
            is_reported = self._heartbeats.deliver(_POLL_S)
            if not is_reported and now_s - self._releasing_since_s < _LAST_REPORT_S:
                return  # the next _reconcile() tries again
            if not is_reported:
                logger.warning("could not report the last batches; the job's metrics omit them")

        self._releasing_since_s = None
        before = self._stream
        self._stream = None
        self._has_ended = False
        self._stop_reason = None
        self._attempts = self._rejected_pushes = 0
        self._sample_reporter = None
        if assignment is None:
            self._heartbeats.set_assignment(assignment=None, state=None)
            return

        try:
            self._stream = self._build_stream(assignment, before)
        except Exception as error:
            logger.exception("cannot start assignment %d", assignment.generation)
            # Continue without partitions, and report the error to the coordinator.
            self._stream = self._build_stream(_empty_assignment(assignment), before=None)
            self._stop_reason = ("failed", error)
        state = None if assignment.is_idle else self._stream.state
        self._heartbeats.set_assignment(self._stream.assignment, state)
        self._reported_batches = self._counted_batches = self._stream.batches

        if self._make_recent_batches is not None:
            batches = self._make_recent_batches(assignment.share)
            self._stream.ledger.recent_batches = batches
            self._sample_reporter = SampleReporter(batches, self._heartbeats, self._clock)

    def _build_stream(
        self, assignment: Assignment, before: AssignedStream | None
    ) -> AssignedStream:
        return AssignedStream(
            assignment,
            self._settings,
            self._quarantine,
            delays_labels=self._settings.waiting is not None,
            may_layers_lag=self._layers is not ON_SHARDS,
            before=before,
            on_batch=self._on_batch,
            on_scored=self._on_scored,
            frozen=self._frozen,
            observer=self._observer,
        )

    def _acquire_and_train(
        self, stream: AssignedStream, desired: DesiredWorkerState, seen: int, stop: threading.Event
    ) -> None:
        """Acquire the partitions and train. Before a pause, train only until lagging shards catch up."""
        leaders = [leader for leader in desired.routing_table.leaders if leader is not None]
        self._has_ended = False
        self._leaders = ()
        suspects: list[
            int
        ] = []  # the shards that seem to have failed, which the coordinator is told

        try:
            with self._connections.cancelable_handles(leaders) as shards:
                client = stream.claim_partitions(shards, suspects)
            self._leaders = tuple(leaders)
            stream.ledger.metrics.forget(desired.deletions.ids)
            self._heartbeats.set_reported_state(stream.state, stream.offsets_in_metrics)
            self._heartbeats.set_phase(seen, "learning")
            self._batch_loop.deletions = desired.deletions
            self._has_ended = self._batch_loop.train(
                stream,
                client,
                lambda: self._check_interruption(desired, stop),
                only_uneven=desired.barrier is not None,
            )
            self._attempts = 0
        except (ShardUnavailableError, NotLeadingError) as error:
            self._leaders = ()
            named_in_error = [leader.shard for leader in leaders if leader.address in error.where]
            self._back_off(
                stream,
                seen,
                sorted({*suspects, *named_in_error, *self._connections.unavailable_shards()}),
            )
        except StaleGenerationError:
            # Other workers own the partitions now. A new assignment will follow.
            self._stop_reason = ("waiting", None)
        except (PositionGapError, CorruptMessageError) as error:
            self._leaders = ()
            self._rejected_pushes += 1
            is_stuck = stream.batches == self._batches_at_failure
            if self._rejected_pushes > _MOST_REJECTED_PUSHES and is_stuck:
                self._report_failure(error)
            else:
                self._back_off(stream, seen, suspects=[])
        except Exception as error:  # noqa: BLE001  reported to the coordinator
            self._report_failure(error)

    def _back_off(self, stream: AssignedStream, seen: int, suspects: list[int]) -> None:
        """Back off so that failing shards can recover or be replaced."""
        has_progressed = stream.batches != self._batches_at_failure
        if has_progressed:
            self._attempts = self._rejected_pushes = 0
        self._batches_at_failure = stream.batches
        self._attempts += 1
        pause_s = _BACKOFF.delay_after(self._attempts)

        self._snapshot_state()
        self._heartbeats.set_phase(seen, "waiting", suspects=suspects)
        self._wait_for_instructions(seen, pause_s)

    def _report_failure(self, error: Exception) -> None:
        # The coordinator reports expected errors to the user. Any other error is a bug, so log it as an error here.
        is_known = isinstance(error, TrilithError)
        logger.log(
            logging.INFO if is_known else logging.ERROR,
            "worker %d failed: %s",
            self.identity.worker,
            error,
            exc_info=None if is_known else error,
        )
        self._stop_reason = ("failed", error)

    def request_heartbeat(self) -> None:
        """Send a heartbeat now to fetch the coordinator's latest instructions. Thread-safe."""
        self._heartbeats.request_heartbeat()

    def _check_interruption(
        self, desired: DesiredWorkerState, stop: threading.Event
    ) -> Interruption | None:
        """Report progress between batches, and return the reason to interrupt training, if any.

        desired: The instructions with which training began.
        """
        self._report_progress()
        if stop.is_set():
            return "land"
        latest = self._heartbeats.desired_state
        is_known = latest is desired or latest is self._unchanged
        if is_known and latest is not None and latest.state_request == self._responded_request:
            return None

        # The instructions have changed. This call answers a checkpoint's request, and blocks while they say to wait.
        latest = self._desired_state(stop)
        if stop.is_set() or latest is None or latest.stop:
            return "land"
        if latest.routing_table.leaders != desired.routing_table.leaders:
            self._layers.discard()
            return "drop"
        is_reassigned = _generation(latest.assignment) != _generation(desired.assignment)
        if is_reassigned or latest.barrier != desired.barrier:
            return "land"

        self._heartbeats.resume(latest)
        self._unchanged = latest
        return None

    def _report_progress(self) -> None:
        """Report the metrics if they are due, or else the example count after every _COUNT_EVERY batches."""
        stream = self._stream
        if stream is None or stream.batches == self._reported_batches:
            # The sample may become due while the stream is idle.
            self._report_examples(at_once=False)
            return

        if self._clock.monotonic_s() >= self._state_due_s:
            self._snapshot_state()
        elif stream.batches >= self._counted_batches + _COUNT_EVERY:
            self._counted_batches = stream.batches
            self._heartbeats.set_progress(stream.ledger.examples, stream.event_ts_us)

    def _report_examples(self, *, at_once: bool) -> None:
        if self._sample_reporter is not None:
            self._sample_reporter.report(at_once=at_once)

    def _snapshot_state(self, *, is_pausing: bool = False) -> None:
        """Pass a copy of the offsets and metrics to the heartbeat thread, if there are new batches.

        is_pausing: Whether to pass on the sample of recent examples even if it is not due.
        """
        self._report_examples(at_once=is_pausing)
        stream = self._stream
        if stream is None or stream.batches == self._reported_batches:
            return

        begin_s = self._clock.monotonic_s()
        self._reported_batches = stream.batches
        self._heartbeats.set_progress(stream.ledger.examples, stream.event_ts_us)
        observed = None if self._observer is None else self._observer.snapshot()
        self._heartbeats.set_reported_state(stream.state, stream.offsets_in_metrics, observed)

        # The interval begins after the copy. Otherwise a slow copy would be due again after every batch.
        end_s = self._clock.monotonic_s()
        stretch = min(max((end_s - begin_s) / _QUICK_COPY_S, 1.0), _MOST_STRETCH)
        self._state_due_s = end_s + stretch * self._state_every_s


def _generation(assignment: Assignment | None) -> int | None:
    return None if assignment is None else assignment.generation


def _empty_assignment(assignment: Assignment) -> Assignment:
    return replace(assignment, partitions=(), state=None, continues=False)
