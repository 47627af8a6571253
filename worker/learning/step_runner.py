"""Run a task's steps on each batch, and then hand the batch to the learner (docs/architecture.md#one-batch)."""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple, Protocol

from trilith.worker.stream.pacing import ALONE

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.model.features import FeatureLayout
    from trilith.model.features.enricher import Enricher
    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.worker.learning.id_rules import IdRules
    from trilith.worker.learning.learners import BatchOutcome, ExchangingLearner, Ready
    from trilith.worker.metrics.stages import StageTimer
    from trilith.worker.stream.pacing import Pacing
    from trilith.worker.stream.waiting_folder import WaitingFolder

    # A step may read the shards, but never changes them. It adds its updates to the batch that it returns.
    BatchStep = Callable[[Ready], Ready]
    MakeSteps = Callable[["StepContext"], Sequence[BatchStep]]


class TopKSampler(Protocol):
    """Computes recommendations for the top-k metrics (docs/design/retrieval.md#metrics). It outlives an assignment."""

    def attach_sample(self, client: RoutingClient, ready: Ready) -> Ready:
        """Return the batch with recommendations for some of its examples in `sample`."""
        ...


class StepContext(NamedTuple):
    """The objects from which a task builds its steps.

    waiting: The folder that keeps served features and predictions until their labels arrive, or None.
    top_k: The number of recommendations that the metrics judge.
    client: The learner's client. It is not thread-safe, and a pipelined learner also uses it in a second thread.
        A step that may run with pipelining therefore needs a clone().
    needs_lookups: Whether the learner takes batches with deduplicated feature IDs.
    in_flight: The earlier batches whose pushes a step's reads may lack, oldest first. Remote shards serve requests in
        order, so with them, these are exactly the batches that the reads lack.
    sampler: Computes recommendations for the top-k metrics. It is set for a supervised job with serve.recommend.
    id_rules: The job's admission rules and TTLs.
    evicts: Whether the shards evict rows at their memory limit.
    """

    model: Model
    layout: FeatureLayout
    enrichers: Sequence[Enricher]
    drops_duplicates: bool
    waiting: WaitingFolder | None
    top_k: int
    stages: StageTimer
    client: RoutingClient
    needs_lookups: bool
    in_flight: Sequence[Ready]
    sampler: TopKSampler | None
    id_rules: IdRules
    evicts: bool


class StepRunner:
    """Runs the steps on each batch, and then calls the learner. It has the interface of a Learner. Not thread-safe.

    With remote shards, the learner's last push, the pull of the batch's weights and the steps' first reads share one
    round trip (docs/design/parallel-training.md#round-trips).

    A batch's push waits for the pacing's permission, because its labels must not reach workers that have yet to read
    their state. A learner that holds its pushes computes before that wait, and any other learner after it.
    """

    def __init__(
        self,
        steps: Sequence[BatchStep],
        learner: ExchangingLearner,
        in_flight: deque[Ready],
        pacing: Pacing = ALONE,
        *,
        remote_client: RoutingClient | None = None,
        holds_pushes: bool = False,
        queued: deque[Ready] | None = None,
    ) -> None:
        """Create the runner. It keeps the unacknowledged batches in `in_flight`, which must be empty.

        remote_client: The learner's client, if its shards are remote.
        holds_pushes: Whether the learner keeps each push until the next enqueue() or flush(). Requires `remote_client`.
        queued: An empty deque, in which the runner keeps the batches that the learner has not begun to train on.
        """
        self.learner = learner
        self.needs_lookups = learner.needs_lookups
        self.in_flight = in_flight
        self.holds_pushes = holds_pushes
        # Whether the learner has a computed push that it has not sent.
        self.is_holding = False
        # Whether the last request for permission to push found that it must wait for the other workers.
        self.is_waiting = False
        self._queued = deque() if queued is None else queued
        self._steps = steps
        self._pacing = pacing
        self._remote_client = remote_client
        # The numbers of batches that the learner has begun to train on, and whose pushes the pacing has permitted.
        self._started = 0
        self._permitted = 0

    @property
    def is_full(self) -> bool:
        return self.learner.is_full

    @property
    def has_next(self) -> bool:
        return self.learner.has_next

    @property
    def expects_batch(self) -> bool:
        """Whether the next batch is certain to arrive without a wait for the source or for other workers."""
        return self._pacing.expects_batch

    def enqueue(self, ready: Ready) -> None:
        """Run the steps on a batch, and queue it. This sends any held push, and so requires may_send()."""
        if self._remote_client is None:
            ready = self._run_steps(ready)
        else:
            self.is_holding = False
            try:
                with self._remote_client.coalesce_requests():
                    self.learner.begin_exchange(ready)
                    ready = self._run_steps(ready)
            finally:
                self.learner.end_exchange()

        self.in_flight.append(ready)
        self._queued.append(ready)
        self._pacing.advance("read")
        self.learner.enqueue(ready)

    def train_next(self) -> None:
        """Train on the next batch, or return if that batch must still wait for the other workers."""
        if self.learner.has_next and (self.holds_pushes or self._may_push(self._started + 1)):
            self._started += 1
            self._queued.popleft()
            self.learner.train_next()
            self.is_holding = self.holds_pushes

    def may_send(self) -> bool:
        """Return whether the held push, if any, may leave, after briefly waiting for the other workers."""
        return not self.is_holding or self._may_push(self._started)

    def collect(self) -> Sequence[BatchOutcome]:
        return self._complete(self.learner.collect())

    def flush(self) -> None:
        """Wait until no push is on its way. A push that must still wait for the other workers stays held."""
        if self.may_send():
            self.is_holding = False
            self.learner.flush()

    def close(self) -> tuple[Sequence[BatchOutcome], Sequence[BatchOutcome]]:
        settled, doubtful = self.learner.close()
        # Detach the pacing, so that _complete() does not report unconfirmed batches to it as acknowledged.
        self._pacing = ALONE
        return self._complete(settled), self._complete(doubtful)

    def wait_closed(self, deadline_s: float) -> bool:
        return self.learner.wait_closed(deadline_s)

    def _run_steps(self, ready: Ready) -> Ready:
        for step in self._steps:
            ready = step(ready)
        return ready

    def _may_push(self, batches: int) -> bool:
        """Return whether the pacing permits the pushes of this runner's first `batches` batches."""
        if self._permitted < batches and self._pacing.may_push():
            self._permitted += 1
        self.is_waiting = self._permitted < batches
        return not self.is_waiting

    def _complete(self, outcomes: Sequence[BatchOutcome]) -> Sequence[BatchOutcome]:
        """Remove the outcomes' batches from those in flight, and add their top-k samples to the outcomes."""
        completed = []
        for outcome in outcomes:
            ready = self.in_flight.popleft()
            self._pacing.advance("acknowledged")
            if ready.sample is not None:
                outcome = outcome._replace(learned=replace(outcome.learned, retrieval=ready.sample))
            completed.append(outcome)
        return completed
