"""A pipelined learner, which pulls ahead and collects push acknowledgments while it computes."""

from __future__ import annotations

import threading
from collections import deque
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.contexts import CloseOnExit
from trilith.worker.learning.learners import BatchOutcome
from trilith.worker.learning.step import compute_checked_step, empty_step
from trilith.worker.learning.weight_pulls import WeightPulls

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.ps.messages import PulledWeights, PushReceipt
    from trilith.ps.shard.handle import PendingCall
    from trilith.worker.learning.learners import Ready
    from trilith.worker.learning.step import Compensation, TrainingStep
    from trilith.worker.metrics.stages import StageTimer


@dataclass(slots=True)
class _InFlightBatch:
    """A batch in the pipeline. `pull` is None if the batch is empty and needs no weights."""

    number: int
    ready: Ready
    pull: PendingCall[PulledWeights] | None = None


class PipelinedLearner(CloseOnExit):
    """A Learner that overlaps pulls, computation and pushes. Use it as a context manager in one thread.

    The order of its calls to the shards follows these rules:

    - The weights that a batch pulls include all earlier pushes, except possibly the last `staleness`.
    - At most staleness + 1 pushes are unacknowledged at a time.
    - If another batch is queued, a push is delayed until the next begin_exchange(), enqueue(), train_next() or flush().
      It can then share a round trip with the next batch's reads.
    - A partition's second push waits until the first is acknowledged, because a shard cannot detect a lost first push.

    A second thread waits for the acknowledgments, and collect() returns the acknowledged batches in order. An error in
    that thread is raised by a later method call. After an error, call close(), which abandons the calls in flight.
    """

    needs_lookups = True

    def __init__(
        self,
        model: Model,
        client: RoutingClient,
        *,
        staleness: int,
        generation: int,
        stages: StageTimer,
        compensation: Compensation | None = None,
    ) -> None:
        """Create the learner, which uses `model` exclusively. `generation` is the pushes' fencing token."""
        if staleness < 1:
            raise ValueError(
                f"staleness must be at least 1, not {staleness}; use BatchLearner for 0"
            )

        self._model = model
        self._compensation = compensation
        self._client = client
        self._pulls = WeightPulls(client)
        self._staleness = staleness
        self._generation = generation
        self._stages = stages

        # The second thread writes `_acknowledged`, `_settled` and `_failure`, and removes entries from `_in_flight`,
        # all under this lock. It is also the only one to take calls from `_uncollected`. Otherwise it only reads
        # `_closed`, so all other fields belong to the training thread.
        self._changed = threading.Condition()
        # Batches are numbered from 0 and acknowledged in order, so batch n is acknowledged once the count exceeds n.
        self._offered = self._acknowledged = 0

        # A batch is in `_ahead` until it is computed, in `_unsent` until its push starts, in `_in_flight` until that
        # push is acknowledged, and in `_settled` until collect(). `_uncollected` has the calls that _ack_loop() awaits.
        self._ahead: deque[_InFlightBatch] = deque()
        self._unsent: tuple[_InFlightBatch, TrainingStep] | None = None
        self._in_flight: deque[tuple[_InFlightBatch, TrainingStep]] = deque()
        self._uncollected: deque[PendingCall[PushReceipt]] = deque()
        self._settled: list[BatchOutcome] = []

        # For each partition, the sequence number of the first batch that this learner pushed.
        self._first_batches: dict[str, int] = {}
        self._failure: BaseException | None = None
        self._closed = False
        self._thread = threading.Thread(target=self._ack_loop, name="pushes", daemon=True)
        self._thread.start()

    @property
    def is_full(self) -> bool:
        """Whether the maximum number of batches is waiting to be computed."""
        return len(self._ahead) > self._staleness

    @property
    def has_next(self) -> bool:
        return bool(self._ahead)

    def begin_exchange(self, ready: Ready) -> None:
        request = ready.weight_request(self._client.training_pull) if ready.lookups else None
        with self._capture_failure(), self._stages.measure("push"):
            self._start_push()
            self._pulls.begin_early(request)

    def end_exchange(self) -> None:
        """Do nothing, because the second thread awaits the push."""

    def enqueue(self, ready: Ready) -> None:
        """Queue the next batch and start its pull. Requires that the queue is not full."""
        flight = _InFlightBatch(self._offered, ready)
        self._ahead.append(flight)
        self._offered += 1
        with (
            self._capture_failure(),
            self._stages.measure("push"),
            self._client.coalesce_requests(),
        ):
            self._start_push()
            request = ready.weight_request(self._client.training_pull)
            if request is not None:
                flight.pull = self._pulls.begin(request)

    def train_next(self) -> None:
        """Wait for the next batch's rows, and compute its push. Requires `has_next`."""
        with self._capture_failure():
            with self._stages.measure("push"):
                self._start_push()
            with self._stages.measure("pull"):
                flight = self._ahead.popleft()
                # All earlier batches must be acknowledged, except for the last `staleness`.
                self._wait_for_acknowledgments(flight.number - self._staleness)
                pulled = None if flight.pull is None else flight.pull.result()
            with self._stages.measure("compute"):
                self._unsent = flight, self._compute_step(flight.ready, pulled)
            if not self._ahead:
                with self._stages.measure("push"):
                    self._start_push()

    def collect(self) -> list[BatchOutcome]:
        """Return the newly acknowledged outcomes in order. Once none remain, raise any pending error."""
        with self._changed:
            settled = self._settled
            self._settled = []
            if not settled:
                self._raise_failure()
            return settled

    def flush(self) -> None:
        with self._capture_failure(), self._stages.measure("push"):
            self._start_push()
            computed_batches = self._offered - len(self._ahead)
            self._wait_for_acknowledgments(computed_batches)

    def close(self) -> tuple[Sequence[BatchOutcome], Sequence[BatchOutcome]]:
        """Stop calling the shards. Return the uncollected batch results as (acknowledged, unacknowledged)."""
        with self._changed:
            self._closed = True
            settled = self._settled
            self._settled = []
            doubtful = [
                BatchOutcome.from_result(flight.ready.prepared, step.to_result(applied=True))
                for flight, step in self._in_flight
            ]
            self._ahead.clear()
            self._in_flight.clear()
            self._changed.notify_all()
        return settled, doubtful

    def wait_closed(self, deadline_s: float) -> bool:
        self._thread.join(deadline_s)
        return not self._thread.is_alive()

    def _wait_for_acknowledgments(self, pushes: int) -> None:
        """Wait until the first `pushes` batches are acknowledged. Raises the stored error, if there is one."""
        with self._changed:
            self._changed.wait_for(lambda: self._acknowledged >= pushes or self._failure)
            self._raise_failure()

    def _compute_step(self, ready: Ready, pulled: PulledWeights | None) -> TrainingStep:
        if pulled is None:
            return empty_step(ready.prepared.batch)
        # Check the gradients here, because a rejected push also fails the pushes sent after it.
        step = compute_checked_step(self._model, ready.inputs(pulled))
        if self._compensation is None:
            return step
        return self._compensation.apply_to(step, ready.prepared, pulled)

    def _start_push(self) -> None:
        """Start the push of the last computed batch, unless it has started."""
        if self._unsent is None:
            return
        flight, step = self._unsent
        self._unsent = None

        # Wait until each partition's first push is acknowledged before sending its second. A shard detects gaps between
        # pushes, but accepts any offset as a partition's start, so it would not notice that the first push was lost.
        first_batches = [
            self._first_batches.setdefault(span.partition, flight.number) for span in step.spans
        ]
        last_awaited = max((first for first in first_batches if first != flight.number), default=-1)
        self._wait_for_acknowledgments(last_awaited + 1)  # with -1, there is nothing to wait for

        # Record the push before the call, because even a failed call may have reached some shards.
        # No lock is needed: the append is atomic, and _ack_loop() takes this entry only after it gets the call below.
        self._in_flight.append((flight, step))
        ready = flight.ready
        push = self._client.begin_push(step.to_push(self._generation, ready.prepared, ready.state))
        with self._changed:
            self._uncollected.append(push)
            self._changed.notify_all()

    def _on_push_acknowledged(self, receipt: PushReceipt) -> None:
        with self._changed:
            if self._closed or self._failure is not None:
                return
            flight, step = self._in_flight.popleft()
            self._acknowledged += 1
            self._settled.append(
                BatchOutcome.from_result(
                    flight.ready.prepared, step.to_result(applied=receipt.applied)
                )
            )
            self._changed.notify_all()

    def _ack_loop(self) -> None:
        """Wait for each push's acknowledgment in order. Runs in the background thread.

        The thread collects every started push, even after an error or close().
        """
        while self._wait_for_push():
            # The error is stored, and raised in the training thread.
            with suppress(BaseException), self._capture_failure():
                self._on_push_acknowledged(self._uncollected.popleft().result())

    def _wait_for_push(self) -> bool:
        """Wait for a push to collect. Return False if no more will come."""
        with self._changed:
            self._changed.wait_for(lambda: self._uncollected or self._closed)
            return bool(self._uncollected)

    @contextmanager
    def _capture_failure(self) -> Iterator[None]:
        """Store the first error of either thread and wake all waits. The error still propagates."""
        try:
            yield
        except BaseException as error:
            with self._changed:
                self._failure = self._failure or error
                self._changed.notify_all()
            raise

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure
