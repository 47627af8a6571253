"""A pipelined learner, which pulls ahead and collects push acknowledgments while it computes."""

from __future__ import annotations

import threading
from collections import deque
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.contexts import Closing
from trilith.base.errors import NonFiniteGradientError
from trilith.model.batch import Inputs
from trilith.worker.learners import Outcome
from trilith.worker.step import empty_step, not_finite, step_of, step_without_outliers

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.ps.handle import PendingCall
    from trilith.ps.messages import Pulled, PushReceipt
    from trilith.worker.learners import Ready
    from trilith.worker.stages import Stages
    from trilith.worker.step import Compensation, TrainingStep


@dataclass(slots=True)
class _Flight:
    """A batch in the pipeline. `admitted` is set once the staleness bound allows its pull to start."""

    number: int
    ready: Ready
    admitted: bool = False
    pull: PendingCall[Pulled] | None = None
    step: TrainingStep | None = None


class PipelinedLearner(Closing):
    """A Learner that overlaps pulls, computation and pushes. Use it as a context manager in one thread.

    A batch's rows are pulled once all earlier pushes except the last `staleness` are acknowledged, so at most
    staleness + 1 pushes are in flight. A second thread collects acknowledgments and starts the pulls that
    they allow. A partition's first push is acknowledged before its second push starts.

    Outcomes become available in order, once all shards have acknowledged the push. The next method call
    raises any error. After an error only close() works, and it abandons the calls in flight.
    """

    needs_lookups = True

    def __init__(
        self,
        model: Model,
        client: RoutingClient,
        *,
        staleness: int,
        generation: int,
        stages: Stages,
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
        self._staleness = staleness
        self._generation = generation
        self._stages = stages
        # Guards the client, which is not thread-safe. Acquire this lock before _changed.
        self._calling = threading.Lock()
        self._changed = threading.Condition()
        self._offered = self._acknowledged = 0
        self._ahead: deque[_Flight] = deque()
        self._flying: deque[_Flight] = deque()
        self._uncollected: deque[tuple[_Flight, TrainingStep, PendingCall[PushReceipt]]] = deque()
        self._settled: list[Outcome] = []
        # The number of the first pushed batch of each partition.
        self._first: dict[str, int] = {}
        self._failure: BaseException | None = None
        self._closed = False
        self._thread = threading.Thread(target=self._acknowledge, name="pushes", daemon=True)
        self._thread.start()

    @property
    def is_full(self) -> bool:
        """Whether the maximum number of batches is waiting to be computed."""
        return len(self._ahead) > self._staleness

    @property
    def has_next(self) -> bool:
        return bool(self._ahead)

    def offer(self, ready: Ready) -> None:
        """Queue the next batch, and fetch its embeddings as soon as the staleness limit allows."""
        with self._changed:
            self._ahead.append(_Flight(self._offered, ready))
            self._offered += 1
        with self._stages.spent_on("pull"), self._noting_failure():
            self._request_ahead()

    def advance(self) -> None:
        """Wait for the next batch's rows, compute it, and start its push. Requires `has_next`."""
        with self._noting_failure():
            with self._stages.spent_on("pull"):
                flight = self._next()
                pulled = None if flight.pull is None else flight.pull.result()
            with self._stages.spent_on("compute"):
                step = flight.step = self._compute(flight.ready, pulled)
            with self._stages.spent_on("push"):
                self._send(flight, step)

    def collect(self) -> list[Outcome]:
        """Return the newly acknowledged outcomes in order. Once none remain, raise any pending error."""
        with self._changed:
            settled, self._settled = self._settled, []
            if not settled:
                self._raise_failure()
            return settled

    def land(self) -> None:
        with self._stages.spent_on("push"), self._changed:
            self._changed.wait_for(lambda: not self._flying or self._failure is not None)
            self._raise_failure()

    def close(self) -> tuple[Sequence[Outcome], Sequence[Outcome]]:
        """Stop calling the shards. Return the uncollected batch results as (acknowledged, unacknowledged)."""
        with self._calling, self._changed:
            self._closed = True
            settled, self._settled = self._settled, []
            doubtful = [
                Outcome.of(flight.ready.prepared, flight.step.learned(applied=True))
                for flight in self._flying
                if flight.step is not None
            ]
            self._ahead.clear()
            self._flying.clear()
            self._changed.notify_all()
        return settled, doubtful

    def sweep(self, deadline_s: float) -> bool:
        self._thread.join(deadline_s)
        return not self._thread.is_alive()

    def _next(self) -> _Flight:
        """Wait until the staleness bound allows the next batch to be computed, and return that batch."""
        with self._changed:
            flight = self._ahead[0]
            self._changed.wait_for(lambda: flight.admitted or self._failure is not None)
            self._raise_failure()
            return flight

    def _compute(self, ready: Ready, pulled: Pulled | None) -> TrainingStep:
        if pulled is None:
            return empty_step(ready.prepared.batch)
        batch, lookups = ready.prepared.batch, ready.lookups
        step = step_of(self._model, batch, lookups, pulled.rows, pulled.dense)
        # Check here, because a rejected push also fails the pushes sent after it.
        try:
            step.check()
        except NonFiniteGradientError as error:
            inputs = Inputs(batch, lookups, pulled.rows, pulled.dense)
            step = step_without_outliers(self._model, inputs, not_finite(error))
        if self._compensation is None:
            return step
        return self._compensation.applied_to(step, ready.prepared, pulled)

    def _send(self, flight: _Flight, step: TrainingStep) -> None:
        # A shard accepts any span as a partition's first, so it would not notice if the first push were lost
        # and the second arrived. After the first push, it rejects gaps.
        firsts = [self._first.setdefault(span.partition, flight.number) for span in step.spans]
        first = max((number for number in firsts if number != flight.number), default=-1)
        with self._changed:
            self._changed.wait_for(lambda: first < self._acknowledged or self._failure is not None)
            self._raise_failure()
        with self._calling:
            with self._changed:
                self._ahead.popleft()
                # Record it before the call, because even a failed call may have reached some shards.
                self._flying.append(flight)
            push = self._client.begin_push(step.push(self._generation, flight.ready.state))
            with self._changed:
                self._uncollected.append((flight, step, push))
                self._changed.notify_all()

    def _request_ahead(self) -> None:
        """Start fetching the weights of queued batches, as far ahead as the staleness limit allows."""
        with self._calling:
            while (flight := self._due()) is not None:
                batch, lookups = flight.ready.prepared.batch, flight.ready.lookups
                if batch.size:
                    fids = {table: lookup.fids for table, lookup in lookups.items()}
                    flight.pull = self._client.begin_pull(fids, dense=True)
                with self._changed:
                    flight.admitted = True
                    self._changed.notify_all()

    def _due(self) -> _Flight | None:
        with self._changed:
            if self._closed or self._failure is not None:
                return None
            flight = next((each for each in self._ahead if not each.admitted), None)
            if flight is None or flight.number > self._acknowledged + self._staleness:
                return None
            return flight

    def _settle(self, flight: _Flight, step: TrainingStep, receipt: PushReceipt) -> None:
        with self._changed:
            if self._closed or self._failure is not None:
                return
            self._flying.popleft()
            self._acknowledged += 1
            self._settled.append(
                Outcome.of(flight.ready.prepared, step.learned(applied=receipt.applied))
            )
            self._changed.notify_all()

    def _acknowledge(self) -> None:
        """Wait for each push's acknowledgment in order, and start the next pulls. Runs in the background
        thread.

        The thread collects every started push, even after an error or close().
        """
        while self._wait_for_push():
            flight, step, push = self._uncollected[0]
            # The error is stored, and raised in the training thread.
            with suppress(BaseException), self._noting_failure():
                self._settle(flight, step, push.result())
                self._request_ahead()
            self._uncollected.popleft()

    def _wait_for_push(self) -> bool:
        """Wait for a push to collect. Return False if no more will come."""
        with self._changed:
            self._changed.wait_for(lambda: self._uncollected or self._closed)
            return bool(self._uncollected)

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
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
