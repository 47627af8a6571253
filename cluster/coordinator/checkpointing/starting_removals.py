"""Gather the removals of a starting job, and choose a checkpoint that obeys them."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, ForeignFileError, SpecError
from trilith.engine.warm_start import StoreStart
from trilith.job.opening.removals import check_deletions_follow, model_columns
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.serving_record import ServingRecord, read_serving_record
from trilith.ps.store.removals.clean import (
    choose_clean,
    require_clean,
    trained_skips,
    with_all_offsets,
)
from trilith.ps.store.removals.links import read_links
from trilith.ps.store.removals.notice import Removals
from trilith.ps.store.removals.stored import StoredRemovals

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import U64
    from trilith.engine.warm_start import WarmStart
    from trilith.job.plan import JobConfig
    from trilith.ps.store.catalog import CheckpointCatalog
    from trilith.ps.store.location import Location
    from trilith.ps.store.resume import ResumeSpec


def stored_removals(config: JobConfig, catalog: CheckpointCatalog, wanted: ResumeSpec) -> Removals:
    """Return the removals of a job's store, and of the stores that it replaces, for the job's columns.

    Raises IncompatibleModelError or StoreError.
    """
    location = catalog.location
    own = StoredRemovals(location).read_notice()
    if not wanted.accepts_change:
        check_deletions_follow(location.url, own, config)

    replaced = [StoredRemovals(open_location(url)).read_notice() for url in config.replaced_stores]
    columns = model_columns(config)
    return own.removals_for(columns).with_notices(replaced, columns)


def inherited_removals(start: WarmStart, config: JobConfig) -> Removals:
    """Return the removals of the model from which a job starts, for the job's columns."""
    if not isinstance(start, StoreStart):
        return Removals()
    return start.notice.removals_for(model_columns(config))


def absent_ids(removals: Removals, start: WarmStart | None) -> dict[str, U64]:
    """Return the deleted IDs of which a new model has no rows."""
    if start is None:
        return removals.deletions.ids
    if not isinstance(start, StoreStart):
        return {}  # imported embeddings may have any ID

    source = start.notice.removals.deletions.as_of(start.manifest.at.epoch)
    purged = {column: ids[source.purged_at[column] > 0] for column, ids in source.ids.items()}
    return {column: ids for column, ids in purged.items() if len(ids)}


def with_recorded_skips(removals: Removals, catalog: CheckpointCatalog) -> Removals:
    """Add the ranges that only the newest checkpoint records, as after a crash right after a rollback."""
    newest = catalog.take_inventory().newest_manifest
    if newest is None:
        return removals
    return replace(removals, skips=removals.skips.with_undated(newest.skips))


def resume_without_skipped_records(
    catalog: CheckpointCatalog,
    removals: Removals,
    wanted: ResumeSpec,
    notify: Callable[[str], None],
) -> ResumeSpec:
    """Return the options that resume from a clean checkpoint. Raises SpecError if there is none, or StoreError."""
    location = catalog.location
    history = removals.skips
    if not history.changes:
        return wanted
    if wanted.epoch is not None:
        require_clean(location, catalog.read_epoch(wanted.epoch), history)
        return wanted

    newest = catalog.take_inventory().newest_intact(())
    if newest is None:
        return wanted
    if trained_skips(location, newest, history) and _is_own_model_unused(location):
        return wanted  # the job must serve the promoted model, and then goes back if it can

    clean = choose_clean(location, newest, history, notify, is_default=True)
    has_same_skips = history.ranges_after(with_all_offsets(location, clean)) == clean.skips
    # Naming the checkpoint makes all shards reload it, even those that have outlived an earlier run.
    return wanted if clean is newest and has_same_skips else replace(wanted, epoch=clean.at.epoch)


def check_start_reaches_live_model(location: Location, wanted: ResumeSpec) -> None:
    """Raise SpecError if the user starts a job from an older checkpoint, but its servers use another job's model."""
    if wanted.epoch is None or wanted.accepts_change:
        return
    if live := _promoted_model(location, _serving_record(location)):
        raise SpecError(
            f"--from would not reach the live model {live}, which another job trains; start that job with "
            "--from instead, or pass --accept-change to revert only this job's own model"
        )


def _is_own_model_unused(location: Location) -> bool:
    record = _serving_record(location)
    others = {source.name for source in record.sources}
    has_own_share = any(share > 0 for name, share in record.shares.items() if name not in others)
    return _promoted_model(location, record) is not None and not has_own_share


def _promoted_model(location: Location, record: ServingRecord) -> str | None:
    """Return the name of the live model if another job trains it."""
    # Only the links tell another job's model from this job's own with other label weights.
    links = read_links(location)
    others = [source.name for source in record.sources] if links is None else dict(links.stores)
    return record.live if record.live in others else None


def _serving_record(location: Location) -> ServingRecord:
    try:
        return read_serving_record(location)
    except CorruptFileError, ForeignFileError:
        return ServingRecord()  # the job reports this, and serves its own model
