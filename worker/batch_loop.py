"""The batch loop, which prefetches, predicts and trains until the stream ends or it is interrupted.

The calls nest as follows. train() adds early stopping, _train_stream() starts the pacing that keeps this worker in step
with the others, _train_passes() loops over the passes, and _step() handles one batch.

A reader thread prepares batches ahead of the training thread. It shares the event `stop_reading`, and writes
`_last_idle_s`. wake() reads `_prefetcher` from any thread. Both fields are single values, and need no lock.
"""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Literal

from trilith.ingest.record_sizes import CHUNK_BYTES
from trilith.ingest.stream.closing import map_stream
from trilith.ingest.stream.prefetch import IDLE, Prefetcher
from trilith.ps.deletions import NO_DELETIONS
from trilith.worker.early_stopping import EarlyStopping, Scan
from trilith.worker.layers.keeper import ON_SHARDS
from trilith.worker.learner_factory import LearnerFactory, ModelParts
from trilith.worker.lookahead import Lookahead, NextBatch, needs_check
from trilith.worker.pacing import choose_pacing
from trilith.worker.stream.batching import batches_per_read
from trilith.worker.stream.reader import StreamRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.ps.stream import Positions
    from trilith.worker.assigned_stream import AssignedStream
    from trilith.worker.layers.keeper import LayerKeeper
    from trilith.worker.learning.learners import Ready
    from trilith.worker.learning.step_runner import StepRunner
    from trilith.worker.metrics.stages import StageTimer
    from trilith.worker.pacing import StartPacing
    from trilith.worker.settings import TrainingSettings
    from trilith.worker.stream.pacing import Pacing
    from trilith.worker.stream.preparation import PreparedBatch

    # The remaining passes, each as its number and its training batches.
    Passes = Iterator[tuple[int, Iterator[PreparedBatch]]]
    OpenStream = Callable[[StreamRequest], Passes]
    # What to do with the shard calls in flight. "land" waits for them. "drop" abandons them, because some will never
    # return.
    Interruption = Literal["land", "drop"]


# How long to wait for a batch before checking for other work: _QUIET_S if batches are in flight, and _IDLE_S if not.
_QUIET_S = 0.02
_IDLE_S = 0.25


