"""Learners, which train on batches in stream order, send the updates to the shards and report the results."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np

from trilith.base.errors import NonFiniteGradientError
from trilith.ingest.stream.closing import close_stream
from trilith.model.batch import Inputs
from trilith.model.features.flatten import Flattener
from trilith.model.features.lookup import LookupBuilder
from trilith.worker.learning.step import (
    NO_STATE,
    BatchResult,
    BatchState,
    compute_step,
    empty_step,
    non_finite_reason,
    step_without_outliers,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.batch import Lookup, SampledItems
    from trilith.model.features import FeatureLayout
    from trilith.model.features.flatten import Flat
    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.ps.merge_rules import MergeRule
    from trilith.ps.messages import DensePull, PulledWeights, PushReceipt, StateUpdate
    from trilith.worker.learning.step import Compensation, TrainingStep
    from trilith.worker.metrics.retrieval import RetrievalSample
    from trilith.worker.metrics.stages import StageTimer
    from trilith.worker.stream.preparation import PreparedBatch


@dataclass
class PendingUpdate:
    """An update of a state table that the shards have not acknowledged yet.

    rule: How to merge the update into pulled rows. If None, the update's rows replace them.
    """

    table: str
    update: StateUpdate
    rule: MergeRule | None = None

    @cached_property
    def fid_sort_order(self) -> I64:
        return np.argsort(self.update.fids)

    def apply_to(self, fids: U64, rows: F32) -> None:
        """Apply the update in place to `rows`, which were pulled for `fids`."""
        order = self.fid_sort_order
        if not len(order):
            return

        # For each pulled ID, find the only row of the update that can have it, and check whether it does.
        positions = np.searchsorted(self.update.fids, fids, sorter=order)
        matches = order[np.minimum(positions, len(order) - 1)]
        is_updated = self.update.fids[matches] == fids
        new = self.update.rows[matches[is_updated]]
        rows[is_updated] = new if self.rule is None else self.rule.merge(rows[is_updated], new)


class PlannedPush(NamedTuple):
    """A batch's gradients and state updates, and the recommendations that the top-k metrics will score."""

    step: TrainingStep
    updates: dict[str, StateUpdate]
    sample: RetrievalSample | None


class Ready(NamedTuple):
    """A batch that is ready for training, with the results of the steps that have run on it.

    lookups: The batch's distinct feature IDs, by table.
    state: The updates of state tables to push with the gradients.
    flat: The feature IDs ordered by example, for a learner that trains one example at a time.
    pending: The state updates that later batches must see until the shards have acknowledged this batch.
    sample: The recommendations for some of the examples, which the top-k metrics score.
    plan: A recommender's push, which a step computes in advance.
    items: The sampled items of a retrieval loss.
    is_new: A mask of the examples that count for admission and expiry, or None if all do.
    """

    prepared: PreparedBatch
    lookups: Mapping[str, Lookup]
    state: BatchState = NO_STATE
    flat: Flat | None = None
    pending: Sequence[PendingUpdate] = ()
    sample: RetrievalSample | None = None
    plan: PlannedPush | None = None
    items: SampledItems | None = None
    is_new: Bool | None = None

    def inputs(self, pulled: PulledWeights) -> Inputs:
        """Return the model's inputs, given the weights that were pulled for `lookups`."""
        batch = self.prepared.batch
        slates = self.prepared.slates
        return Inputs(
            batch,
            self.lookups,
            pulled.rows,
            pulled.dense,
            slates=slates,
            items=self.items,
            row_kinds=pulled.row_kinds,
        )

    def with_updates(self, updates: Mapping[str, StateUpdate]) -> Ready:
        """Return a copy that also pushes these updates, which replace earlier ones for the same tables."""
        return self._replace(state=self.state._replace(updates={**self.state.updates, **updates}))


class BatchOutcome(NamedTuple):
    """A batch and the result of training on it."""

    prepared: PreparedBatch
    learned: BatchResult

    @classmethod
    def from_result(cls, prepared: PreparedBatch, learned: BatchResult) -> BatchOutcome:
        """Return the outcome, after replacing the examples' training weights with their weights in the metrics."""
        if prepared.counts is not None:
            # The weights were counts. The metrics leave out the repeats, and give each record its full count.
            return cls(prepared.without_replayed, learned.truncate(len(prepared.counts)))

        batch = prepared.batch
        unit = learned.metrics_unit
        if unit != 1 and batch.weights is not None:
            weights = batch.weights.clip(max=min(unit, 1) * 1e38)  # the quotient must fit float32
            weights /= unit
            prepared = replace(prepared, batch=replace(batch, weights=weights))
        return cls(prepared, learned)


class Learner(Protocol):
    """An object that predicts and trains on batches in the order offered. Not thread-safe.

    An error is raised by the method that encounters it. After an error, only close() and wait_closed() work.
    """

    # Whether each batch must list its distinct feature IDs (Ready.lookups), so that the learner can pull their rows.
    needs_lookups: bool

    @property
    def is_full(self) -> bool:
        """Whether the queue is full, so that train_next() must be called before enqueue() adds another batch."""
        ...

    @property
    def has_next(self) -> bool:
        """Whether a queued batch is waiting to be trained on."""
        ...

    def enqueue(self, ready: Ready) -> None:
        """Queue the next batch."""
        ...

    def train_next(self) -> None:
        """Compute the next queued batch's gradients and start sending them. Requires `has_next`."""
        ...

    def collect(self) -> Sequence[BatchOutcome]:
        """Return the batches that all shards have acknowledged since the last call, in order."""
        ...

    def flush(self) -> None:
        """Wait until no gradient update is on its way to the shards."""
        ...

    def close(self) -> tuple[Sequence[BatchOutcome], Sequence[BatchOutcome]]:
        """Stop training, and return the acknowledged batches that were not collected, and the unconfirmed batches.

        An unconfirmed batch's gradients may or may not have reached the shards. Its result assumes they did.
        """
        ...

    def wait_closed(self, deadline_s: float) -> bool:
        """After close(), wait until no gradient update is on its way to the shards. Return False on timeout."""
        ...


