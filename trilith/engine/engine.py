"""The engine, which keeps a model in this process and trains it with the same batch loop that workers use.

An engine has no coordinator and seals no epochs. It acts as the only worker, with one assignment of generation 0, and
predicts directly from its shards. Each pass over a partition has its own partition name and offsets in the shards.
"""

from __future__ import annotations

import shutil
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, Self

import xxhash

from trilith.base.metrics import sum_records
from trilith.engine.original_ids import OriginalIds
from trilith.engine.past_tables import PastTables
from trilith.engine.saved_ids import deleted_identities
from trilith.ingest.sources.ordering.passes import pass_number, positions_in_all_passes
from trilith.job.model_recipe import explained_decisions
from trilith.job.model_spec import ModelSpec
from trilith.job.opening.removals import model_columns, partitions_with_skips
from trilith.job.opening.stream import open_stream
from trilith.job.plan import Plan
from trilith.model.recent_examples import RecentExamples
from trilith.ps.client import RoutingClient
from trilith.ps.deletions import NO_DELETIONS, Deletions, sorted_union
from trilith.ps.shard.shard import Shard
from trilith.ps.status import GAP_ADVICE, TableCounter, TableStats
from trilith.ps.store.description import describe_model
from trilith.ps.store.reading.deleted_rows import stored_deleted_fids
from trilith.ps.store.removals.notice import Notice, Removals
from trilith.ps.store.removals.skips import NO_SKIPS
from trilith.ps.stream import min_positions, parse_stage_partition
from trilith.ps.withdrawals import ServedWithdrawals
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.assigned_stream import AssignedStream
from trilith.worker.batch_loop import BatchLoop
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.reporting.heartbeat import Assignment

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from typing import Any

    from trilith.base.arrays import U64
    from trilith.base.clock import Clock
    from trilith.ingest.stream.source import Source
    from trilith.ps.block.block import Block
    from trilith.serving.predict.predictor import Predictor
    from trilith.worker.accounting.ledger import Ledger
    from trilith.worker.accounting.state import WorkerState
    from trilith.worker.batch_loop import Passes
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.stream.preparation import PreparedBatch

# Validating a source before training keeps up to this many records in memory. A longer source is read again to train.
_KEPT_RECORDS = 1 << 18


@dataclass(slots=True)
class _TrainingInput:
    """The arguments of the running call of Engine.train(), which the batch loop needs when it opens the stream."""

    plan: Plan
    between_batches: Callable[[], None]
    checks_first: bool


