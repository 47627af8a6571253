"""Set up a job's stateful features, such as histories and counts, and the tables that hold their state."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.ingest.joiner.spec import ITEM, POSITION, REQUEST, SCORE
from trilith.job.schema.columns import used_columns
from trilith.job.tasks import task_of
from trilith.model.features import ENRICHERS
from trilith.model.features.attributes import AttributeEnricher
from trilith.model.features.pair_counts import ID_PAIR_SLOTS, PairCounts
from trilith.ps.merge_rules import Overwrite
from trilith.ps.state.names import filter_name_tables
from trilith.ps.state.tables import state_table_spec
from trilith.ps.table.spec import SlotPolicy

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from trilith.job.model_spec import TrainedModel
    from trilith.job.schema.job_file import LoadedJob
    from trilith.job.tasks.retrieval import StateOwner
    from trilith.model.features import FeatureSpec
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.description import TableDescription
    from trilith.ps.table.spec import TableSpec
    from trilith.worker.stream.event_keys import UniqueEvents

# State that the job no longer needs gets the shortest TTL, so that expiry removes it.
_UNUSED_TTL_S = 1


def with_enrichers(job: LoadedJob, features: FeatureSpec) -> FeatureSpec:
    """Add the components (enrichers) that compute stateful features, such as histories."""
    expires = any(getattr(feature, "ttl", None) for feature in job.settings.features)
    candidates = [make(features, expires=expires) for make in ENRICHERS]
    enrichers = [enricher for enricher in candidates if enricher.features]
    if not enrichers:
        return features

    # A job is tallied if its joiner writes count-only records.
    is_tallied = counter_record_columns(job) is not None
    return replace(features, enrichers=(*enrichers, *features.enrichers), is_tallied=is_tallied)


def with_state_tables(
    shards: Sequence[ShardSpec],
    features: FeatureSpec,
    logs: Sequence[StateOwner],
    unique: UniqueEvents | None,
    learned: TrainedModel | None,
    *,
    follows_ids: bool,
) -> tuple[ShardSpec, ...]:
    """Add state tables to the shard specs, for event deduplication, stateful features and retrieval's `logs`.

    If a checkpoint has state that the job no longer needs, that state is set to expire.

    follows_ids: ModelRecipe.state_follows_ids.
    """
    stored = _stored_state_tables(learned)
    slots = {feature.name: feature.slot for feature in features.fid_features}
    tables = list(shards[0].tables)
    id_ttl_s = _slot_ttls(table for table in tables if not table.is_state_table)
    if unique is not None:
        tables.append(unique.table_spec())
    if features.statistics is not None:
        tables.append(features.statistics.table_spec(slots, id_ttl_s if follows_ids else None))
    # In a model of an earlier release, the tables of names and of statistics override an ID's own TTL.
    ttl_s = id_ttl_s if follows_ids else _slot_ttls(tables)

    stateful: list[StateOwner] = [*features.enrichers, *logs]

    # Add a table for each stateful component. The table of the statistics was added above.
    for enricher in stateful:
        if isinstance(enricher, PairCounts):
            stored_slots = stored[enricher.table].slots if enricher.table in stored else ()
            tables.append(
                _with_removed_pairs(enricher.table_spec(ttl_s, len(shards)), stored_slots)
            )
        elif enricher is not features.statistics:
            slot_ttls = {slots[name]: ttl_s[slots[name]] for name in enricher.key_features}
            spec = _enricher_table(enricher, slot_ttls, stored.get(enricher.table))
            if isinstance(enricher, AttributeEnricher):
                spec = replace(spec, catalog_slot=_catalog_slot(shards[0]))
            tables.append(spec)

    # Keep each stored table that the job no longer uses, so that its rows expire.
    used_names = {table.name for table in tables}
    tables += [
        _expiring_table(name, table) for name, table in stored.items() if name not in used_names
    ]
    return tuple(replace(shard, tables=tuple(tables)) for shard in shards)


def _stored_state_tables(learned: TrainedModel | None) -> dict[str, TableDescription]:
    """Return a checkpoint's state tables, except those that the job resets and those of original ID strings."""
    if learned is None:
        return {}

    names = learned.description.state_tables.difference(learned.reset)
    names.difference_update(filter_name_tables(names))
    return {name: learned.description.tables[name] for name in sorted(names)}


def _enricher_table(
    enricher: StateOwner,
    slot_ttls: Mapping[int, int | None],
    stored: TableDescription | None,
) -> TableSpec:
    """Return a component's table. A stored table never narrows, and keeps its unused slots until their rows expire."""
    width = enricher.width
    if stored is not None:
        width = max(width, stored.width)
        slot_ttls = {**dict.fromkeys(stored.slots, _UNUSED_TTL_S), **slot_ttls}
    return state_table_spec(enricher.table, width, enricher.rule, slot_ttls)


def _expiring_table(name: str, stored: TableDescription) -> TableSpec:
    """Return a table that holds unused stored rows until they expire, and that replicas do not receive."""
    slot_ttls = dict.fromkeys(stored.slots, _UNUSED_TTL_S)
    spec = state_table_spec(name, stored.width, Overwrite(stored.optimizer), slot_ttls)
    return replace(spec, is_served=False)


def _catalog_slot(shard: ShardSpec) -> int | None:
    """Return the slot of the items whose embeddings are evicted last, if any. Their attributes have the same slot."""
    slots = (table.catalog_slot for table in shard.tables)
    return next((slot for slot in slots if slot is not None), None)


def _slot_ttls(tables: Iterable[TableSpec]) -> dict[int, int | None]:
    """Return the TTL of each slot. If several tables have a slot, the last one decides."""
    return {policy.slot: policy.ttl_s for table in tables for policy in table.slots}


def _with_removed_pairs(table: TableSpec, stored_slots: Iterable[int]) -> TableSpec:
    """Return the table of pair counts with the slots of the stored pairs that the job lacks, so that these expire."""
    unused = {*stored_slots} - {policy.slot for policy in table.slots}
    removed = [SlotPolicy(slot, _UNUSED_TTL_S) for slot in sorted(unused) if slot in ID_PAIR_SLOTS]
    return replace(table, slots=(*table.slots, *removed))


def counter_record_columns(job: LoadedJob) -> frozenset[str] | None:
    """Return the columns that the joiner copies into count-only records, or None if it writes none.

    Count-only records update count and history features before the labeled example is ready. They require
    serve.impressions, and cannot be used with statistics.mean.
    """
    settings = job.settings
    has_selection_rules = task_of(job).selection is not None
    if settings.join is None or settings.serve.impressions is None:
        return None
    if settings.statistics is None:
        has_state = has_selection_rules or any(
            section.to_feature().is_stateful for section in settings.features
        )
        if not has_state:
            return None
    elif settings.statistics != "auto" and settings.statistics.mean:
        return None

    names = {*used_columns(job), REQUEST, ITEM, SCORE}
    if settings.guard is not None:
        names.update(settings.guard.columns)
    if settings.slate_column:
        names.add(settings.slate_column)
    if has_selection_rules:
        names.add(POSITION)
    return frozenset(column for name in names for column in _with_parents(name))


def _with_parents(name: str) -> list[str]:
    """Return a nested field and the columns that contain it: a, a.b and a.b.c for a.b.c."""
    parts = name.split(".")
    return [".".join(parts[: depth + 1]) for depth in range(len(parts))]