class SynchronousLearner:
    """A Learner without pipelining: it reads weights only after the shards confirm its previous update.

    Its queue holds one batch. A subclass implements _train_batch(), which returns once the push is acknowledged.
    """

    needs_lookups = True

    def __init__(self, generation: int, stages: StageTimer) -> None:
        """Create the learner. `generation` is the fencing token that is sent with every push."""
        self._generation = generation
        self._stages = stages
        self._next_batch: Ready | None = None
        # _train_batch() sets this just before it pushes. It stays set only if the push raises, and close() then reports
        # the batch as unconfirmed.
        self._in_doubt: BatchOutcome | None = None
        self._settled: list[BatchOutcome] = []

    @property
    def is_full(self) -> bool:
        return self._next_batch is not None

    @property
    def has_next(self) -> bool:
        return self._next_batch is not None

    def enqueue(self, ready: Ready) -> None:
        self._next_batch = ready

    def train_next(self) -> None:
        ready = self._next_batch
        self._next_batch = None
        if ready is not None:
            self._settled.append(BatchOutcome.from_result(ready.prepared, self._train_batch(ready)))
            self._in_doubt = None

    def collect(self) -> Sequence[BatchOutcome]:
        settled = self._settled
        self._settled = []
        return settled

    def flush(self) -> None:
        pass

    def close(self) -> tuple[Sequence[BatchOutcome], Sequence[BatchOutcome]]:
        doubtful = [] if self._in_doubt is None else [self._in_doubt]
        self._next_batch = self._in_doubt = None
        return self.collect(), doubtful

    def wait_closed(self, deadline_s: float) -> bool:
        del deadline_s
        return True

    def _train_batch(self, ready: Ready) -> BatchResult:
        raise NotImplementedError


class BatchLearner(SynchronousLearner):
    """A learner that trains any model on mini-batches: pull, forward, backward, push."""

    def __init__(
        self,
        model: Model,
        client: RoutingClient,
        generation: int,
        stages: StageTimer,
        compensation: Compensation | None = None,
        dense: DensePull = True,
    ) -> None:
        """Create the learner, which uses `model` exclusively. `compensation` corrects for stale gradients.

        dense: How each batch pulls the dense variables.
        """
        super().__init__(generation, stages)
        self._dense = dense
        self._compensation = compensation
        self._model = model
        self._client = client

    def _train_batch(self, ready: Ready) -> BatchResult:
        batch = ready.prepared.batch
        clock = self._stages.clock
        began_s = clock.monotonic_s()

        self._stages.at = "pull"
        pulled = None
        if batch.size == 0:
            step = empty_step(batch)
            pulled_s = computed_s = began_s
        else:
            fids = {table: lookup.fids for table, lookup in ready.lookups.items()}
            pulled = self._client.begin_pull(fids, dense=self._dense).result()
            pulled_s = clock.monotonic_s()
            self._stages.at = "compute"
            step = compute_step(self._model, ready.inputs(pulled))
            computed_s = clock.monotonic_s()

        self._stages.at = "push"
        try:
            receipt = self._push(ready, step, pulled)
        except NonFiniteGradientError as error:
            # The push was rejected. Send it again without the examples that cause the invalid gradients.
            assert pulled is not None  # noqa: S101  # an empty batch has no gradients
            inputs = ready.inputs(pulled)
            step = step_without_outliers(self._model, inputs, non_finite_reason(error))
            receipt = self._push(ready, step, pulled)

        self._stages.add("pull", pulled_s - began_s)
        self._stages.add("compute", computed_s - pulled_s)
        self._stages.add("push", clock.monotonic_s() - computed_s)
        return step.to_result(applied=receipt.applied)

    def _push(self, ready: Ready, step: TrainingStep, pulled: PulledWeights | None) -> PushReceipt:
        if self._compensation is not None and pulled is not None:
            step = self._compensation.apply_to(step, ready.prepared, pulled)
        # Even if the call fails, it may have reached some shards.
        self._in_doubt = BatchOutcome.from_result(ready.prepared, step.to_result(applied=True))
        return self._client.push(step.to_push(self._generation, ready.prepared, ready.state))


def batches_with_lookups(
    batches: Iterable[PreparedBatch], layout: FeatureLayout, *, lookups: bool, flat: bool = False
) -> Iterator[Ready]:
    """Yield each batch with the forms of its feature IDs that a learner needs. Runs on the reader thread.

    lookups: Whether to deduplicate the feature IDs.
    flat: Whether to flatten them by example.
    """
    builder = LookupBuilder(layout.tables) if lookups else None
    flattener = Flattener(layout.fields) if flat else None
    try:
        for prepared in batches:
            by_table = prepared.lookups  # set if they were built once for several models
            if builder is None:
                by_table = {}
            elif by_table is None:
                by_table = builder.build(prepared.batch)
            by_example = None if flattener is None else flattener.flatten(prepared.batch)
            yield Ready(prepared, by_table, flat=by_example)
    finally:
        close_stream(batches)
