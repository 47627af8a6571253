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
from trilith.ps.gradients import check_push
from trilith.worker.learning.step import (
    NO_STATE,
    BatchResult,
    BatchState,
    compute_step,
    empty_step,
    non_finite_reason,
    step_without_outliers,
)
from trilith.worker.learning.weight_pulls import WeightPulls, WeightRequest

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.batch import Lookup, SampledItems
    from trilith.model.features import FeatureLayout
    from trilith.model.features.flatten import Flat
    from trilith.model.model import Model
    from trilith.ps.client import RoutingClient
    from trilith.ps.merge_rules import MergeRule
    from trilith.ps.messages import DensePull, PulledWeights, Push, PushReceipt, StateUpdate
    from trilith.ps.shard.handle import PendingCall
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

    def weight_request(self, dense: DensePull) -> WeightRequest | None:
        """Return the request for the rows of `lookups`, or None if the batch is empty."""
        if not self.prepared.batch.size:
            return None
        return WeightRequest({table: lookup.fids for table, lookup in self.lookups.items()}, dense)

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


class ExchangingLearner(Learner, Protocol):
    """A Learner whose requests to remote shards can share a round trip with those of a batch's steps."""

    def begin_exchange(self, ready: Ready) -> None:
        """Start any unsent push, and then the pull of this batch's weights. The batch's steps have yet to run."""
        ...

    def end_exchange(self) -> None:
        """Finish the exchange after the steps, even if one of them has failed."""
        ...


class _UnconfirmedPush(NamedTuple):
    """A batch's push, with the batch's result if some shard applies the push, and its result if all already have."""

    push: Push
    prepared: PreparedBatch
    if_applied: BatchResult
    if_duplicate: BatchResult

    def outcome(self, *, applied: bool) -> BatchOutcome:
        result = self.if_applied if applied else self.if_duplicate
        return BatchOutcome.from_result(self.prepared, result)


class SynchronousLearner:
    """A Learner without pipelining: it trains on a batch only after the shards confirm its previous push.

    Its queue holds one batch. A subclass implements _train_batch(), which ends with _push() or _settle().

    holds_pushes: If set, train_next() only checks its push. The next begin_exchange() or flush() sends it. A shard
        serves requests in order, so the reads that follow in the same round trip see that push.
    """

    needs_lookups = True
    holds_pushes = False

    def __init__(self, client: RoutingClient, generation: int, stages: StageTimer) -> None:
        """Create the learner. `generation` is the fencing token that is sent with every push."""
        self._client = client
        self._generation = generation
        self._stages = stages
        self._pulls = WeightPulls(client)
        self._next_batch: Ready | None = None

        # A batch is in `_held` until its push starts, in `_in_doubt` until the shards confirm that push, and then in
        # `_settled`. It stays in doubt if the push raises, and close() then reports it as unconfirmed.
        self._held: _UnconfirmedPush | None = None
        self._in_doubt: _UnconfirmedPush | None = None
        self._push_call: PendingCall[PushReceipt] | None = None
        self._settled: list[BatchOutcome] = []

    @property
    def is_full(self) -> bool:
        return self._next_batch is not None

    @property
    def has_next(self) -> bool:
        return self._next_batch is not None

    def begin_exchange(self, ready: Ready) -> None:
        with self._stages.measure("push"):
            self._begin_push()
        with self._stages.measure("pull"):
            self._pulls.begin_early(self._weight_request(ready) if ready.lookups else None)

    def end_exchange(self) -> None:
        with self._stages.measure("push"):
            self._confirm_push()

    def enqueue(self, ready: Ready) -> None:
        self._next_batch = ready

    def train_next(self) -> None:
        ready = self._next_batch
        self._next_batch = None
        if ready is not None:
            self.flush()
            self._train_batch(ready)

    def collect(self) -> Sequence[BatchOutcome]:
        settled = self._settled
        self._settled = []
        return settled

    def flush(self) -> None:
        if self._held is not None:
            with self._stages.measure("push"):
                self._begin_push()
                self._confirm_push()

    def close(self) -> tuple[Sequence[BatchOutcome], Sequence[BatchOutcome]]:
        # A held push has reached no shard, so its batch is simply read again.
        doubtful = [] if self._in_doubt is None else [self._in_doubt.outcome(applied=True)]
        self._next_batch = self._held = self._in_doubt = self._push_call = None
        return self.collect(), doubtful

    def wait_closed(self, deadline_s: float) -> bool:
        del deadline_s
        return True

    def _train_batch(self, ready: Ready) -> None:
        raise NotImplementedError

    def _weight_request(self, _ready: Ready, /) -> WeightRequest | None:
        """Return the weights that _pull_weights() reads for a batch, or None if it needs none."""
        return None

    def _pull_weights(self, ready: Ready) -> PulledWeights | None:
        request = self._weight_request(ready)
        return None if request is None else self._pulls.begin(request).result()

    def _push(
        self, ready: Ready, push: Push, if_applied: BatchResult, if_duplicate: BatchResult
    ) -> None:
        """Send or hold a batch's push. Raises NonFiniteGradientError at once, in which case no shard has changed."""
        if self.holds_pushes:
            check_push(push.rows, push.dense)
        self._held = _UnconfirmedPush(push, ready.prepared, if_applied, if_duplicate)
        if not self.holds_pushes:
            self.flush()

    def _settle(self, ready: Ready, result: BatchResult) -> None:
        """Complete a batch that needs no push, because the shard itself has trained on it."""
        self._settled.append(BatchOutcome.from_result(ready.prepared, result))

    def _begin_push(self) -> None:
        held = self._held
        if held is not None:
            # Even if the call fails, it may have reached some shards.
            self._held = None
            self._in_doubt = held
            self._push_call = self._client.begin_push(held.push)

    def _confirm_push(self) -> None:
        call = self._push_call
        self._push_call = None
        if call is not None and self._in_doubt is not None:
            self._settled.append(self._in_doubt.outcome(applied=call.result().applied))
            self._in_doubt = None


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
        super().__init__(client, generation, stages)
        self._dense = dense
        self._compensation = compensation
        self._model = model

    def _weight_request(self, ready: Ready, /) -> WeightRequest | None:
        return ready.weight_request(self._dense)

    def _train_batch(self, ready: Ready) -> None:
        with self._stages.measure("pull"):
            pulled = self._pull_weights(ready)
        if pulled is None:
            self._push_step(ready, empty_step(ready.prepared.batch), pulled=None)
            return

        with self._stages.measure("compute"):
            step = compute_step(self._model, ready.inputs(pulled))
        try:
            self._push_step(ready, step, pulled)
        except NonFiniteGradientError as error:
            # The push was rejected. Send it again without the examples that cause the invalid gradients.
            inputs = ready.inputs(pulled)
            step = step_without_outliers(self._model, inputs, non_finite_reason(error))
            self._push_step(ready, step, pulled)

    def _push_step(self, ready: Ready, step: TrainingStep, pulled: PulledWeights | None) -> None:
        if self._compensation is not None and pulled is not None:
            step = self._compensation.apply_to(step, ready.prepared, pulled)
        push = step.to_push(self._generation, ready.prepared, ready.state)
        self._push(ready, push, step.to_result(applied=True), step.to_result(applied=False))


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