class Engine:
    """The shards, metrics and predictor of one model. Not thread-safe.

    shards: Restored shards, or None for a new model.
    state: The metrics that were saved with them.
    """

    def __init__(
        self,
        spec: ModelSpec,
        clock: Clock,
        shards: Sequence[Shard] | None = None,
        state: WorkerState | None = None,
    ) -> None:
        spec = ModelSpec.of(spec)  # if `spec` is a Plan, drop its source to free the data
        if state is not None:
            # Restore the feature by which the popularity baseline identifies items. It was inferred from the first
            # training records, which are no longer available.
            shown = state.metrics.get("spec", {}).get("shown")
            metrics = replace(spec.train.metrics, shown=shown)
            spec = replace(spec, train=replace(spec.train, metrics=metrics))

        self.spec = spec
        self.clock = clock
        self.shards = shards or [Shard(shard) for shard in spec.shards]
        self.client = RoutingClient(self.shards)
        self.ids = OriginalIds(spec.examples.features, self.client)
        # The offsets of the in-memory tables of records that were trained on. These are not embedding tables.
        self.tables = PastTables(self.shards)

        # By store, the records trained on as of the last load or save. A save uses this to detect training by others.
        self.stored: dict[str, int] = {}
        self.withdrawals = ServedWithdrawals()
        # The withdrawn items at the last load or save. The next save writes only the changes since then.
        self.stored_withdrawals = self.withdrawals.current
        # The deleted IDs of the store that the model came from. Training skips their records.
        self.deletions = NO_DELETIONS
        # The ranges of records that a rollback has skipped there. This model has trained on none of them.
        self.skips = NO_SKIPS
        # Compares a new model's import with some data, and returns whether that had enough records.
        self.match_import: Callable[[Plan], bool] | None = None

        features = spec.examples.features
        settings = spec.train
        parts = spec.parts()
        self._loop = BatchLoop(spec.make_model(), parts, self._open, settings, StageTimer(clock))
        self.learners = self._loop.learners

        frozen = None
        frozen_s = settings.metrics.frozen_s
        if frozen_s is not None:
            from trilith.worker.learning.frozen_model import FrozenModel

            share = settings.metrics.frozen_share
            frozen = FrozenModel(frozen_s, spec.make_model(), features.layout, share)
        self._stream = AssignedStream(
            Assignment(generation=0, partitions=(), skips={}, state=state, continues=True),
            settings,
            Quarantine(settings.quarantine),
            on_batch=lambda records, *_: self.ids.add(records.columns, records.size_bytes),
            frozen=frozen,
        )

        # This is set only during train().
        self._reading: _TrainingInput | None = None
        # The recent examples come in two parts: those of the store that the model came from, and later batches.
        self._adopted_examples = RecentExamples()
        self._recent_batches = parts.make_recent_batches()
        self.ledger.recent_batches = self._recent_batches

    @classmethod
    def from_restored_shards(
        cls, spec: ModelSpec, clock: Clock, shards: Sequence[Shard], state: WorkerState | None
    ) -> Self:
        """Return an engine for shards that were restored from a checkpoint.

        A job's checkpoint records which worker owns each partition, and may mark partition names as historical or live
        data ("history@...", "live@..."). An engine uses neither, so clear the owners and replace the "@".
        """
        positions = {
            name if parse_stage_partition(name) is None else name.replace("@", "-", 1): offset
            for name, offset in min_positions(shard.positions() for shard in shards).items()
        }
        for shard in shards:
            shard.finish_restore(replace(shard.current_header(), positions=positions, owners={}))
        return cls(spec, clock, shards, state)

    @cached_property
    def predictor(self) -> Predictor:
        """A predictor that reads the shards directly, so that it is never stale."""
        from trilith.engine.shard_weights import ShardWeightSource
        from trilith.serving.replica.served_blocks import build_replica

        weights = ShardWeightSource(self.shards, self.client)
        replica = build_replica(self.spec.shards, self.clock)
        replica.forget(self.spec.examples.features, self.deletions)
        predictor = self.spec.predictor(replica, self.clock, weights)
        predictor.withdrawals = self.withdrawals
        return predictor

    @property
    def ledger(self) -> Ledger:
        return self._stream.ledger

    @property
    def event_ts_us(self) -> int:
        """The latest event time trained on."""
        return self.shards[0].trained.event_ts_us

    @property
    def expiry_gap(self) -> str:
        """A warning about the latest gap in the stream that expired most embeddings of a feature, or ""."""
        gaps = [shard.gaps.latest for shard in self.shards if shard.gaps.latest is not None]
        if not gaps:
            return ""
        return f"{max(gaps, key=lambda gap: gap.refilled_us).text}; {GAP_ADVICE}"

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
        positions = self.client.positions()
        stream = self._stream
        source.resume(positions_in_all_passes(positions, passes), self.event_ts_us)
        known = [name for name in positions if pass_number(name) == 0]
        source.match_partitions([*known, *partitions_with_skips(source, self.skips, known)])

        stream.assignment = Assignment(
            generation=0, partitions=tuple(source.partitions()), skips=self.skips.ranges
        )
        settings = replace(self.spec.train, passes=passes)
        # A Plan has the fields of a ModelSpec, and a source.
        plan = Plan(**vars(replace(self.spec, train=settings)), source=source)
        self._reading = _TrainingInput(plan, between_batches, checks_first)
        self._loop.deletions = self.deletions
        self.ledger.reset_unusable_counts()

        def after_batch() -> None:
            for shard in self.shards:
                shard.clear_removed_fids()
            between_batches()

        try:
            self._loop.train(stream, stream.claim_partitions(self.shards, []), after_batch)
            if settings.waiting is not None:
                for name in source.partitions():  # no example waits for a delayed label any more
                    shutil.rmtree(settings.waiting.partition_folder(name), ignore_errors=True)
        finally:
            self._reading = None
            self.ledger.validating = True
            self.ledger.files.detach(self.client.positions())
            # The offsets of in-memory tables leave the shards between calls, so the ledger drops them too.
            self.ledger.drop_partitions(self.tables.detach_offsets())
            self.clear_removal_log()

    def recent_examples(self) -> RecentExamples:
        """Return the latest examples that the model trained on, here or before it was loaded."""
        earlier = self._adopted_examples.without_deleted(self.deletions.ids)
        return earlier.extended([self._recent_batches.sample()])

    def adopt_recent_examples(self, sample: RecentExamples) -> None:
        """Continue the sample of the store that the model came from."""
        self._adopted_examples = sample.named_as(describe_model(self.spec.shards))

    def adopt_deletions(self, deletions: Deletions) -> None:
        """Remove the rows that belong to a deleted ID alone, and skip the records of these IDs in later training.

        The shards remember the keys, and clear_removal_log() removes them again after each call of train(). Other
        rows, such as those of a user and an item, stay until purge_deleted_ids().
        """
        if not deletions.ids:
            return
        from trilith.model import deleted_ids

        self.deletions = deletions
        features = self.spec.examples.features
        described = self.spec.shards[0].features  # this includes removed features
        keys = sorted_union(
            deleted_ids.own_row_keys(features, deletions.ids),
            stored_deleted_fids(described, deletions.ids),
        )
        rule = deleted_ids.find_purge_rule([table.name for table in self.spec.shards[0].tables])
        for shard in self.shards:
            shard.forget(keys, rule.history_tables)

        self.ids.forget(deleted_identities(described, deletions.ids))
        self.ledger.metrics.forget(deletions.ids)
        if "predictor" in vars(self):
            self.predictor.replica.forget(features, deletions)

    def add_deletions(self, ids: Mapping[str, U64]) -> None:
        """Adopt further deleted IDs, given by column."""
        self.adopt_deletions(self.deletions.with_ids(ids))

    def inherit_removals(self, notice: Notice) -> None:
        """Adopt the removals of a model that this new one replaces or starts from."""
        removals = notice.removals_for(model_columns(self.spec))
        self.add_deletions(removals.deletions.ids)
        self.withdrawals.update(self.withdrawals.current.merged(removals.withdrawals))
        self.skips = self.skips.merged(removals.skips)

    def removal_notice(self) -> Notice:
        removals = Removals(self.deletions, self.withdrawals.current, self.skips)
        return Notice(model_columns(self.spec), removals)

    def purge_deleted_ids(self) -> None:
        """Remove the deleted users' histories, pairs and crosses. This is needed only before the model is saved."""
        pending = self.deletions.pending
        if not pending:
            return
        from trilith.model.combined_keys import combined_steps
        from trilith.model.deleted_ids import deleted_fids, find_purge_rule

        counters: dict[str, TableCounter] = {}
        for name in (table.name for table in self.spec.shards[0].tables):
            parts = (shard.table(name).counter() for shard in self.shards)
            counters[name] = sum_records(TableCounter, parts)

        # Each step gives the names of some tables, and the keys to remove from them, in chunks.
        features = self.spec.examples.features
        combinations = combined_steps(
            features,
            pending,
            lambda tables, slot: [shard.list_fids(tables, slot) for shard in self.shards],
        )
        rule = find_purge_rule(counters)
        histories = rule.steps(
            deleted_fids(features, pending),
            [shard.list_fids(rule.item_tables) for shard in self.shards],
            counters,
            lambda table, fids: [shard.table(table).pull(fids) for shard in self.shards],
        )
        for table_names, chunks in chain(combinations, histories):
            for keys in chunks:
                for shard in self.shards:
                    shard.remove(table_names, keys)
        # An engine has no model versions, so any epoch marks the IDs as purged.
        self.deletions = self.deletions.with_ids(pending, purged_at=1)

    def export(self, shard: Shard, now_us: int) -> Block:
        """Return the whole state of one shard. Its example count is 0, because that count is saved with the metrics."""
        positions = self.tables.checkpoint_positions(shard)
        return replace(shard.export(now_us), positions=positions, examples=0)

    def clear_removal_log(self) -> None:
        """Remove deleted IDs again, and clear the lists of removed rows. Sealing an epoch does both, but an engine seals none."""
        for shard in self.shards:
            shard.remove_forgotten()
            for table in shard.spec.tables:
                shard.table(table.name).clear_changes()

    def digest(self) -> str:
        """Return the hash that `trilith train --digest` prints for the same model."""
        return xxhash.xxh3_128(
            "".join(shard.digest() for shard in self.shards).encode()
        ).hexdigest()

    def progress(self) -> RunProgress:
        """Return the model's counts and metrics, as at the end of a job's run."""
        from trilith.job.training_setup import diagnose, training_setup
        from trilith.worker.metrics.progress import RunProgress
        from trilith.worker.metrics.worker_skew import WorkerSkew

        ledger = self.ledger
        spec = self.spec
        total = ledger.metrics.totals()
        names = [table.name for table in self.shards[0].spec.tables if not table.is_state_table]
        stats = (shard.table(name).stats() for shard in self.shards for name in names)
        tables = sum_records(TableStats, stats)
        all_rows = sum(
            table.rows for shard in self.shards for table in shard.stats().tables.values()
        )
        return RunProgress(
            examples=ledger.examples,
            recipe=explained_decisions(spec.recipe, spec.mode),
            event_ts_us=self.event_ts_us,
            auc=total.auc,
            log_loss=total.log_loss,
            normalized_entropy=total.normalized_entropy,
            calibration=total.calibration,
            rows=tables.rows,
            rows_admitted=tables.rows_admitted,
            rows_expired=tables.rows_expired,
            state_rows=all_rows - tables.rows,
            expiry_gap=self.expiry_gap,
            **ledger.counters.counts(),
            passes=ledger.passes.pass_count_summary() if ledger.passes else None,
            quarantined=ledger.quarantine.reasons,
            state="finished",
            underperformance=diagnose(
                spec, ledger.metrics, WorkerSkew(), training_setup(spec, in_one_process=True)
            ),
        )

    def _open(self, *arguments: Any) -> Passes:
        """Yield each pass's number and batches to the batch loop, after validating pass 0 if requested.

        arguments: The batch loop's StreamRequest, which is passed on to open_stream().
        """
        reading = self._reading
        assert reading is not None  # noqa: S101  # only train() runs the loop
        for number, batches in open_stream(reading.plan, *arguments):
            if reading.checks_first and number == 0:
                reading.checks_first = False  # check only once: early stopping calls _open() again
                kept = self._validate_batches(batches, reading.between_batches)
                # Validation has consumed the batches. If they were too many to keep, read pass 0 again.
                reopened_passes = open_stream(reading.plan, *arguments)  # this is lazy
                batches = next(reopened_passes)[1] if kept is None else iter(kept)
            yield number, batches

    def _validate_batches(
        self, batches: Iterable[PreparedBatch], between_batches: Callable[[], None]
    ) -> list[PreparedBatch] | None:
        """Check all batches for unusable data. Return them, or None if they hold more than _KEPT_RECORDS records."""
        kept = []
        records = 0
        for batch in self.ledger.validate_batches(batches):
            between_batches()
            kept.append(batch)
            # One record may give several examples, or none, so count whichever are more.
            source_records = batch.records.end - batch.records.begin
            records += max(batch.batch.size, source_records)
            if records > _KEPT_RECORDS:
                kept.clear()  # free the memory, but validate the remaining batches too
        return kept if records <= _KEPT_RECORDS else None
