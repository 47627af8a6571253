"""A model's shards and metrics in this process, trained by the batch loop of an ordinary worker."""

from __future__ import annotations

import shutil
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
import xxhash

from trilith.api.inline.original_ids import OriginalIds
from trilith.api.inline.past_tables import PastTables
from trilith.base.metrics import summed
from trilith.cluster.fleet.job_processes import worker_settings
from trilith.ingest.sources.parts import resume
from trilith.ingest.sources.passes import pass_of, positions_in_all_passes
from trilith.ingest.stream.events import recognise
from trilith.job.model_recipe import recipe_facts
from trilith.job.opening.source import NoSource
from trilith.job.opening.stream import open_stream
from trilith.job.training_setup import training_setup
from trilith.ps.client import RoutingClient
from trilith.ps.shard.shard import Shard
from trilith.ps.status import TableStats
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.evidence import evidence_of
from trilith.serving.replica.freshness import ModelVersion, ShardVersion
from trilith.serving.replica.served_blocks import replica_of
from trilith.serving.replica.weights import ModelWeights
from trilith.worker.assigned_stream import AssignedStream
from trilith.worker.batch_loop import BatchLoop
from trilith.worker.frozen_model import FrozenModel
from trilith.worker.heartbeat import Assignment
from trilith.worker.metrics.diagnosis import underperformance
from trilith.worker.metrics.progress import RunProgress
from trilith.worker.metrics.worker_skew import WorkerSkew
from trilith.worker.quarantine import Quarantine
from trilith.worker.stages import Stages

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from typing import Any

    from trilith.base.arrays import U64
    from trilith.base.clock import Clock
    from trilith.ingest.stream.events import Source
    from trilith.job.plan import Plan
    from trilith.ps.block.block import Block
    from trilith.worker.batch_loop import Passes
    from trilith.worker.ledger import Ledger
    from trilith.worker.state import WorkerState
    from trilith.worker.stream.preparation import Prepared

# While a source is checked, up to this many records stay in memory. A longer source is read twice.
_KEPT_RECORDS = 1 << 18


@dataclass(frozen=True, slots=True)
class _Reading:
    """A source to train on. See InlineEngine.train()."""

    source: Source
    passes: int
    between_batches: Callable[[], None] = lambda: None
    checks_first: bool = False


