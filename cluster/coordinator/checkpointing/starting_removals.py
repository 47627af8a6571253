"""Gather the removals of a starting job, and choose a checkpoint that obeys them."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.engine.warm_start import StoreStart
from trilith.job.opening.removals import check_deletions_follow, model_columns
from trilith.ps.store.opening import open_location
from trilith.ps.store.removals.clean import choose_clean, require_clean, with_all_offsets
from trilith.ps.store.removals.notice import Removals
from trilith.ps.store.removals.stored import StoredRemovals

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import U64
    from trilith.engine.warm_start import WarmStart
    from trilith.job.plan import JobConfig
    from trilith.ps.store.catalog import CheckpointCatalog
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
    clean = choose_clean(location, newest, history, notify, is_default=True)
    has_same_skips = history.ranges_after(with_all_offsets(location, clean)) == clean.skips
    # Naming the checkpoint makes all shards reload it, even those that have outlived an earlier run.
    return wanted if clean is newest and has_same_skips else replace(wanted, epoch=clean.at.epoch)
