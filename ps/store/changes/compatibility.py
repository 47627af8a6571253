"""Check whether a job is compatible with a store's checkpoints, and which stored rows it drops."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.features import feature_differences
from trilith.ps.state.names import filter_name_tables
from trilith.ps.store.changes.dense_fit import REGRESSION, PartNames, can_adapt_dense
from trilith.ps.store.changes.label_plan import has_another_loss, label_advice, plan_labels
from trilith.ps.store.changes.migration import migrate_dense_description, migrate_table
from trilith.ps.store.changes.module_change import module_change

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.ps.store.description import DenseDescription, ModelDescription, TableDescription

# The job keys that determine a state table's width, if its features do not.
_SET_BY = {
    "@neighbors": "model.neighbors",
    "@users": "model.history",
    "@logins": "model.history",
}
_LABEL_TABLES = ("@label_sums", "@user_labels")


def find_incompatibilities(
    stored: ModelDescription, job: ModelDescription, reset: Collection[str] = ()
) -> list[str]:
    """Return one sentence for each reason that a job cannot use a store's rows.

    A job may change TTLs, admission, learning rates and optimizer settings, add features, slots, tables and
    dense variables, and remove or reorder features. It may also add, remove, rename and reorder labels.
    reset: Features, tables, slots (TABLE.SLOT) and dense variables that start empty, and so may differ
        freely.
    """
    found = []
    changed: dict[str, str] = {}
    if stored.features is not None and job.features is not None:
        changed = feature_differences(stored.features, job.features, reset)
        found += [f"feature {name}: {how}" for name, how in changed.items()]
    if stored.seed != job.seed:
        found.append(
            f"the seed is {job.seed} in the job, {stored.seed} in the store; it determines the initial "
            "values of new embeddings"
        )
    # Do not report the consequences of a changed feature separately.
    without_changed = {*reset, *changed}
    dropped = expand_reset_names(stored, without_changed)
    relabeled = plan_labels(stored, job, reset).result
    for name, table in sorted(relabeled.tables.items()):
        if name in reset or filter_name_tables([name]):  # see dropped_raw_id_slots()
            continue
        if name not in job.tables:
            advice = f" (it holds a feed's labels after the click; to keep only the click, start once with --reset {name})"
            hint = advice if name in _LABEL_TABLES else ""
            found.append(f"table {name} is in the store, not in the job{hint}")
            continue
        hint = f" (set by {_SET_BY[name]}; to empty it: --reset {name})" if name in _SET_BY else ""
        if name in scorer_tables(stored, job):
            hint = f" (start once with --reset {name}, which keeps the feed's items and counts)"
        found += [
            f"table {name}: {how}{hint}"
            for how in _table_differences(migrate_table(name, table), job.tables[name])
        ]
        found += [
            f"table {name}: slot {slot} is in the store, not in the job (to drop it: {name}.{slot})"
            for slot in sorted(set(table.slots) - set(job.tables[name].slots))
            if f"{name}.{slot}" not in dropped
        ]
    names = PartNames(stored.features, job.features, without_changed)
    outdated = dropped_regressions(relabeled, job)
    change = module_change(stored, job, without_changed)
    found += change.problems()
    for name, move in change.moves.items():
        if move.source:
            rules = "optimizer", job.dense[name].optimizer, stored.dense[move.source].optimizer
            found += [f"dense variable {name}: {how}" for how in _describe_mismatches(rules)]
    for name, variable in sorted(relabeled.dense.items()):
        if name in reset or name in outdated or name in change.replaced:
            continue
        if name not in job.dense:
            found.append(f"dense variable {name} is in the store, not in the job")
            continue
        before = migrate_dense_description(name, variable)
        now = job.dense[name]
        found += [f"dense variable {name}: {how}" for how in _dense_differences(before, now, names)]
    return [*label_advice(stored, job), *found] if found else []


def scorer_tables(stored: ModelDescription, job: ModelDescription) -> set[str]:
    """Return a recommender's tables that have or get a scorer's embeddings. Their IDs are its catalog."""
    shared = stored.tables.keys() & job.tables.keys()
    return {
        name
        for name in shared - stored.state_tables
        for table in (stored.tables[name], job.tables[name])
        if "@neighbors" in shared and (table.width, table.optimizer) != (1, "sgd")
    }


def expand_reset_names(stored: ModelDescription, reset: Collection[str]) -> frozenset[str]:
    """Return the names in `reset`, plus the embedding slot (TABLE.SLOT) of each feature there that has its own."""
    owners = (feature for feature in stored.features or () if not feature.borrows_rows)
    slots = (feature.reset_name for feature in owners if feature.name in reset)
    return frozenset(reset) | {rows for rows in slots if rows is not None}


def dropped_regressions(stored: ModelDescription, job: ModelDescription) -> set[str]:
    """Return the stacked regressions and floors that are off, or whose inputs changed with their label's loss."""

    def is_dropped(name: str) -> bool:
        if name not in job.dense:
            return True
        has_other_inputs = stored.dense[name].parts != job.dense[name].parts
        return has_other_inputs and has_another_loss(name, stored, job)

    return {
        name
        for name, variable in stored.dense.items()
        if variable.optimizer in (REGRESSION, "floor") and is_dropped(name)
    }


def dropped_raw_id_slots(
    stored: ModelDescription, reset: Collection[str], kept: Collection[int]
) -> frozenset[str]:
    """Return the slots (TABLE.SLOT) whose stored original ID strings a job discards when it resumes.

    reset: The result of expand_reset_names(). kept: The slots whose strings the job keeps.
    """
    names = filter_name_tables(stored.tables)
    rows = {
        slot: {name, f"{name}.{slot}"}
        for name, table in stored.tables.items()
        if name not in names
        for slot in table.slots
    }
    return frozenset(
        f"{table}.{slot}"
        for table in names
        for slot in stored.tables[table].slots
        if slot not in kept or not rows.get(slot, set()).isdisjoint(reset)
    )


def _dense_differences(
    stored: DenseDescription, job: DenseDescription, names: PartNames
) -> list[str]:
    if stored.optimizer == job.optimizer == REGRESSION:
        return []

    fits = can_adapt_dense(stored, job, names)
    is_as_large = stored.shape == job.shape
    if is_as_large and not fits:
        return ["its stored weights were trained on none of the job's current inputs"]
    shapes = () if fits else (("shape", list(job.shape), list(stored.shape)),)
    sizes = (("optimizer state", job.state_size, stored.state_size),)
    return _describe_mismatches(
        *shapes,
        ("optimizer", job.optimizer, stored.optimizer),
        *(sizes if is_as_large or not fits else ()),
    )


def _table_differences(stored: TableDescription, job: TableDescription) -> list[str]:
    return _describe_mismatches(
        ("width", job.width, stored.width),
        ("optimizer", job.optimizer, stored.optimizer),
        ("optimizer state per row", job.state_width, stored.state_width),
        ("initializer", job.initializer, stored.initializer),
    )


def _describe_mismatches(*pairs: tuple[str, object, object]) -> list[str]:
    """Return a sentence for each (property, job value, stored value) that differs.

    The optimizer state size is mentioned only if it is the sole difference, since the others imply it.
    """
    changed = [(what, now, before) for what, now, before in pairs if now != before]
    return [
        f"{what} is {now} in the job, {before} in the store"
        for what, now, before in changed
        if len(changed) == 1 or not what.startswith("optimizer state")
    ]
