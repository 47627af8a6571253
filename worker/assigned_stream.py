"""The stream partitions that a worker currently owns, with each shard's offsets and the worker's metrics.

Shards may be at different stream offsets, and previous owners may still be pushing. These steps ensure that
every shard applies every record exactly once:

1. Make every shard reject pushes from the previous owners (fencing).
2. Read each shard's offsets.
3. Read the stream from the lowest offset, splitting batches at every shard's offset.
4. Push in order. A shard ignores the offset ranges that it has already applied.

Layers that lag behind their shard (ps.shard.layer_lag) count as one more shard in steps 2 to 4.

After any failure, the worker restarts at step 1. worker.batch_loop performs steps 3 and 4.

A push is *uncertain* if its learner closed before all shards acknowledged it. Its predictions are kept, and enter the
metrics once: either when step 2 shows that all shards applied it, or when the same spans are pushed again.
Uncertain pushes are also called unacknowledged.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import NotLeadingError, ShardUnavailableError
from trilith.ingest.sources.ordering.passes import LABELS, partition_name_in_pass
from trilith.model.assembly.assemble import select_rows
from trilith.ps.client import RoutingClient
from trilith.ps.store.records.retired import expand_retired_offsets
from trilith.ps.stream import max_positions, min_positions
from trilith.worker.accounting.ledger import Ledger
from trilith.worker.learning.step import require_offset_ranges
from trilith.worker.metrics.heads import metrics_of_each_label, new_metrics

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.ps.shard.handle import ShardHandle
    from trilith.ps.stream import Positions, Spans
    from trilith.worker.accounting.ledger import BatchObserver, ScoreObserver
    from trilith.worker.accounting.quarantine import Quarantine
    from trilith.worker.accounting.state import WorkerState
    from trilith.worker.guard.observer import StreamObserver
    from trilith.worker.learning.frozen_model import FrozenModel
    from trilith.worker.learning.learners import BatchOutcome, Learner
    from trilith.worker.learning.step import BatchResult
    from trilith.worker.reporting.heartbeat import Assignment
    from trilith.worker.settings import TrainingSettings
    from trilith.worker.stream.preparation import PreparedBatch

# How long to wait for the shard calls of a closed learner to end. This exceeds a call's timeout, usually 10 seconds.
_CLOSE_TIMEOUT_S = 15.0


class AssignedStream:
    """The stream partitions assigned to one worker, with their offsets and metrics. Not thread-safe.

    Records that were counted before the assignment are not counted again.

    event_ts_us: The latest event time that was trained on.
    batches: The number of batches whose results were recorded.
    states: Each shard's stream offsets, as claim_partitions() read them, followed by those of any lagging layers.
    layer_positions: The offsets of the layers at that time, or None if they differ between the shards.
    reached: The offsets up to which all shards have applied the stream.
    """

    def __init__(
        self,
        assignment: Assignment,
        settings: TrainingSettings,
        quarantine: Quarantine,
        *,
        delays_labels: bool = False,
        may_layers_lag: bool = False,
        before: AssignedStream | None = None,
        on_batch: BatchObserver | None = None,
        on_scored: ScoreObserver | None = None,
        frozen: FrozenModel | None = None,
        observer: StreamObserver | None = None,
    ) -> None:
        """Create the stream for a new assignment.

        may_layers_lag: Whether a worker of this job can keep the layers.
        before: The worker's previous stream. Its unacknowledged pushes are kept for partitions that are still owned.
        on_batch: Called for every trained batch.
        on_scored: Called for every batch that the metrics score.
        frozen: An older copy of the model, with which the metrics compare the live model.
        observer: Collects statistics of the data for the guard.
        """
        saved_state = assignment.state
        self.assignment = assignment
        self.event_ts_us = 0
        self.batches = 0
        self.states: Sequence[Positions] = ()
        self.layer_positions: Positions | None = None
        self.reached: Positions = {}
        self._may_layers_lag = may_layers_lag

        self.ledger = Ledger(
            new_metrics(settings.metrics),
            quarantine,
            lateness_us=settings.lateness_us,
            max_unusable=settings.max_unusable,
            known_records=settings.known_records,
            on_batch=on_batch,
            on_scored=on_scored,
            frozen=frozen,
            observer=observer,
        )
        if observer is not None:
            observer.reset()
        # A job's only worker continues the saved metrics. Any other worker counts from zero, and the coordinator sums.
        if saved_state is not None and assignment.continues:
            self.ledger.restore(saved_state)
        else:
            self.ledger.reset_to_state(saved_state)

        self._frozen = frozen
        # Whether the current pass is a second or later one that runs without held-out records to detect overfitting.
        self.is_unchecked = False
        # A partition has separate offsets in each pass. Delayed labels reread it, in the extra pass LABELS.
        self._passes = [*range(settings.passes), *([LABELS] if delays_labels else [])]
        # Whether all shards have applied every push since claim_partitions().
        self._is_settled = False
        # By partition, the position that lagging shards must reach to catch up with the others.
        self.uneven: dict[str, int] = {}
        # Pushes with an unknown outcome, and the predictions made for them.
        self._uncertain_pushes: dict[Spans, BatchOutcome] = {}
        # A closed learner whose pushes may still be running. claim_partitions() waits for it before reading offsets.
        self._abandoned_learner: Learner | None = None
        if before is not None:
            self._inherit_uncertain_pushes(before)

    def _inherit_uncertain_pushes(self, before: AssignedStream) -> None:
        """Take over the previous assignment's unacknowledged pushes for the partitions that are still owned."""
        self._abandoned_learner = before._abandoned_learner
        # If the ranges of skipped data changed, keep no old push, because its span may now hold different examples.
        if before.assignment.skips != self.assignment.skips:
            return

        owned = set(self._partition_names())
        self._uncertain_pushes = {
            spans: outcome
            for spans, outcome in before._uncertain_pushes.items()
            if all(span.partition in owned for span in spans)
        }

    @property
    def state(self) -> WorkerState:
        """A copy of the stream offsets and metrics accumulated since the worker got these partitions."""
        return self.ledger.state()

    @property
    def offsets_in_metrics(self) -> Positions:
        """The stream offset in each partition up to which records are already included in the metrics.

        Records that all shards had applied before claim_partitions() are treated as included.
        """
        counted = dict(self.ledger.positions)
        applied_by_all = min_positions(self.states)
        for name in self._partition_names():
            if name in applied_by_all:
                counted[name] = max(applied_by_all[name], counted.get(name, 0))
        return counted

    @property
    def offsets_with_retired(self) -> Sequence[Positions]:
        """Each shard's stream offsets, plus those of finished files, which are stored separately (ps.store.records.retired).

        Without the added offsets, a source would treat the finished files as never read.
        """
        retired = self.assignment.retired
        return (
            [expand_retired_offsets(state, retired) for state in self.states]
            if retired
            else self.states
        )

    @property
    def are_shards_aligned(self) -> bool:
        """Whether all shards have applied the stream up to the same offsets, with no push in flight."""
        return self._is_settled and not self.uneven

    def claim_partitions(self, shards: Sequence[ShardHandle], suspects: list[int]) -> RoutingClient:
        """Register this worker with the shards as the partitions' owner, and read their stream offsets.

        Appends the numbers of unresponsive shards to `suspects`. Shard errors propagate.
        """
        self._is_settled = False
        if self._abandoned_learner is not None:
            self._abandoned_learner.wait_closed(_CLOSE_TIMEOUT_S)
            self._abandoned_learner = None

        _fence_previous_owners(  # step 1 of the module docstring
            shards, self._partition_names(), self.assignment.generation, suspects
        )
        client = RoutingClient(shards)
        self._read_offsets(client)  # step 2

        newest = self._max_shard_positions()
        self.reached = min_positions(self.states)
        self.ledger.files.resumed = max_positions(self.states)
        self.ledger.files.event_ts_us = self.ledger.event_ts_us
        self.uneven = {
            name: offset for name, offset in newest.items() if offset > self.reached[name]
        }
        self._resolve_unacknowledged(self.reached)
        self._is_settled = True
        if self._frozen is not None:
            self._frozen.reset(shards)
        return client

    def _read_offsets(self, client: RoutingClient) -> None:
        shard_states = client.positions_by_shard()
        lags = client.layer_lag_by_shard() if self._may_layers_lag else [{}] * len(shard_states)

        layer_states = [state | lag for state, lag in zip(shard_states, lags, strict=True)]
        lagging_states = [state for state in layer_states if state not in shard_states]
        self.states = (*shard_states, *lagging_states)

        are_layers_aligned = all(state == layer_states[0] for state in layer_states)
        self.layer_positions = layer_states[0] if are_layers_aligned else None

    def partition_names_by_pass(self, partition: str) -> list[str]:
        """Return a partition's name in each pass over the data."""
        return [partition_name_in_pass(partition, number) for number in self._passes]

    def record_outcomes(self, outcomes: Iterable[BatchOutcome]) -> None:
        """Add the results of trained batches to the metrics and stream offsets, in stream order."""
        # An outcome is a batch and the result of training on it, which has its predictions.
        for prepared, learned in outcomes:
            spans = require_offset_ranges(prepared.batch)
            if self._uncertain_pushes:
                first = self._uncertain_pushes.pop(spans, None)
                # If the batch was pushed before, use that attempt's predictions, which preceded any training on it.
                # Use that attempt's examples too, because a user's deletion may have removed some of them since.
                prepared, learned = first or (prepared, learned)

            prepared_part, learned_part = _drop_already_counted(
                prepared, learned, self.ledger.positions
            )
            trained = self.ledger.record_outcome(prepared_part, learned_part)
            if self.is_unchecked:
                for metrics in metrics_of_each_label(self.ledger.metrics):
                    metrics.unchecked += trained

            self.event_ts_us = max(self.event_ts_us, int(prepared.batch.event_ts_us.max(initial=0)))
            self.batches += 1
            for span in spans:
                self.reached[span.partition] = max(span.end, self.reached.get(span.partition, 0))
                if span.partition in self.uneven and span.end >= self.uneven[span.partition]:
                    del self.uneven[span.partition]

    def skip_counted_records(self, counted: Positions) -> None:
        """Mark the records before the offsets `counted` as already counted by one of the workers that take turns.

        This worker's unacknowledged pushes before these offsets were applied after all, so it adds them to its own
        metrics. It discards its later unacknowledged pushes.
        """
        reached = dict(self.reached)
        uneven = dict(self.uneven)
        self._resolve_unacknowledged(counted)
        # Recording those pushes has advanced these offsets. Restore them, because some shards may still lag.
        self.reached = reached
        self.uneven = uneven

        self.forget_uncertain_pushes()
        self.ledger.mark_counted(counted)

    def forget_uncertain_pushes(self) -> None:
        """Discard the unacknowledged pushes, so that this worker never counts their records in its metrics."""
        self._uncertain_pushes.clear()

    def close_learner(self, learner: Learner) -> None:
        """Close a learner, record its completed batches, and remember the pushes that were not acknowledged."""
        acknowledged, uncertain = learner.close()
        self.record_outcomes(acknowledged)
        for outcome in uncertain:
            # If the batch was already uncertain, keep the predictions of its first attempt.
            spans = require_offset_ranges(outcome.prepared.batch)
            self._uncertain_pushes.setdefault(spans, outcome)
        if uncertain:
            self._is_settled = False
            self._abandoned_learner = learner

    def _partition_names(self) -> list[str]:
        return [
            name
            for partition in self.assignment.partitions
            for name in self.partition_names_by_pass(partition)
        ]

    def _max_shard_positions(self) -> Positions:
        """Return the highest stream offset that any shard has reached in each owned partition."""
        if not self.states:
            return {}
        owned = set(self._partition_names())
        return {
            name: max(state[name] for state in self.states)
            for name in self.states[0]
            if name in owned
        }

    def _resolve_unacknowledged(self, reached: Positions) -> None:
        """Record the unacknowledged pushes that, according to these offsets, were applied after all."""
        for spans, outcome in list(self._uncertain_pushes.items()):
            if all(span.end <= reached.get(span.partition, 0) for span in spans):
                self.record_outcomes([outcome])


