"""Check a request to delete IDs, and report the data that remains (docs/guides/deleting-users.md)."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import SpecError
from trilith.base.units import format_duration
from trilith.cluster.coordinator.reports import RemainingData
from trilith.model.columns.missing import MissingStrings
from trilith.model.deleted_ids import ITEM_TABLES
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


def resolve_ids(
    model: ModelDescription, feature: str, ids: Sequence[str], definition: Definition | None
) -> dict[str, U64]:
    """Return the distinct identities of a feature's IDs, under its column. Raises SpecError."""
    known = {entry.name: entry for entry in model.features or () if entry.kind == "categorical"}
    if feature not in known:
        names = ", ".join(known) or "none"
        raise SpecError(f"{feature!r} is not a categorical feature; give one of: {names}")
    if feature in _item_features(definition) or any(
        known[feature].slot in model.tables[t].slots for t in model.tables.keys() & ITEM_TABLES
    ):
        raise SpecError(f"{feature!r} belongs to the recommended items; withdraw an item instead")
    if not 0 < len(ids) <= MOST_IDS:
        raise SpecError(f"cannot delete {len(ids):,} IDs at once; give 1 to {MOST_IDS:,}")
    rounds = json.loads(model.recipe or "{}").get("rounds_fractions", False)
    identities = text_identities(ids, MissingStrings(rounds_fractions=rounds)).view(np.uint64)
    if (is_shared := is_anonymous(identities)).any():
        raise SpecError(
            f"{ids[int(is_shared.argmax())]!r} stands for a missing ID; give a user's own ID"
        )
    return {dict(known[feature].settings)["column"]: np.unique(identities)}


def _item_features(definition: Definition | None) -> list[str]:
    """Return the names of the recommended item and its attributes, which a checkpoint does not mark."""
    keys = {} if definition is None else json.loads(definition.text)
    section = keys.get("bandit") or (keys.get("serve") or {}).get("recommend") or {}
    if not (
        item := section.get("item")
        or (keys.get("candidates") or keys.get("model") or {}).get("item")
    ):
        return []
    attributes = [entry["name"] for entry in keys["features"] if entry.get("attribute_of") == item]
    return [item, *attributes, *(section.get("attributes") or ())]


def remaining_data(
    model: ModelDescription,
    feature: str,
    checkpoints: Sequence[Checkpoint],
    other_models: Sequence[str],
    plan: JobConfig | None,
) -> Iterator[RemainingData]:
    """Yield what may still hold data of a feature's deleted IDs. `plan` is None for a stopped job."""
    if checkpoints:
        until = "store.keep or ps-admin prune deletes them"
        age_s = None
        if plan is not None and plan.store is not None:
            keep = plan.store.keep
            age_s = keep.age_s
            if age_s is None and keep.checkpoints is not None:
                until = f"{keep.checkpoints:,} newer ones exist (store.keep)"
                if keep.history_s:
                    until += f" and {format_duration(keep.history_s)} has passed"
        yield RemainingData("checkpoints", f"{len(checkpoints):,} checkpoint(s)", until, age_s)
        what = "their files that newer checkpoints share"
        until = "the next compaction (store.compact_after), plus the same retention"
        yield RemainingData("checkpoints", what, until)
    for name in filter(None, (checkpoint.pinned_by for checkpoint in checkpoints)):
        yield RemainingData("snapshots", f"snapshot {name}", "you run ps-admin snapshot delete")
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
    tables = {} if plan is None else {table.name: table for table in plan.shards[0].tables}
    crosses = [
        (f"the cross {entry.name}", entry.table or "", entry.slot)
        for entry in model.features or ()
        if entry.kind == "cross" and feature in entry.members
    ]
    crosses += [
        ("statistics of pairs of IDs", Statistics.table, None),
        ("pair counts", PAIRS, None),
    ]
    for what, table, slot in crosses:
        if table in model.tables:
            policies = tables[table].slots if tables else ()
            ttls = [policy.ttl_s for policy in policies if slot in (None, policy.slot)]
            ttl_s = None if None in ttls else max(filter(None, ttls), default=None)
            until = (
                "they expire in event time" if ttl_s else "a TTL, eviction or reset removes them"
            )
            yield RemainingData("crosses", what, until, ttl_s)
    what = "other IDs' histories and attributes that have the ID as a value"
    yield RemainingData("crosses", what, "newer values replace it, or those IDs expire")
    what = "shared weights, item counts, neighbors and metrics"
    yield RemainingData("aggregates", what, "you train a new model")
    for name in other_models:
        yield RemainingData("models", f"the store of {name}", "you run ps-admin forget on it")
    yield RemainingData("models", "earlier exports, copies and base models", "you delete them")