class InlineEngine:
    """The shards, metrics and predictor of one model. Not thread-safe.

    shards: Restored shards, or None for a new model. state: The metrics that were saved with them.
    """

    def __init__(
        self,
        plan: Plan,
        clock: Clock,
        shards: Sequence[Shard] | None = None,
        state: WorkerState | None = None,
    ) -> None:
        if state is not None:
            # The item feature of the popularity baseline was inferred from the first records.
            shown = state.metrics.get("spec", {}).get("shown")
            metrics = replace(plan.train.metrics, shown=shown)
            plan = replace(plan, train=replace(plan.train, metrics=metrics))
        self.plan, self.clock = plan, clock
        self.shards = shards or [Shard(spec) for spec in plan.shards]
        self.client = RoutingClient(self.shards)
        self.ids = OriginalIds(plan.examples.features, self.client)
        self.tables = PastTables(self.shards)
        # For each store, the record count of the checkpoint that this engine last loaded or saved.
        self.stored: dict[str, int] = {}
        features, settings = plan.examples.features, worker_settings(plan, 0, 1, staleness=0)
        self._waiting = settings.waiting if plan.store is None else None
        self._loop = BatchLoop(
            plan.make_model(), features.layout, self._open, settings, Stages(clock)
        )
        self.learners = self._loop.learners
        frozen_s, share = settings.metrics.frozen_s, settings.metrics.frozen_share
        self._stream = AssignedStream(
            Assignment(0, (), {}, state, continues=True),
            settings.metrics,
            Quarantine(settings.quarantine),
            passes=settings.passes,
            lateness_us=settings.lateness_us,
            max_unusable=settings.max_unusable,
            on_batch=lambda records, *_: self.ids.add(records.columns),
            frozen=None
            if frozen_s is None
            else FrozenModel(frozen_s, plan.make_model(), features.layout, share),
        )
        self.predictor = Predictor(
            features,
            plan.make_model,
            replica_of(plan.shards, clock),
            clock,
            name=plan.name,
            weights=_ShardWeights(self.shards, self.client),
        )
        self._reading = _Reading(NoSource(), 1)
        # Do not keep the first data set alive.
        self.plan = replace(plan, source=NoSource(), fit_model=None, make_shards=None)

    @property
    def ledger(self) -> Ledger:
        return self._stream.ledger

    @property
    def event_ts_us(self) -> int:
        """The latest event time trained on."""
        return self.shards[0].trained.event_ts_us

    def train(
        self,
        source: Source,
        between_batches: Callable[[], None],
        *,
        passes: int,
        checks_first: bool = False,
    ) -> None:
        """Train on the records of a finite source that the model has not trained on yet.

        passes: The total number of passes, including those of earlier calls.
        checks_first: Read all records before training, so that unusable data leaves the model unchanged.
        Raises SourceError, UnusableDataError and the errors of features and shards.
        """
        at, stream = self.client.positions(), self._stream
        resume(source, positions_in_all_passes(at, passes), self.event_ts_us)
        recognise(source, [name for name in at if not pass_of(name)])
        stream.assignment = Assignment(0, tuple(source.partitions()), {})
        self._reading = _Reading(source, passes, between_batches, checks_first)
        self.ledger.forget_unusable()

        def after_batch() -> None:
            for shard in self.shards:
                shard.forget_removals()
            between_batches()

        try:
            self._loop.learn(stream, stream.take_up(self.shards, []), after_batch)
            if self._waiting is not None:
                for name in source.partitions():  # all their labels have arrived
                    shutil.rmtree(self._waiting.of(name), ignore_errors=True)
        finally:
            self._reading = _Reading(NoSource(), 1)
            self.ledger.validating = True
            self.ledger.forget_partitions(self.tables.close())
            self.forget_changes()

    def export(self, shard: Shard, now_us: int) -> Block:
        """Return the whole state of one of the shards."""
        return replace(shard.export(now_us), positions=self.tables.positions_of(shard))

    def forget_changes(self) -> None:
        """Clear the log of removed rows, which would grow because no model updates are published."""
        for shard in self.shards:
            for table in shard.spec.tables:
                shard.table(table.name).forget_changes()

    def digest(self) -> str:
        """Return the hash that `trilith train --digest` prints for the same model."""
        return xxhash.xxh3_128("".join(one.digest() for one in self.shards).encode()).hexdigest()

    def progress(self) -> RunProgress:
        """Return the model's counts and metrics, as at the end of a job's run."""
        ledger, plan = self.ledger, self.plan
        total = ledger.metrics.totals()
        names = [table.name for table in self.shards[0].spec.tables if not table.is_state]
        stats = (shard.table(name).stats() for shard in self.shards for name in names)
        tables = summed(TableStats, stats)
        return RunProgress(
            examples=ledger.examples,
            recipe=recipe_facts(plan.recipe, plan.mode),
            event_ts_us=self.event_ts_us,
            auc=total.auc,
            log_loss=total.log_loss,
            normalized_entropy=total.normalized_entropy,
            calibration=total.calibration,
            rows=tables.rows,
            rows_admitted=tables.rows_admitted,
            rows_expired=tables.rows_expired,
            **ledger.counters.counts(),
            passes=ledger.passes.facts() if ledger.passes else None,
            quarantined=ledger.quarantine.reasons,
            state="finished",
            underperformance=underperformance(
                ledger.metrics, WorkerSkew(), training_setup(plan, in_one_process=True)
            ),
        )

    def _open(self, *arguments: Any) -> Passes:
        reading = self._reading
        train = replace(self.plan.train, passes=reading.passes)
        plan = replace(self.plan, source=reading.source, train=train)
        for number, batches in open_stream(plan, self.clock, *arguments):
            if reading.checks_first and not number:
                self._reading = replace(
                    reading, checks_first=False
                )  # early stopping opens it again
                kept = self._checked(batches)
                again = open_stream(plan, self.clock, *arguments)
                batches = next(again)[1] if kept is None else iter(kept)
            yield number, batches

    def _checked(self, batches: Iterable[Prepared]) -> list[Prepared] | None:
        """Return all batches, or None if they are too large to keep. Raises an error if the data is unusable."""
        kept, records = [], 0
        for one in self.ledger.checked(batches):
            self._reading.between_batches()
            kept.append(one)
            records += max(one.batch.size, one.records.end - one.records.begin)
            if records > _KEPT_RECORDS:
                kept.clear()
        return kept if records <= _KEPT_RECORDS else None


class _ShardWeights:
    """A predictor's source of weights that reads the shards directly, so that it is never stale."""

    def __init__(self, shards: Sequence[Shard], client: RoutingClient) -> None:
        self._first, self._client = shards[0], client
        self._shards = shards
        self._uncertain = {evidence_of(one.name): one.name for one in shards[0].spec.tables}

    def read(self, fids: Mapping[str, U64]) -> ModelWeights:
        stored = {name: one for name, one in fids.items() if name not in self._uncertain}
        pulled = self._client.begin_pull(stored, dense=True).result()
        rows = dict(pulled.rows)
        for name in fids.keys() - stored.keys():
            each = [one.table(self._uncertain[name]).evidence(fids[name]) for one in self._shards]
            rows[name] = np.sum(each, axis=0)[:, None]  # only one shard has each row
        shard = ShardVersion(0, 0, 0, self._first.trained.event_ts_us, 0)
        return ModelWeights(rows, pulled.dense, {}, ModelVersion("", (shard,)))

    def when_ready(self, callback: Callable[[], None]) -> None:
        callback()
