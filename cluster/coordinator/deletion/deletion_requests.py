"""Check a request to delete IDs, and report the data that remains (docs/guides/deleting-users.md)."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import SpecError
from trilith.base.units import format_duration
from trilith.cluster.coordinator.reports import RemainingData
from trilith.model.columns.missing import MissingStrings
from trilith.model.deleted_ids import find_purge_rule
from trilith.model.features.statistics import Statistics
from trilith.model.fids import is_anonymous, text_identities
from trilith.ps.state.label_counts import PAIRS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.base.arrays import U64
    from trilith.cluster.coordinator.reports import Checkpoint
    from trilith.job.plan import JobConfig
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.records.definition import Definition

MOST_IDS = 10_000
# The search for crosses and pairs tries only the values that the model knows (model.combined_keys).
_UNKNOWN_PARTNER = " of the ID with a value that has no embedding"
# A deletion in a stopped job's store rewrites all of its checkpoints.
_OR_REPEATED = ", or you repeat the command while the job is stopped"


def resolve_ids(
    model: ModelDescription, feature: str, ids: Sequence[str], definition: Definition | None
) -> dict[str, U64]:
    """Return {the feature's column: the distinct identities of its IDs}. Raises SpecError.

    An identity is the part of a feature ID that depends only on the value, so it applies to all features of the column.
    """
    categorical = {
        entry.name: entry for entry in model.features or () if entry.kind == "categorical"
    }
    if feature not in categorical:
        names = ", ".join(categorical) or "none"
        raise SpecError(f"{feature!r} is not a categorical feature; give one of: {names}")

    rule = find_purge_rule(model.tables)
    item_tables = [model.tables[name] for name in model.tables.keys() & rule.item_tables]
    is_in_item_table = any(categorical[feature].slot in table.slots for table in item_tables)
    if feature in _item_features(definition) or is_in_item_table:
        raise SpecError(f"{feature!r} belongs to the recommended items; withdraw an item instead")
    if not 0 < len(ids) <= MOST_IDS:
        raise SpecError(f"cannot delete {len(ids):,} IDs at once; give 1 to {MOST_IDS:,}")

    rounds = json.loads(model.recipe or "{}").get("rounds_fractions", False)
    identities = text_identities(ids, MissingStrings(rounds_fractions=rounds)).view(np.uint64)
    is_shared = is_anonymous(identities)
    if is_shared.any():
        raise SpecError(
            f"{ids[int(is_shared.argmax())]!r} stands for a missing ID; give a user's own ID"
        )
    return {dict(categorical[feature].settings)["column"]: np.unique(identities)}


def _item_features(definition: Definition | None) -> list[str]:
    """Return the names of the recommended item and its attributes, which a checkpoint does not mark."""
    job_file = {} if definition is None else json.loads(definition.text)
    # Depending on the kind of job, the item is named in one of these four sections.
    serve = job_file.get("serve") or {}
    serving_section = job_file.get("bandit") or serve.get("recommend") or {}
    model_section = job_file.get("candidates") or job_file.get("model") or {}
    item = serving_section.get("item") or model_section.get("item")
    if not item:
        return []

    attributes = [
        entry["name"] for entry in job_file["features"] if entry.get("attribute_of") == item
    ]
    return [item, *attributes, *(serving_section.get("attributes") or ())]


def remaining_data(
    model: ModelDescription,
    feature: str,
    checkpoints: Sequence[Checkpoint],
    other_models: Sequence[str],
    plan: JobConfig | None,
) -> Iterator[RemainingData]:
    """Yield what may still hold data of a feature's deleted IDs. `plan` is None for a stopped job."""
    if checkpoints:
        yield from _data_in_checkpoints(checkpoints, plan)
    yield from _data_in_streams(plan)
    yield from _data_in_crosses(model, feature, plan)

    what = "shared weights, item counts, neighbors and metrics"
    yield RemainingData("aggregates", what, "you train a new model")
    for name in other_models:
        what = f"the checkpoints of {name}, whose job has received the deletion"
        yield RemainingData("models", what, "you run ps-admin forget on its stopped job")
    what = "your own programs that have trained on these tables, or have read their embeddings"
    yield RemainingData("models", what, "you delete their data, or they apply the next changes")
    yield RemainingData(
        "models", "earlier exports, reports, copies and base models", "you delete them"
    )


def _data_in_checkpoints(
    checkpoints: Sequence[Checkpoint], plan: JobConfig | None
) -> Iterator[RemainingData]:
    until = "store.keep or ps-admin prune deletes them"
    age_s = None
    if plan is not None and plan.store is not None:
        keep = plan.store.keep
        age_s = keep.age_s
        if age_s is None and keep.checkpoints is not None:
            until = f"{keep.checkpoints:,} newer ones exist (store.keep)"
            if keep.history_s:
                until += f" and {format_duration(keep.history_s)} has passed"
    yield RemainingData(
        "checkpoints", f"{len(checkpoints):,} checkpoint(s)", until + _OR_REPEATED, age_s
    )

    what = "their files that newer checkpoints share"
    until = "the next compaction (store.compact_after), plus the same retention"
    yield RemainingData("checkpoints", what, until + _OR_REPEATED)

    for checkpoint in checkpoints:
        if checkpoint.pinned_by:
            what = f"snapshot {checkpoint.pinned_by}"
            yield RemainingData("snapshots", what, f"you delete it{_OR_REPEATED}")


def _data_in_streams(plan: JobConfig | None) -> Iterator[RemainingData]:
    # Without a plan, the job's streams are unknown, so every kind is listed.
    if plan is None or plan.events is not None:
        age_s = None if plan is None or plan.events is None else plan.events.keep.age_s
        yield RemainingData("streams", "the event log", "events.keep deletes the records", age_s)

    if plan is None or plan.open_join is not None:
        what = "the joiner's saved input, which yields no more examples"
        until = "its label windows, join.late_window and join.remember have passed"
        yield RemainingData("streams", what, until)

    what = "any examples in the store's folder waiting"
    yield RemainingData("streams", what, "no checkpoint needs them")
    yield RemainingData("streams", "input files, topics and quarantine files", "you delete them")


def _data_in_crosses(
    model: ModelDescription, feature: str, plan: JobConfig | None
) -> Iterator[RemainingData]:
    for entry in model.features or ():
        table = entry.table or ""
        if entry.kind == "cross" and feature in entry.members and table in model.tables:
            yield _expiring_rows(
                f"the rows in {entry.name}{_UNKNOWN_PARTNER}", plan, table, entry.slot
            )
    if Statistics.table in model.tables:
        yield _expiring_rows(f"statistics of pairs{_UNKNOWN_PARTNER}", plan, Statistics.table)
    if PAIRS in model.tables:
        yield _expiring_rows(f"pair counts{_UNKNOWN_PARTNER}", plan, PAIRS)

    what = "other IDs' histories and attributes that have the ID as a value"
    yield RemainingData("crosses", what, "newer values replace it, or those IDs expire")


def _expiring_rows(
    what: str, plan: JobConfig | None, table: str, slot: int | None = None
) -> RemainingData:
    """Describe the rows of a table or one of its slots, which last for the longest of their TTLs."""
    tables = {} if plan is None else {spec.name: spec for spec in plan.shards[0].tables}
    policies = tables[table].slots if tables else ()
    ttls = [policy.ttl_s for policy in policies if slot is None or policy.slot == slot]
    # A TTL of None means that the rows never expire, so no time can be given.
    ttl_s = None if None in ttls else max(filter(None, ttls), default=None)

    until = "they expire in event time" if ttl_s else "a TTL, eviction or reset removes them"
    return RemainingData("crosses", what, until, ttl_s)