def _drop_already_counted(
    prepared: PreparedBatch, learned: BatchResult, counted: Positions
) -> tuple[PreparedBatch, BatchResult]:
    """Remove the examples before the offsets `counted` from a batch's outcome.

    A live stream that is read again after a shard's restore gets different batch boundaries. A batch may therefore
    contain both records that the metrics already include and new ones.
    """
    spans = prepared.batch.spans
    probabilities = learned.probabilities
    if probabilities is None or all(span.begin >= counted.get(span.partition, 0) for span in spans):
        return prepared, learned

    rows = prepared.records.rows_from_offsets(counted)
    return (
        replace(
            prepared,
            records=prepared.records.select_rows(rows),
            batch=select_rows(prepared.batch, rows),
            replayed=0,
        ),
        learned.select(rows),
    )


def _fence_previous_owners(
    shards: Sequence[ShardHandle], names: Sequence[str], generation: int, suspects: list[int]
) -> None:
    """Make every reachable shard reject the partitions' previous owners. Then raise if any was unreachable."""
    failure: ShardUnavailableError | NotLeadingError | None = None
    for number, shard in enumerate(shards):
        try:
            shard.fence(dict.fromkeys(names, generation))
        except (ShardUnavailableError, NotLeadingError) as error:
            suspects.append(number)
            failure = error
    if failure is not None:
        raise failure