class BatchLoop:
    """The loop that trains a model on an assigned stream. No other thread may use the Model object.

    The loop calls _step() and interruption() in turn, and continues while interruption() returns None.
    """

    def __init__(
        self,
        model: Model,
        parts: ModelParts,
        open_stream: OpenStream,
        settings: TrainingSettings,
        stages: StageTimer,
        layers: LayerKeeper = ON_SHARDS,
    ) -> None:
        self.learners = LearnerFactory(model, parts, settings, stages)
        # The IDs whose records the next train() skips.
        self.deletions = NO_DELETIONS
        self._layers = layers
        self._open_stream = open_stream
        self._parts = parts
        self._settings = settings
        self._stages = stages

        # Batches may grow during the run, but the prefetch queue's length is fixed. Size the queue for larger batches.
        size = max(settings.batch_size, settings.full_batch_size // 4)
        self._depth = settings.prefetch_batches * batches_per_read(
            size, parts.layout.values_per_example
        )

        # The monotonic time at which the worker last waited for new records or for other workers.
        self._last_idle_s = 0.0
        self._prefetcher: Prefetcher[Ready] | None = None
        # The latest assignment's stream, and the pacing that was chosen for it.
        self._chosen: tuple[AssignedStream, StartPacing] | None = None

    def wake(self) -> None:
        """If the loop is waiting for a batch, wake it so that it calls interruption() now. Thread-safe."""
        prefetcher = self._prefetcher
        if prefetcher is not None:
            prefetcher.wake()

    def train(
        self,
        stream: AssignedStream,
        client: RoutingClient,
        interruption: Callable[[], Interruption | None],
        *,
        only_uneven: bool = False,
    ) -> bool:
        """Train until the stream partitions end (return True) or training is interrupted (return False).

        Call this once after each claim_partitions(). Shard errors propagate, and read errors propagate after all
        earlier batches are trained on. Raises UnusableDataError if too many records are unusable.
        only_uneven: Train only on the records that some shards have applied and others have not. The result is
            then False. The same happens once if the layers need it.
        """
        stream.ledger.recent_records = self._stages.recent_records
        client = self._layers.route(stream, client)
        only_uneven = only_uneven or self._layers.needs_catch_up(stream)

        train = partial(self._train_stream, stream, client, only_uneven=only_uneven)
        if not self._settings.stops_early:
            return train(interruption)

        scan = None if only_uneven else self._scan(stream, client)
        stopping = EarlyStopping(stream, client, self._settings.passes)
        return stopping.run(train, scan, partial(self.learners.compute_loss, client), interruption)

    def _step(self, stream: AssignedStream, learner: StepRunner, next_batch: NextBatch) -> bool:
        """Take a batch, train on a queued one, and record the results. Return False at the end of the pass."""
        train = _train_and_take_batch if learner.holds_pushes else _take_batch_and_train
        if not train(stream, learner, next_batch):
            return False

        outcomes = learner.collect()  # the batches that the shards have acknowledged
        stream.record_outcomes(outcomes)

        # The worker counts as stalled since it last finished a batch. If it has nothing in flight, or waits for other
        # workers, it counts as stalled only since it was last idle.
        if learner.is_waiting:
            self._stages.at = "push"
        if outcomes:
            self._stages.record_progress()
        elif learner.is_waiting or not learner.in_flight:
            self._stages.record_progress(self._last_idle_s)
        stream.ledger.check_unusable_share()
        return True

    def _pacing_of(self, stream: AssignedStream) -> StartPacing:
        """Return the function that starts a stream's pacing from a client and is_over(). It is chosen only once."""
        if self._chosen is None or self._chosen[0] is not stream:
            self._chosen = stream, choose_pacing(stream, self._parts, self._settings, self._stages)
        return self._chosen[1]

    def _request(self, stream: AssignedStream, **options: Any) -> StreamRequest:
        assignment = stream.assignment
        states = stream.offsets_with_retired
        return StreamRequest(
            assignment.partitions,
            states,
            assignment.skips,
            deletions=self.deletions,
            files=stream.ledger.files,
            **options,
        )

    def _scan(self, stream: AssignedStream, client: RoutingClient) -> Scan:
        """Yield the first pass's remaining batches without training, and IDLE whenever a read takes long."""
        start_pacing = self._pacing_of(stream)
        pacing = start_pacing(client, lambda: False)
        _, batches = next(self._open_stream(self._request(stream)))
        with Prefetcher(batches) as prefetcher, suppress(StopIteration):
            while True:
                prepared = prefetcher.next_with_timeout(_QUIET_S)
                yield prepared
                if prepared is not IDLE:
                    self._stages.record_progress()
                    pacing.keep_alive()

    def _train_stream(
        self,
        stream: AssignedStream,
        client: RoutingClient,
        interruption: Callable[[], Interruption | None],
        until: Positions | None = None,
        *,
        only_uneven: bool = False,
    ) -> bool:
        """Open the stream, and train on it up to the offsets `until`, or else to its end."""
        stop_reading = threading.Event()
        backlog = self._stages.backlog

        def is_over() -> bool:
            # The reader and the pacing poll this while they wait, so each call also shows that the worker is idle.
            self._last_idle_s = self._stages.clock.monotonic_s()
            return stop_reading.is_set()

        def is_over_when_idle() -> bool:
            # A live stream calls this whenever it is idle.
            backlog.record_idle(self._stages.clock.monotonic_s())
            return is_over()

        start_pacing = self._pacing_of(stream)
        pacing = start_pacing(client, is_over)
        pacing = pacing.for_catching_up() if only_uneven else pacing
        request = self._request(
            stream, only_uneven=only_uneven, is_over=is_over_when_idle, pacing=pacing, until=until
        )
        train = partial(self._train_passes, stream, request, interruption, stop_reading)
        with self._layers.keep(stream, client):
            # The pacing supplies the last argument of `train`, a client.
            return pacing.run(client, train, interruption)

    def _train_passes(
        self,
        stream: AssignedStream,
        request: StreamRequest,
        interruption: Callable[[], Interruption | None],
        stop_reading: threading.Event,
        client: RoutingClient,
    ) -> bool:
        """Train on each remaining pass, step by step.

        Returns True at the end of the stream or at `request.until`. Returns False if interrupted, or if the request
        only catches up lagging shards.
        """
        until = request.until
        backlog = self._stages.backlog
        backlog.reset()
        is_closed_loop = self._settings.metrics.loop is not None
        backlog.is_live = (backlog.is_live or is_closed_loop) and not request.is_history

        for number, batches in self._open_stream(request):
            # Validate on the first pass only. Later passes would inflate the metrics.
            stream.ledger.validating = number == 0
            # Early stopping sets `until` if it has held out records with which to check the extra passes.
            stream.is_unchecked = number > 0 and not until
            with self._open_pass(stream, client, request, batches, stop_reading) as (learner, read):
                reason = interruption()
                while reason is None and self._step(stream, learner, read):
                    reason = interruption()
                if reason == "land":
                    learner.flush()
                    stream.record_outcomes(learner.collect())
            if reason is not None:
                return False  # stop_reading stays set, so that a reader thread stuck in a read stops afterwards
            stop_reading.clear()

        if request.only_uneven:
            return False  # the shards have caught up, but the stream has not ended
        # Only the first pass uses a partition's plain name, so this tests whether `until` limits that pass.
        if until and stream.assignment.partitions[0] in until:
            return True  # the stream has not ended, because the held-out records remain
        request.pacing.report_finished()
        stream.ledger.check_unusable_share(has_ended=True)
        return True

    @contextmanager
    def _open_pass(
        self,
        stream: AssignedStream,
        client: RoutingClient,
        request: StreamRequest,
        batches: Iterator[PreparedBatch],
        stop_reading: threading.Event,
    ) -> Iterator[tuple[StepRunner, NextBatch]]:
        """Start a pass's learner and reader thread. On exit, set `stop_reading`, which stops that thread."""
        generation = stream.assignment.generation
        learner = self.learners.make_learner(
            client, generation, request.pacing, may_hold_pushes=True
        )
        try:
            ready = self.learners.prepare_batches(batches, learner)
            ready = map_stream(partial(_hand_over, request.pacing), ready)
            with Prefetcher(
                ready,
                depth=self._depth,
                most_bytes=self._settings.prefetch_batches * CHUNK_BYTES,
                size_of=attrgetter("prepared.records.size_bytes"),
            ) as prefetcher:
                self._prefetcher = prefetcher
                read: NextBatch = partial(self._read_next_batch, stream, learner, prefetcher)
                try:
                    if stream.ledger.validating and needs_check(self._settings.metrics, request):
                        send = partial(_send_held_push, learner)
                        read = Lookahead(
                            read, prefetcher, self.learners, client, stream, request.pacing, send
                        )
                    yield learner, read
                finally:
                    self._prefetcher = None
                    stop_reading.set()  # before the prefetcher joins the thread
        finally:
            stream.close_learner(learner)

    def _read_next_batch(
        self,
        stream: AssignedStream,
        learner: StepRunner,
        prefetcher: Prefetcher[Ready],
        wait_s: float,
    ) -> Ready | None:
        """Return the next batch, or None after `wait_s`. Before raising StopIteration or a read error, drain the learner."""
        clock = self._stages.clock
        began_s = clock.monotonic_s()
        self._stages.at = "read"
        try:
            ready = prefetcher.next_with_timeout(wait_s)
        except Exception:  # StopIteration at the end of the pass, or a read error
            _drain_learner(stream, learner)
            raise

        waited_s = clock.monotonic_s() - began_s
        self._stages.add("read", waited_s)
        if waited_s >= _QUIET_S:
            self._stages.backlog.record_wait(began_s)
        if ready is IDLE:
            return None

        # Measure the backlog from the newest record. Prefer `seen`, because it includes a joiner's views and actions,
        # which are newer than the training examples.
        batch = (ready.prepared.seen or ready.prepared).batch
        if batch.size:
            self._stages.backlog.record_batch(int(batch.event_ts_us.max()), clock.monotonic_s())
        return ready


def _take_batch_and_train(
    stream: AssignedStream, learner: StepRunner, next_batch: NextBatch
) -> bool:
    """Fill the learner's queue, and train once it is full or no batch is ready. Return False at the end of the pass."""
    if learner.has_next:
        wait_s = 0.0
    elif learner.in_flight:
        wait_s = _QUIET_S
    else:
        wait_s = _IDLE_S
    try:
        ready = None if learner.is_full else next_batch(wait_s)
    except StopIteration:
        return False

    if ready is not None:
        _enqueue(stream, learner, ready)
    if ready is None or learner.is_full:
        learner.train_next()  # pulls the weights, predicts, computes the gradients and pushes them
    return True


def _train_and_take_batch(
    stream: AssignedStream, learner: StepRunner, next_batch: NextBatch
) -> bool:
    """Train on the queued batch, and send its push with the next batch's reads. Return False at the end of the pass.

    If there is no next batch, the push leaves alone. So an interruption, which may pause the worker or read the weights,
    never delays a push, unless that push must wait for the other workers anyway.
    """
    learner.train_next()
    if not learner.may_send():
        return True

    must_send_now = learner.is_holding and not learner.expects_batch
    try:
        ready = next_batch(0.0 if must_send_now else _IDLE_S)
    except StopIteration:
        return False

    if ready is None:
        learner.flush()
    else:
        _enqueue(stream, learner, ready)
    return True


def _enqueue(stream: AssignedStream, learner: StepRunner, ready: Ready) -> None:
    # Fail before training on the batch if a group-by column is missing.
    stream.ledger.group_keys(ready.prepared.records)
    learner.enqueue(ready)  # runs the task's steps, such as filling in statistics


def _hand_over(pacing: Pacing, ready: Ready) -> Ready:
    """Count a prepared batch. If this worker lags behind the others, mark the batch so that it uses no stored state.

    The other workers may already have pushed later events, which would leak into the batch's stateful features.
    """
    pacing.advance("prepared")
    return ready._replace(prepared=ready.prepared.mark_late()) if pacing.is_behind else ready


def _send_held_push(learner: StepRunner) -> None:
    """Send the learner's held push, if it has one. The loop reads a batch only once that push may leave."""
    if learner.is_holding:
        learner.flush()


def _drain_learner(stream: AssignedStream, learner: StepRunner) -> None:
    """Train on all queued batches, and wait until the shards have applied their gradients."""
    while learner.has_next:
        learner.train_next()
        stream.record_outcomes(learner.collect())
    learner.flush()
    stream.record_outcomes(learner.collect())
