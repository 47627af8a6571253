"""Warm start: initialize a new model from the compatible parts of another model's checkpoint."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    IncompatibleModelError,
    NoCheckpointError,
    SpecError,
)
from trilith.base.redaction import redact_url
from trilith.ingest.sources.ordering.passes import LABELS, partition_name_in_pass
from trilith.job.changes.review import Use, review_change
from trilith.job.changes.unnamed_items import unnamed_item_warnings
from trilith.job.model_spec import ModelSpec, TrainedModel
from trilith.job.opening.removals import check_deletions_follow
from trilith.job.recipe.negatives import trained_keep_of
from trilith.job.recipe.trained_before import description_for_warm_start
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.changes.compatibility import find_incompatibilities, scorer_tables
from trilith.ps.store.changes.label_change import kept_labels
from trilith.ps.store.changes.module_change import module_change
from trilith.ps.store.changes.transfer import TransferFilter, transfer_differences
from trilith.ps.store.description import describe_model
from trilith.ps.store.lifecycle.held_model import default_version, warn_if_held
from trilith.ps.store.merging.reshard import reshard_bases
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.partition_names import read_partition_names, write_partition_names
from trilith.ps.store.records.retired import load_retired_offsets
from trilith.ps.store.removals.clean import choose_clean
from trilith.ps.store.removals.stored import StoredRemovals
from trilith.ps.store.resume import ThrottledProgress
from trilith.worker.accounting.state import WorkerState, read_worker_state
from trilith.worker.metrics.heads import new_metrics

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from trilith.engine.importing import FileImport
    from trilith.ps.block.block import Cursor
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.removals.notice import Notice
    from trilith.ps.store.settings import InitFromSection
    from trilith.ps.stream import Positions


@dataclass(frozen=True, slots=True)
class StoreStart:
    """A description of how a new model is initialized from another model's checkpoint, `manifest`.

    url: The other model's store.
    shards: The specs of the new model's shards.
    reset: The names of the parts that are not copied.
    reported: Log lines that describe what is copied.
    notice: The other model's removals, which the new one inherits.
    worker: The first worker state if the job resumes the other model's stream, or else empty.
    """

    url: str
    shards: tuple[ShardSpec, ...]
    manifest: Manifest
    reset: frozenset[str]
    reported: tuple[str, ...]
    notice: Notice
    worker: bytes = b""


type WarmStart = StoreStart | FileImport


def plan_warm_start[AnySpec: ModelSpec](
    spec: AnySpec, wanted: InitFromSection, reset: Collection[str], *, accepts_change: bool = False
) -> tuple[AnySpec, WarmStart]:
    """Plan a warm start without reading any weights. The names in `reset` are never copied.

    Also returns the spec with its features assigned to the other model's ID namespaces (slots).
    Raises NoCheckpointError, SpecError, StoreUnavailableError, ForeignFileError or JobFileError. Raises
    IncompatibleModelError if the start would lose deletions or calibration, unless `accepts_change` is set.
    """
    # Without the URL of a store, init_from lists files to import.
    if wanted.url is None:
        from trilith.engine.importing import FileImport

        spec = spec.with_pinned_encoders()
        return spec, FileImport(spec, wanted)

    location = open_location(wanted.url)
    catalog = CheckpointCatalog(location)
    warnings: list[str] = []
    version = wanted.checkpoint or default_version(location, warnings.append)
    manifest = (
        catalog.newest_intact(warn=warnings.append)
        if version is None
        else catalog.read_by_name_or_epoch(version)
    )
    notice = StoredRemovals(location).read_notice()
    if manifest is not None:
        warn_if_held(location, manifest.at, warnings.append)
        history = notice.removals.skips.with_undated(manifest.skips)
        notice = replace(notice, removals=replace(notice.removals, skips=history))
        is_default = wanted.checkpoint is None
        manifest = choose_clean(location, manifest, history, warnings.append, is_default=is_default)

    where = redact_url(location.url)
    if manifest is None or not manifest.has_trained_model:
        raise NoCheckpointError(
            f"store {where} holds no model to start from; init_from needs the store of a job that has "
            "trained"
        )

    # Find all parts that cannot be copied. Dropping a feature frees its slot and changes the variables that read it,
    # so repeat until nothing more is dropped. `stored` describes the other model, and `job` the new one.
    stored = manifest.description
    dropped = frozenset(reset)
    resumes = wanted.resume
    # A model that does not resume the other's stream may read the same records again.
    skips = notice.removals.skips
    origin = stored if resumes else description_for_warm_start(spec, location, manifest, skips)
    while True:
        fitted = spec.with_stored_model(TrainedModel(origin, tuple(dropped), is_other=not resumes))
        job = describe_model(fitted.shards)
        remaining = transfer_differences(stored, job, dropped, resumes=resumes)
        if not remaining.reset_model_parts:
            break
        dropped |= remaining.reset_model_parts

    if not accepts_change:
        check_deletions_follow(wanted.url, notice, fitted)
        _check_correction_is_kept(stored, job, where)

    # The report starts from `reset` again, so that it lists the parts that the loop has dropped.
    all_differences = transfer_differences(stored, job, frozenset(reset), resumes=resumes)
    reported = (
        f"starting from checkpoint {manifest.at.epoch} of {where}",
        *warnings,
        *all_differences.messages(),
        *unnamed_item_warnings(fitted.examples.features, manifest, dropped),
    )
    if withdrawn_count := len(notice.removals.withdrawals.items):
        note = f"items that stay withdrawn: {withdrawn_count:,}; to recommend one again, restore it"
        reported = (*reported, note)

    # With init_from.resume, the new model continues the other model's stream, so it must pass the checks of a
    # resumed job. Only the parts in `renewed` may start empty.
    worker = b""
    if resumes:
        _check_no_waiting_labels(manifest, where)

        # The tables of a feed's scorer hold its catalog, so they cannot start empty.
        renewed = (dropped - scorer_tables(stored, job)).union(remaining.new_state)
        # A module's variables that do not fit start fresh, and `reported` lists them.
        unfit = module_change(stored, job, renewed).problems()
        problems = [
            problem
            for problem in find_incompatibilities(stored, job, renewed)
            if problem not in unfit
        ]
        if problems:
            raise IncompatibleModelError(where, [*problems, "or remove init_from.resume"])

        # The source model stays as it is, so a higher loss needs no consent.
        if not unfit:
            review = review_change(
                fitted, location, manifest, Use.TRAIN_WITH_CONSENT, reset=renewed
            )
            if review.loss_warning:
                reported = (*reported, review.loss_warning)

        worker = _first_worker_state(fitted, manifest).encode()
    return fitted, StoreStart(
        wanted.url, fitted.shards, manifest, dropped, reported, notice, worker
    )


def _first_worker_state(spec: ModelSpec, manifest: Manifest) -> WorkerState:
    """Return the state of a job that resumes a checkpoint's stream, and so contains all of its event times."""
    stored = read_worker_state(manifest)
    first_us = None if stored is None else stored.first_event_ts_us
    metrics = new_metrics(spec.train.metrics).to_dict()
    files = {} if stored is None else stored.files
    return WorkerState(
        metrics, event_ts_us=manifest.event_ts_us, first_event_ts_us=first_us or 0, files=files
    )


