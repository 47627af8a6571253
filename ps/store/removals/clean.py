"""Choose a checkpoint that has not trained on skipped records (docs/design/removals.md#skipped-ranges)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.formatting import as_prose, summarize_reasons
from trilith.base.redaction import redact_url
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.formats.worker_fields import read_worker_fields
from trilith.ps.store.records.retired import load_retired_offsets
from trilith.ps.store.removals.inherited import InheritedRanges, read_inherited_ranges
from trilith.ps.store.removals.matching import other_parts, without_records
from trilith.ps.store.removals.ranges import format_ranges, subtract_ranges, union_ranges
from trilith.ps.store.removals.skips import read_skip_history
from trilith.ps.stream import EVENT_TIME, display_name, display_names

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, Skips
    from trilith.ps.store.removals.skips import SkipHistory


def with_all_offsets(location: Location, manifest: Manifest) -> Manifest:
    """Return a checkpoint with the offsets of its deleted input files, as SkipHistory needs it. Raises StoreError."""
    return replace(manifest, positions=load_retired_offsets(location, manifest.positions))


def trained_skips(location: Location, manifest: Manifest, history: SkipHistory) -> Skips:
    """Return the skipped ranges that a checkpoint has trained on. Raises StoreError."""
    if not history.changes:
        return {}

    trained = history.trained_by(with_all_offsets(location, manifest))
    if EVENT_TIME in trained:  # the model may have begun after the range
        earlier: Skips = {EVENT_TIME: ((0, _first_event_time_us(location, manifest)),)}
        trained = subtract_ranges(trained, earlier)
    return union_ranges(trained, history.inherited_by(manifest))


def ranges_to_inherit(
    location: Location, manifest: Manifest, history: SkipHistory
) -> InheritedRanges:
    """Return the records that a job takes over if it starts from a clean checkpoint. Raises StoreError."""
    first_us = _first_event_time_us(location, manifest)
    ranges = history.contained_in(with_all_offsets(location, manifest), first_us)
    return InheritedRanges(dict(ranges), history.offsets_per_record)


def _first_event_time_us(location: Location, manifest: Manifest) -> int:
    # A listed manifest lacks the workers' state.
    worker = manifest.worker or CheckpointCatalog(location).read(manifest.at).worker
    return int(read_worker_fields(worker).get("first_event_ts_us", 0))


def unreplayable_partitions(
    location: Location,
    newest: Manifest,
    earlier: Manifest,
    history: SkipHistory,
    readable: Collection[str],
) -> list[str]:
    """Return the partitions whose good records a model would lose by going back, because the source lacks them now."""
    ends = with_all_offsets(location, newest).positions
    begins = with_all_offsets(location, earlier).positions
    trained: Skips = {name: ((begins.get(name, 0), end),) for name, end in ends.items()}
    good = without_records(trained, history.ranges, history.offsets_per_record)
    first_pass = other_parts(good, good)
    return sorted(map(display_name, first_pass - other_parts(readable, good)))


def newest_clean(location: Location, history: SkipHistory) -> Manifest | None:
    """Return the newest intact checkpoint that has trained on no skipped record, if any. Raises StoreError."""
    catalog = CheckpointCatalog(location)
    inventory = catalog.take_inventory()
    for listed in reversed(inventory.oldest_first()):
        if not trained_skips(location, listed, history):
            # The inventory's manifests lack the workers' state.
            intact = inventory.manifest_avoiding_damage(catalog.read(listed.at), ())
            if intact is not None:
                return intact
    return None


def require_clean(location: Location, manifest: Manifest, history: SkipHistory) -> None:
    """Raise SpecError if a checkpoint has trained on skipped records. Raises StoreError."""
    trained = trained_skips(location, manifest, history)
    if not trained:
        return

    clean = newest_clean(location, history)
    remedy = "train a new model in another store"
    if clean is not None and clean.has_trained_model:
        remedy = f"use checkpoint {clean.at.epoch}, the newest one without them"
    raise SpecError(
        f"{describe_trained(manifest, trained)}; {remedy}. If those records are good after all, run: "
        f"ps-admin restore {manifest.at.epoch} --lift-skips -t {redact_url(location.url)}"
    )


def choose_clean(
    location: Location,
    manifest: Manifest,
    history: SkipHistory,
    notify: Callable[[str], None],
    *,
    is_default: bool,
) -> Manifest:
    """Return a checkpoint if it is clean. Otherwise replace it with the newest clean one, or raise as require_clean().

    is_default: Whether the user did not choose this checkpoint, so that another may take its place.
    """
    trained = trained_skips(location, manifest, history)
    clean = newest_clean(location, history) if trained and is_default else None
    if clean is None:
        require_clean(location, manifest, history)
        return manifest
    notify(f"{describe_trained(manifest, trained)}, so checkpoint {clean.at.epoch} is used")
    return clean


def unclean_reason(location: Location, newest: Manifest | None, history: SkipHistory) -> str | None:
    """Return why another job's model may not be served, or None if it may. Raises StoreError."""
    if newest is None or not history.changes:
        return None
    # The other job may count more offsets for each record than the one that has this history.
    trained = trained_skips(location, newest, read_skip_history(location).merged(history))
    if not trained:
        return None
    return f"its {describe_trained(newest, trained)}"


def describe_unreplayable(lost: Sequence[str], remedy: str) -> str:
    return (
        f"going back to before the skipped records would also lose the training on {as_prose(summarize_reasons(lost))}, "
        f"which the source no longer has; put that data back, or {remedy} to go back anyway"
    )


def describe_trained(manifest: Manifest, trained: Skips) -> str:
    is_warm_started = read_inherited_ranges(manifest.description) is not None
    trainer = ", or the model that it started from," if is_warm_started else ""
    return (
        f"checkpoint {manifest.at.epoch}{trainer} has trained on records that a rollback has skipped "
        f"({describe_ranges(trained)})"
    )


def describe_ranges(skips: Skips) -> str:
    titles = display_names(skips)
    return summarize_reasons(format_ranges({name: skips[name]}, titles) for name in skips)
