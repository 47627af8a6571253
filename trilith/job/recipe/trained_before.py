"""Find the records that a stored model has trained on, so that a model that builds on it does not score them."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec import json, structs

from trilith.job.recipe.provenance import Provenance
from trilith.job.recipe.resolve import stored_recipe
from trilith.ps.store.records.retired import load_retired_offsets
from trilith.ps.store.removals.clean import ranges_to_inherit
from trilith.ps.stream import has_fingerprint
from trilith.worker.stream.known_records import TrainedRecords

if TYPE_CHECKING:
    from trilith.job.model_spec import ModelSpec
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.removals.skips import SkipHistory


def checkpoint_records(location: Location, manifest: Manifest, *, is_timed: bool) -> TrainedRecords:
    """Return the records of a checkpoint's own stream. Raises StoreError.

    is_timed: Whether the model that must recognize them has event times.
    """
    definition = manifest.description.definition
    # The first releases stored no definition. Their jobs most likely had the same event times as their successors.
    was_timed = "event_time" in Provenance.decode(definition).keys if definition else is_timed
    if is_timed and was_timed:
        return TrainedRecords(until_us=manifest.event_ts_us)
    return TrainedRecords.from_offsets(load_retired_offsets(location, manifest.positions))


def with_inherited(
    records: TrainedRecords, inherited: TrainedRecords | None, *, is_timed: bool
) -> TrainedRecords:
    """Add the records that a model had itself inherited. Times mean nothing to a model without event times."""
    if inherited is None:
        return records
    return records.union(inherited if is_timed else structs.replace(inherited, until_us=None))


def spec_of_loaded_model(spec: ModelSpec, manifest: Manifest) -> ModelSpec:
    """Return a spec whose metrics leave out the events that its checkpoint has read from files or streams.

    The offsets protect a loaded model only from the same source, and not from the same events in a table.
    """
    known = spec.train.known_records
    if not known.is_timed or not any(map(has_fingerprint, manifest.positions)):
        return spec
    # The source may continue with more events of the latest time.
    records = TrainedRecords(until_us=manifest.event_ts_us - 1)
    known = replace(known, inherited=with_inherited(records, known.inherited, is_timed=True))
    return replace(spec, train=replace(spec.train, known_records=known))


def description_for_warm_start(
    spec: ModelSpec, location: Location, manifest: Manifest, history: SkipHistory
) -> ModelDescription:
    """Return a checkpoint's description, with a recipe that passes its records on to the new model `spec`."""
    stored = manifest.description
    if spec.builder is None:
        return stored

    is_timed = spec.train.known_records.is_timed
    recipe = stored_recipe(stored, spec.builder.job)
    records = checkpoint_records(location, manifest, is_timed=is_timed)
    records = with_inherited(records, recipe.trained_before, is_timed=is_timed)
    ranges = ranges_to_inherit(location, manifest, history)
    recipe = structs.replace(recipe, trained_before=records, inherited_ranges=ranges)
    return replace(stored, recipe=json.encode(recipe).decode())
