"""Choose the checkpoint from which a job resumes, and decide whether running shards must reload it."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    ForeignFileError,
    IncompatibleModelError,
    TrilithError,
)
from trilith.base.module_calls import keeping_module_process, runs_module
from trilith.base.units import RoutineMessage, WarningLevel, WarningMessage
from trilith.cluster.coordinator.checkpointing.starting_removals import (
    check_start_reaches_live_model,
    resume_without_skipped_records,
    stored_removals,
)
from trilith.job.changes.review import Review, Use, review_change
from trilith.job.model_spec import ModelSpec, TrainedModel
from trilith.job.plan import JobConfig, Plan
from trilith.ps.features import describe_changes
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.changes.reset_filter import build_reset_filter
from trilith.ps.store.lifecycle.change_snapshots import KEPT_DAYS, keep_model_before_change
from trilith.ps.store.names import GUARD
from trilith.ps.store.opening import open_location
from trilith.ps.store.ownership import check_store_owner
from trilith.ps.store.records.partition_names import read_partition_names
from trilith.ps.store.records.verdict import delete_normal_verdict
from trilith.ps.store.resume import Restorer, ResumeSpec

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.engine.checkpoint_store import CheckpointStore
    from trilith.engine.warm_start import WarmStart
    from trilith.job.plan import JobConfig
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.changes.centering import Centering
    from trilith.ps.store.manifest import Manifest, ShardChain


_MATCHED_BY_ORDER = (
    "this store has no feature names yet, so features are matched by their order in the job file, "
    "which must be unchanged; the names are stored from now on"
)


@dataclass(frozen=True, slots=True)
class Recovery:
    """The checkpoint from which a job resumes. `manifest` is None for a new model.

    chains: Each shard's checkpoint files.
    newest: The highest model version ever used.
    is_new: The checkpoint is not the store's newest, so it is committed at once and shards must be restored.
    source_epoch: The epoch of the stored checkpoint before any conversion, or 0 if there is none.
    messages: The notes and warnings about a change of the model.
    """

    specs: tuple[ShardSpec, ...]
    chains: Sequence[ShardChain] = ()
    manifest: Manifest | None = None
    newest: int = 0
    is_new: bool = False
    source_epoch: int = 0
    messages: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class FittedPlan[AnyConfig: JobConfig]:
    """A job configuration adapted to a checkpoint, with messages about changed features and any warm start."""

    plan: AnyConfig
    changes: tuple[str, ...] = ()
    start: WarmStart | None = None
    rows: Mapping[str, int] | None = None  # of each table in the checkpoint
    partitions: tuple[str, ...] = ()  # those that have offsets in the checkpoint


def adapt_plan_to_checkpoint[AnyConfig: JobConfig](
    plan: AnyConfig, catalog: CheckpointCatalog, wanted: ResumeSpec
) -> FittedPlan[AnyConfig]:
    """Adapt a job configuration to the checkpoint that the job resumes or warm-starts from.

    Raises SpecError for the store of another job, NoCheckpointError, StoreUnavailableError, ForeignFileError or
    JobFileError.
    """
    inventory = catalog.take_inventory()
    stored = inventory.newest_intact(()) or inventory.newest_manifest
    if stored is None:
        if plan.init_from is None:
            return FittedPlan(plan)
        from trilith.engine.warm_start import plan_warm_start

        fitted, start = plan_warm_start(
            plan, plan.init_from, wanted.reset, accepts_change=wanted.accepts_change
        )
        return FittedPlan(fitted, start.reported, start)

    if not wanted.accepts_change:
        check_store_owner(catalog.location, plan.name)
    if wanted.epoch is not None:
        stored = catalog.read_epoch(wanted.epoch)
    fitted = plan.with_stored_model(TrainedModel(stored.description, wanted.reset))

    notes = list[str]()
    stored_shards = len(stored.shards)
    # Rows at different stream offsets cannot share a shard, so such a checkpoint keeps its number of shards.
    cannot_reshard = not stored.aligned and stored_shards != len(fitted.shards)
    if cannot_reshard and not fitted.needs_local_shard:
        notes.append(
            f"checkpoint {stored.at.epoch} has {stored_shards} shards at different stream offsets, so the job "
            f"starts with {stored_shards} shards; then run ps-admin reshard --shards {len(fitted.shards)}"
        )
        fitted = replace(fitted, shards=fitted.shard_specs(stored_shards))

    # These are the features of the checkpoint, of the adapted plan, and of the job file as it is written.
    stored_features = stored.description.features
    features = fitted.shards[0].features
    listed_features = plan.shards[0].features
    if features is None or listed_features is None:
        return FittedPlan(fitted, tuple(notes))
    if stored_features is None:
        return FittedPlan(fitted, (*notes, _MATCHED_BY_ORDER), rows=stored.rows)
    listed_names = [feature.name for feature in listed_features]
    changes = (*notes, *describe_changes(stored_features, features, listed_names, wanted.reset))
    return FittedPlan(fitted, changes, rows=stored.rows)


def check_plan[AnyConfig: JobConfig](
    plan: AnyConfig, wanted: ResumeSpec, notify: Callable[[str], None] = lambda _: None
) -> FittedPlan[AnyConfig]:
    """Check that a job is compatible with its checkpoint store, without locking the store.

    Weights are read only if the model has changed. `notify` then receives progress messages.
    Raises IncompatibleModelError, SpecError, SourceError, and the errors of adapt_plan_to_checkpoint().
    """
    fitted = FittedPlan(plan)
    if plan.store is not None:
        location = open_location(plan.store.url)
        catalog = CheckpointCatalog(location)
        messages: list[str] = []
        check_start_reaches_live_model(location, wanted)
        removals = stored_removals(plan, catalog, wanted)
        wanted = resume_without_skipped_records(catalog, removals, wanted, messages.append)
        fitted = adapt_plan_to_checkpoint(plan, catalog, wanted)
        messages += fitted.changes
        memory_bytes = plan.store.compact_after.memory_bytes
        restorer = Restorer(location, catalog, messages.append, memory_bytes)

        if manifest := restorer.check(fitted.plan.shards, wanted):
            _check_rows_fit(location.url, manifest, fitted.plan.shards, wanted.reset)
            use = Use.of_training(wanted)
            review = review_change(
                fitted.plan,
                location,
                manifest,
                use,
                reset=wanted.reset,
                may_center=True,
                notify=notify,
            )
            messages += review.messages
            fitted = replace(fitted, partitions=tuple(manifest.positions))
            if isinstance(plan, Plan) and plan.source.needs_saved_names:
                # The run itself reports a damaged file, and resumes without it.
                with suppress(FileMissingError, CorruptFileError, ForeignFileError):
                    stream_ids = read_partition_names(location).stream_ids
                    plan.source.check_stream_ids(stream_ids, manifest.positions)
        fitted = replace(fitted, changes=tuple(messages))

    if fitted.plan.parts().make_sampler:
        has_module = bool(fitted.plan.shards[0].trace)
        check = _check_towers if has_module else _check_recommender
        check(ModelSpec.of(fitted.plan))
    return fitted


def _check_recommender(spec: ModelSpec) -> None:
    if make_sampler := spec.parts().make_sampler:
        make_sampler(spec.train.metrics.ndcg_at)


@runs_module
def _check_towers(spec: ModelSpec) -> None:
    _check_recommender(spec)


@contextmanager
def prepared_recovery(config: JobConfig, wanted: ResumeSpec) -> Iterator[None]:
    """Load everything that plan_recovery() needs for a changed model, while another run still uses the store.

    Call plan_recovery() within the block, in which a child process that runs the module stays ready. Nothing is written.
    """
    with keeping_module_process():
        # The other run may still commit a checkpoint, so only the check in plan_recovery() decides.
        with suppress(TrilithError):
            fitted = check_plan(config, wanted)
            if fitted.changes:
                from trilith.job.warmup import warm_up_store

                warm_up_store(fitted.plan.shards[0])
        yield


def plan_recovery(
    plan: Plan,
    store: CheckpointStore,
    wanted: ResumeSpec,
    *,
    clock: Clock,
    successor: bool,
    start: WarmStart | None = None,
    damaged: set[str] | None = None,
    notify: Callable[[str], None] = lambda _: None,
) -> Recovery:
    """Choose the checkpoint to resume from, or write `start` as the first checkpoint of a warm-started job.

    A replacement coordinator (`successor`) ignores `wanted`, and uses the newest checkpoint and its shard
    count. Checkpoints that need a `damaged` file are skipped. Raises IncompatibleModelError,
    NoCheckpointError, SpecError, StoreUnavailableError, ForeignFileError.
    """
    specs = plan.shards
    if start is not None:
        store.make_restorer().check(specs, wanted)
        first_checkpoint = store.write_warm_start(start)
        return Recovery(
            specs,
            chains=first_checkpoint.shards,
            manifest=first_checkpoint,
            newest=first_checkpoint.at.epoch,
            is_new=True,
        )

    with store.open_catalog() as catalog:
        stored = catalog.take_inventory().newest_manifest
    if successor:
        wanted = ResumeSpec(accepts_change=wanted.accepts_change)
        if stored is not None:
            specs = plan.shard_specs(len(stored.shards))

    # The restorer calls review_checkpoint() with the checkpoint that it chooses. An empty store keeps this review.
    review = Review()
    source_epoch = 0

    def review_checkpoint(manifest: Manifest) -> Centering | None:
        nonlocal review, source_epoch
        source_epoch = manifest.at.epoch
        _check_rows_fit(store.url, manifest, specs, wanted.reset)
        use = Use.of_training(wanted)
        review = review_change(
            plan, store.location, manifest, use, reset=wanted.reset, may_center=True, notify=notify
        )
        return review.centering

    chosen = store.make_restorer().choose_checkpoint(
        specs, wanted, damaged or set(), store.generation, review=review_checkpoint
    )
    if chosen.manifest is None:
        return Recovery(tuple(specs), chosen.chains, newest=chosen.newest)

    messages = [*review.messages]
    if review.is_changed:
        messages.append(_keep_previous_model(store, chosen.manifest, clock))
    if review.outdates_metrics:
        messages.append("reset on resume: the metrics, which described the previous model")
    if review.has_other_labels:
        store.location.delete([GUARD])  # the guard's saved baseline
        delete_normal_verdict(store.location)
        if plan.active_guard is not None:
            messages.append(
                WarningMessage(
                    "starting with a new baseline, because the labels have changed",
                    WarningLevel.GUARD,
                )
            )

    is_older = bool(damaged) or wanted.epoch is not None
    return Recovery(
        tuple(specs),
        chains=chosen.chains,
        manifest=review.apply_to(chosen.manifest, plan),
        newest=chosen.newest,
        is_new=is_older or chosen.is_rewritten or review.is_changed,
        source_epoch=source_epoch,
        messages=tuple(messages),
    )


def _check_rows_fit(
    url: str, manifest: Manifest, specs: Sequence[ShardSpec], reset: Sequence[str]
) -> None:
    """Raise IncompatibleModelError if the manifest shows that a table which does not evict is too small.

    If the manifest cannot show it, as for one overfull shard, loading raises TableFullError later.
    """
    problems = []
    for table in specs[0].tables:
        may_drop_rows = table.on_full == "evict" or table.has_ttl
        if table.capacity_rows is None or may_drop_rows:
            continue
        stored_rows = manifest.rows.get(table.name, 0)
        if stored_rows > table.capacity_rows * len(specs):
            problems.append(
                f"table {table.name!r} has {stored_rows:,} stored rows, which is more than its capacity_rows"
            )

    # A conversion may drop rows, and a warm start, which has no offsets, counts the rows before its conversion.
    if not problems or not manifest.positions:
        return
    if not build_reset_filter(manifest, specs, reset).changes_anything:
        advice = "raise capacity_rows, or set on_full: evict to drop the excess"
        raise IncompatibleModelError(url, problems, advice)


def _keep_previous_model(store: CheckpointStore, manifest: Manifest, clock: Clock) -> str:
    """Protect the checkpoint from before a change, and return a message about it."""
    with store.open_catalog() as catalog:
        name = keep_model_before_change(catalog, manifest.at, now_us=clock.now_us())
    return RoutineMessage(
        f"snapshot {name} keeps the previous model for {KEPT_DAYS} days; to return to it, run the "
        f"previous job file and code with --from {manifest.at.epoch}"
    )
