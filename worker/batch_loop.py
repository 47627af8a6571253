"""The batch loop, which prefetches, predicts and trains until the stream ends or it is interrupted."""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Literal

from trilith.base.jit.compilation import is_compiling
from trilith.ingest.errors import SourceError
from trilith.ingest.stream.closing import map_stream
from trilith.ingest.stream.prefetch import IDLE, Prefetcher
from trilith.ps.deletions import NO_DELETIONS
from trilith.ps.stream import current_stream_stage, parse_stage_partition
from trilith.worker.learner_factory import LearnerFactory, ModelParts
from trilith.worker.lookahead import Lookahead
from trilith.worker.pacing import choose_pacing
from trilith.worker.stream.batching import batches_per_read
from trilith.worker.stream.reader import StreamRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.ps.stream import Positions
    from trilith.worker.assigned_stream import AssignedStream
    from trilith.worker.early_stopping import EarlyStopping
    from trilith.worker.learning.learners import Learner, Ready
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
_QUIET_S, _IDLE_S = 0.02, 0.25
# The frozen check (worker.lookahead) predicts upcoming batches, and training waits for them to be read. If one wait
# lasts this long, the source (such as a pipe) is assumed to be blocked, and training no longer waits in this pass.
_BLOCKED_S = 5.0


class BatchLoop:
    """The loop that trains a model on an assigned stream. No other thread may use the Model object.

    The loop calls interruption() between batches, and continues while that returns None.
    """

    def __init__(
        self,
        model: Model,
        parts: ModelParts,
        open_stream: OpenStream,
        settings: TrainingSettings,
        stages: StageTimer,
    ) -> None:
        self.learners = LearnerFactory(model, parts, settings, stages)
        # The IDs whose records the next train() skips.
        self.deletions = NO_DELETIONS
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
        if (ahead := self._prefetcher) is not None:
            ahead.wake()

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
        only_uneven: Train only on the records that some shards have applied and others have not.
        """
        own, learn = stream.assignment, partial(self._train_stream, stream, client)
        is_live = all(
            (stage := parse_stage_partition(name)) and stage[0] == "live" for name in own.partitions
        )
        if is_live or not self._settings.stops_early:
            return learn(interruption, only_uneven=only_uneven)
        from trilith.worker.early_stopping import EarlyStopping

        # A job with early stopping never takes turns (cluster.coordinator.sharing), so turns need no handling here.
        stopping = EarlyStopping(stream, client, self._settings.passes)
        stopping.catch_up()
        try:
            if not only_uneven and not self._scan_first_pass(
                stream, client, stopping, interruption
            ):
                return False
        except SourceError:
            return learn(interruption)  # trains up to the same read error, and then raises it
        if only_uneven or not (until := stopping.holdout_offsets()):
            return learn(interruption, only_uneven=only_uneven)
        is_over = partial(stopping.should_stop, partial(self.learners.compute_loss, client))
        has_ended = learn(lambda: interruption() or ("land" if is_over() else None), until)
        if interruption() or not (is_over() or has_ended):
            return False
        return learn(interruption, stopping.skip_to_end())

    def _pacing_of(self, stream: AssignedStream) -> StartPacing:
        if self._chosen is None or self._chosen[0] is not stream:
            self._chosen = stream, choose_pacing(stream, self._parts, self._settings, self._stages)
        return self._chosen[1]

    def _scan_first_pass(
        self,
        stream: AssignedStream,
        client: RoutingClient,
        stopping: EarlyStopping,
        interruption: Callable[[], Interruption | None],
    ) -> bool:
        """Read to the end of the first pass without training, so that early stopping can hold out the last batches.

        Returns False if the worker was interrupted.
        """
        own = stream.assignment
        pacing = self._pacing_of(stream)(client, lambda: False)
        request = StreamRequest(
            own.partitions, stream.offsets_with_retired, own.skips, deletions=self.deletions
        )
        with Prefetcher(next(self._open_stream(request))[1]) as ahead, suppress(StopIteration):
            while interruption() is None:
                if (prepared := ahead.next_with_timeout(_QUIET_S)) is not IDLE:
                    stopping.add(prepared)
                    self._stages.record_progress()
                    pacing.keep_alive()
            return False
        return True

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
        own, is_left, backlog = stream.assignment, threading.Event(), self._stages.backlog

        def is_over() -> bool:
            self._last_idle_s = self._stages.clock.monotonic_s()
            return is_left.is_set()

        def is_over_when_idle() -> bool:
            # A live stream calls this whenever it is idle.
            backlog.record_idle(self._stages.clock.monotonic_s())
            return is_over()

        pacing = self._pacing_of(stream)(client, is_over)
        request = StreamRequest(
            own.partitions,
            stream.offsets_with_retired,
            own.skips,
            only_uneven=only_uneven,
            is_over=is_over_when_idle,
            pacing=pacing.for_catching_up() if only_uneven else pacing,
            until=until,
            deletions=self.deletions,
        )
        train = partial(self._train_passes, stream, request, interruption, is_left)
        return request.pacing.run(client, train, interruption)

    def _train_passes(
        self,
        stream: AssignedStream,
        request: StreamRequest,
        interruption: Callable[[], Interruption | None],
        is_left: threading.Event,
        client: RoutingClient,
    ) -> bool:
        """Train on each remaining pass. On leaving a pass, set `is_left`, which tells the reader thread to stop."""
        own, pacing, until = stream.assignment, request.pacing, request.until
        backlog = self._stages.backlog
        backlog.reset()
        is_history = current_stream_stage(dict.fromkeys(own.partitions, 0)) == "history"
        is_loop = self._settings.metrics.loop is not None
        backlog.is_live = (backlog.is_live or is_loop) and not is_history
        for number, batches in self._open_stream(request):
            # Validate on the first pass only. Later passes would inflate the metrics.
            stream.ledger.validating = number == 0
            stream.is_unchecked = number > 0 and not until
            lookahead = None
            if number == 0 and self._settings.metrics.checks_frozen and (is_history or not is_loop):
                lookahead = Lookahead(self.learners, client, stream.ledger.examples)
            learner = self.learners.make_learner(client, own.generation, pacing)
            try:
                ready = self.learners.prepare_batches(batches, learner)
                ready = map_stream(partial(_hide_future_state, pacing), ready)
                with Prefetcher(ready, depth=self._depth) as ahead:
                    self._prefetcher = ahead
                    try:
                        has_ended = self._train_prefetched(
                            stream, ahead, learner, interruption, lookahead, pacing
                        )
                    finally:
                        self._prefetcher = None
                        is_left.set()  # stop the reader thread, which the prefetcher joins on exit
            finally:
                stream.close_learner(learner)
            if not has_ended:
                return False  # is_left stays set, so that a reader thread stuck in a read stops afterwards
            is_left.clear()
        if request.only_uneven:
            return False
        if until and own.partitions[0] in until:
            return True  # the stream has not ended, because the held-out records remain
        pacing.report_finished()
        stream.ledger.check_unusable_share(has_ended=True)
        return True

    def _train_prefetched(
        self,
        stream: AssignedStream,
        ahead: Prefetcher[Ready],
        learner: Learner,
        interruption: Callable[[], Interruption | None],
        lookahead: Lookahead | None,
        pacing: Pacing,
    ) -> bool:
        """Train on prefetched batches until they end (return True) or an interruption occurs."""
        in_flight = 0
        # If the pacing uses windows, the reader thread waits for training. Waiting for upcoming batches would deadlock.
        may_wait = not pacing.cuts_batches
        held, held_s = None, 0.0  # the batch that the frozen check delays, and the delay so far
        while (reason := interruption()) is None:
            try:
                wait_s = 0.0 if learner.has_next else _QUIET_S if in_flight else _IDLE_S
                ready = None if learner.is_full else held or self._read_next_batch(ahead, wait_s)
            except StopIteration:
                _drain_learner(stream, learner)
                return True
            except Exception:
                _drain_learner(stream, learner)
                raise
            if ready is not None and lookahead is not None:
                count = lookahead.batches_needed(ready.prepared) or 0
                may_wait &= not self._stages.backlog.is_live and held_s < _BLOCKED_S
                upcoming, timed_out = ahead.peek(count, _QUIET_S if may_wait else 0.0)
                if timed_out and may_wait:
                    held, held_s = ready, 0.0 if is_compiling() else held_s + _QUIET_S
                    self._stages.at = "read"
                    continue
                held, held_s = None, 0.0
                ready = lookahead.attach_predictions(ready, upcoming)
            if ready is not None:
                # Fail before training on the batch if a group-by column is missing.
                stream.ledger.group_keys(ready.prepared.records)
                learner.enqueue(ready)
                in_flight += 1
                if not learner.is_full:
                    continue
            if learner.has_next:
                learner.train_next()
            learned = learner.collect()
            stream.record_outcomes(learned)
            in_flight -= len(learned)
            if learned:
                self._stages.record_progress()
            elif not in_flight:
                self._stages.record_progress(self._last_idle_s)
            stream.ledger.check_unusable_share()
        if reason == "land":
            learner.flush()
            stream.record_outcomes(learner.collect())
        return False

    def _read_next_batch(self, ahead: Prefetcher[Ready], wait_s: float) -> Ready | None:
        clock = self._stages.clock
        began_s, self._stages.at = clock.monotonic_s(), "read"
        ready = ahead.next_with_timeout(wait_s)
        self._stages.add("read", waited_s := clock.monotonic_s() - began_s)
        if waited_s >= _QUIET_S:
            self._stages.backlog.record_wait(began_s)
        if ready is IDLE:
            return None
        # Measure the backlog from the newest record. Prefer `seen`, because it includes a joiner's views and actions,
        # which are newer than the training examples.
        if (batch := (ready.prepared.seen or ready.prepared).batch).size:
            self._stages.backlog.record_batch(int(batch.event_ts_us.max()), clock.monotonic_s())
        return ready


def _hide_future_state(pacing: Pacing, ready: Ready) -> Ready:
    """If this worker lags behind the others, mark the batch so that it uses no stored state.

    The other workers may already have pushed later events, which would leak into the batch's stateful features.
    """
    return ready._replace(prepared=ready.prepared.mark_late()) if pacing.is_behind else ready


def _drain_learner(stream: AssignedStream, learner: Learner) -> None:
    """Train on all queued batches, and wait until the shards have applied their gradients."""
    while learner.has_next:
        learner.train_next()
        stream.record_outcomes(learner.collect())
    learner.flush()
    stream.record_outcomes(learner.collect())
