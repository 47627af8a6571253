"""Run a task's steps on each batch, and then hand the batch to the learner (docs/architecture.md#one-batch)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple, Protocol

from trilith.worker.stream.pacing import ALONE

if TYPE_CHECKING:
    from collections import deque
    from collections.abc import Callable, Sequence

    from trilith.model.features import FeatureLayout
    from trilith.model.features.enricher import Enricher
    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.worker.learning.id_rules import IdRules
    from trilith.worker.learning.learners import BatchOutcome, Learner, Ready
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
    in_flight: The earlier batches that the shards have not acknowledged yet, oldest first.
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
    """Runs the steps on each batch, waits for the other workers, and then calls the learner. Not thread-safe.

    The steps must read their state before the wait. After the wait, other workers may push later events, which would
    leak into this batch's features. A runner has the same interface as a Learner.
    """

    def __init__(
        self,
        steps: Sequence[BatchStep],
        learner: Learner,
        in_flight: deque[Ready],
        pacing: Pacing = ALONE,
    ) -> None:
        """Create the runner. It keeps the unacknowledged batches in `in_flight`, which must be empty."""
        self.learner = learner
        self.needs_lookups = learner.needs_lookups
        self._steps = steps
        self.in_flight = in_flight
        self._pacing = pacing
        # Whether the newest batch in flight still waits for the other workers.
        self._is_holding = False
        # The number of batches in flight on which the learner has begun to train.
        self._started = 0

    @property
    def is_full(self) -> bool:
        return self._is_holding or self.learner.is_full

    @property
    def has_next(self) -> bool:
        return self._is_holding or self.learner.has_next

    def enqueue(self, ready: Ready) -> None:
        for step in self._steps:
            ready = step(ready)
        self.in_flight.append(ready)
        self._is_holding = True
        self._release_held_batch()

    def train_next(self) -> None:
        """Train on the next batch, or return if that batch must still wait for the other workers."""
        if not self.learner.has_next:
            self._release_held_batch()
        if self.learner.has_next:
            self._pacing.advance("started", _count_records(self.in_flight[self._started]))
            self._started += 1
            self.learner.train_next()

    def collect(self) -> Sequence[BatchOutcome]:
        return self._complete(self.learner.collect())

    def flush(self) -> None:
        self.learner.flush()

    def close(self) -> tuple[Sequence[BatchOutcome], Sequence[BatchOutcome]]:
        settled, doubtful = self.learner.close()
        # Detach the pacing, so that _complete() does not report unconfirmed batches to it as acknowledged.
        self._pacing = ALONE
        return self._complete(settled), self._complete(doubtful)

    def wait_closed(self, deadline_s: float) -> bool:
        return self.learner.wait_closed(deadline_s)

    def _release_held_batch(self) -> None:
        """Hand the held batch to the learner, if the other workers have caught up. At most one batch is held."""
        if self._is_holding and self._pacing.may_push():
            self._is_holding = False
            self.learner.enqueue(self.in_flight[-1])

    def _complete(self, outcomes: Sequence[BatchOutcome]) -> Sequence[BatchOutcome]:
        """Remove the outcomes' batches from those in flight, and add their top-k samples to the outcomes."""
        completed = []
        for outcome in outcomes:
            ready = self.in_flight.popleft()
            self._started -= 1
            self._pacing.advance("acknowledged", _count_records(ready))
            if ready.sample is not None:
                outcome = outcome._replace(learned=replace(outcome.learned, retrieval=ready.sample))
            completed.append(outcome)
        return completed


def _count_records(ready: Ready) -> int:
    return ready.prepared.records.end - ready.prepared.records.begin