def _check_correction_is_kept(stored: ModelDescription, job: ModelDescription, where: str) -> None:
    """Raise IncompatibleModelError if a label continues from odds that the job cannot correct for dropped negatives."""
    keep = trained_keep_of(stored)
    if keep is None or trained_keep_of(job) in (None, keep):
        return

    names = [name for name in kept_labels(stored, job) if not job.targets_by_label[name].is_numeric]
    if names:
        problem = (
            f"the stored model has learned the odds of {names[0]} with `negatives.keep: {keep:g}`, and this job "
            "cannot correct for that, so it would predict too high until it has retrained"
        )
        advice = "train without init_from, or accept the change with --accept-change"
        raise IncompatibleModelError(where, [problem], advice)


def _check_no_waiting_labels(manifest: Manifest, where: str) -> None:
    for name, offset in manifest.positions.items():
        # With a label delay, the pass LABELS reads each record again when its label arrives. If that pass is behind
        # the partition itself, some labels have not been trained on.
        if manifest.positions.get(partition_name_in_pass(name, LABELS), offset) < offset:
            advice = "finish that job's replay with its label delay, or remove init_from.resume"
            raise SpecError(f"labels are still waiting in store {where}; {advice}")


def write_warm_start(
    start: WarmStart,
    location: Location,
    at: Cursor,
    notify: Callable[[str], None],
    memory_bytes: int,
) -> Manifest:
    """Write a warm start's weights to the job's store as full snapshots. Return their uncommitted manifest.

    `at` is an unused model version with the caller's fencing token. See ps.store.merging.reshard for memory use.
    Raises SpecError or StoreError.
    """
    if not isinstance(start, StoreStart):
        return start.write(location, at, notify)

    source = open_location(start.url)
    other = start.manifest
    specs = start.shards
    progress = ThrottledProgress("copying the source model", notify)
    resumes = bool(start.worker)
    transfer = TransferFilter(other, specs, start.reset, resumes=resumes)
    if resumes:
        with suppress(FileMissingError):  # only a job that reads Kafka has these names
            write_partition_names(location, read_partition_names(source))
    else:  # the positions belong to the other model's stream, so its shards need not be aligned
        other = replace(other, aligned=True, event_ts_us=0, skips={})

    def copied(positions: Positions) -> Positions:
        """Return the new model's offsets: all of the other model's if it resumes that stream, and otherwise none."""
        return load_retired_offsets(source, positions) if resumes else {}

    chains = tuple(replace(chain, positions=copied(chain.positions)) for chain in other.shards)
    manifest = replace(other, shards=chains, positions=copied(other.positions))

    # Copy the weights. If a file is damaged, try again with a manifest that avoids all damaged files found so far.
    damaged = set[str]()
    while True:
        try:
            new_chains, n_bytes = reshard_bases(
                location,
                manifest,
                len(specs),
                at,
                memory_bytes=memory_bytes,
                reset_filter=transfer,
                source=source,
                on_progress=progress.record,
            )
        except (CorruptFileError, FileMissingError) as error:
            damaged.add(error.name)
            intact = CheckpointCatalog(source).manifest_avoiding_damage(manifest, damaged)
            if intact is None:
                raise
            notify(f"{error}; restoring from other files")
            manifest = intact
        else:
            return replace(
                manifest,
                at=at,
                model=specs[0].model,
                description=describe_model(specs),
                shards=new_chains,
                bytes_written=n_bytes,
                worker=start.worker,
            )
