"""Check whether a job is compatible with a store's checkpoints, and which stored rows it drops.

A slot is one feature's rows in a table. Tables whose names start with @ usually hold state instead of embeddings. The
stored model is first converted to the job's labels (`relabeled`), so that only the remaining differences are reported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.ps.features import feature_differences
from trilith.ps.state.names import filter_name_tables
from trilith.ps.store.changes.dense_fit import REGRESSION, PartNames, can_adapt_dense
from trilith.ps.store.changes.label_plan import has_another_loss, label_advice, plan_labels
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
# The state tables with a feed's labels other than the click.
_LABEL_TABLES = ("@label_sums", "@user_labels")


class _Property(NamedTuple):
    """A property of a table or variable on both sides. `is_derived` means that it follows from the others."""

    name: str
    in_job: object
    in_store: object
    is_derived: bool = False


def find_incompatibilities(
    stored: ModelDescription, job: ModelDescription, reset: Collection[str] = ()
) -> list[str]:
    """Return one sentence for each reason that a job cannot use a store's rows.

    A job may change TTLs, admission, learning rates and optimizer settings, add features, slots, tables and
    dense variables, and remove or reorder features. It may also add, remove, rename and reorder labels.
    reset: Features, tables, slots (TABLE.SLOT) and dense variables that start empty, and so may differ
        freely.
    """
    problems = []
    changed: dict[str, str] = {}
    if stored.features is not None and job.features is not None:
        changed = feature_differences(stored.features, job.features, reset)
        problems += [f"feature {name}: {how}" for name, how in changed.items()]
    if stored.seed != job.seed:
        problems.append(
            f"the seed is {job.seed} in the job, {stored.seed} in the store; it determines the initial "
            "values of new embeddings"
        )

    # Do not report the consequences of a changed feature separately.
    reset_or_changed = {*reset, *changed}
    relabeled = plan_labels(stored, job, reset).result
    problems += _table_problems(stored, relabeled, job, reset, reset_or_changed)
    problems += _dense_problems(stored, relabeled, job, reset, reset_or_changed)
    return [*label_advice(stored, job), *problems] if problems else []


def _table_problems(
    stored: ModelDescription,
    relabeled: ModelDescription,
    job: ModelDescription,
    reset: Collection[str],
    reset_or_changed: Collection[str],
) -> list[str]:
    """Describe the stored tables and slots that do not fit. `relabeled` is `stored` with the job's labels."""
    dropped = expand_reset_names(stored, reset_or_changed)
    problems = []
    for name, table in sorted(relabeled.tables.items()):
        # A table of the IDs' original strings never conflicts, because dropped_raw_id_slots() drops what does not fit.
        is_name_table = bool(filter_name_tables([name]))
        if name in reset or is_name_table:
            continue
        if name not in job.tables:
            problems.append(_describe_removed_table(name))
            continue

        hint = _reset_hint(name, stored, job)
        differences = _table_differences(table, job.tables[name])
        problems += [f"table {name}: {how}{hint}" for how in differences]

        removed_slots = sorted(table.slots.keys() - job.tables[name].slots.keys())
        problems += [
            f"table {name}: slot {slot} is in the store, not in the job (to drop it: {name}.{slot})"
            for slot in removed_slots
            if f"{name}.{slot}" not in dropped
        ]
    return problems


def _describe_removed_table(name: str) -> str:
    problem = f"table {name} is in the store, not in the job"
    if name in _LABEL_TABLES:
        problem += f" (it holds a feed's labels after the click; to keep only the click, start once with --reset {name})"
    return problem


def _reset_hint(table: str, stored: ModelDescription, job: ModelDescription) -> str:
    """Return advice to append to a problem with this table, or "" if there is none."""
    if table in scorer_tables(stored, job):
        return f" (start once with --reset {table}, which keeps the feed's items and counts)"
    if table in _SET_BY:
        return f" (set by {_SET_BY[table]}; to empty it: --reset {table})"
    return ""


def _dense_problems(
    stored: ModelDescription,
    relabeled: ModelDescription,
    job: ModelDescription,
    reset: Collection[str],
    reset_or_changed: Collection[str],
) -> list[str]:
    """Describe the stored dense variables that do not fit, starting with those of a PyTorch module."""
    change = module_change(stored, job, reset_or_changed)
    problems = change.problems()
    for name, move in change.moves.items():
        if move.source:
            optimizer = _Property(
                "optimizer", job.dense[name].optimizer, stored.dense[move.source].optimizer
            )
            problems += [f"dense variable {name}: {how}" for how in _describe_mismatches(optimizer)]

    names = PartNames(stored.features, job.features, reset_or_changed)
    exempt = {*reset, *dropped_regressions(relabeled, job), *change.replaced}
    for name, variable in sorted(relabeled.dense.items()):
        if name in exempt:
            continue
        if name not in job.dense:
            problems.append(f"dense variable {name} is in the store, not in the job")
            continue
        differences = _dense_differences(variable, job.dense[name], names)
        problems += [f"dense variable {name}: {how}" for how in differences]
    return problems


def scorer_tables(stored: ModelDescription, job: ModelDescription) -> set[str]:
    """Return the tables in which a recommender's scoring model has embeddings, in the store or in the job.

    The IDs in these tables also serve as the recommender's catalog. The result is empty for any other kind of job.
    """
    shared = stored.tables.keys() & job.tables.keys()
    is_recommender = "@neighbors" in shared
    if not is_recommender:
        return set()

    def has_embeddings(table: TableDescription) -> bool:
        # Without a scorer, the table only lists IDs, and has one weight without optimizer state.
        return (table.width, table.optimizer) != (1, "sgd")

    return {
        name
        for name in shared - stored.state_tables
        if has_embeddings(stored.tables[name]) or has_embeddings(job.tables[name])
    }


def expand_reset_names(stored: ModelDescription, reset: Collection[str]) -> frozenset[str]:
    """Return the names in `reset`, plus the slot (TABLE.SLOT) of each feature among them.

    A feature adds no slot if it has no embeddings, or if it borrows those of another feature.
    """
    names = set(reset)
    for feature in stored.features or ():
        if feature.name in reset and not feature.borrows_rows and feature.reset_name is not None:
            names.add(feature.reset_name)
    return frozenset(names)


def dropped_regressions(stored: ModelDescription, job: ModelDescription) -> set[str]:
    """Return the stored variables of stacked regressions and floors that the job drops without a reset.

    Such a variable is dropped if the job lacks it, or if both its inputs and the loss of its label have changed.
    """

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
    # A name table has the same slot numbers as the tables whose IDs it describes.
    name_tables = filter_name_tables(stored.tables)
    is_slot_reset = {
        slot: name in reset or f"{name}.{slot}" in reset
        for name, table in stored.tables.items()
        if name not in name_tables
        for slot in table.slots
    }
    return frozenset(
        f"{table}.{slot}"
        for table in name_tables
        for slot in stored.tables[table].slots
        if slot not in kept or is_slot_reset.get(slot, False)
    )


def _dense_differences(
    stored: DenseDescription, job: DenseDescription, names: PartNames
) -> list[str]:
    """Return a sentence for each difference that prevents the job from using a stored dense variable."""
    # A stacked regression can be adapted to any inputs.
    if stored.optimizer == job.optimizer == REGRESSION:
        return []

    is_adaptable = can_adapt_dense(stored, job, names)
    has_same_shape = stored.shape == job.shape
    if has_same_shape and not is_adaptable:
        return ["its stored weights were trained on none of the job's current inputs"]

    shape = _Property("shape", list(job.shape), list(stored.shape))
    optimizer = _Property("optimizer", job.optimizer, stored.optimizer)
    state = _Property("optimizer state", job.state_size, stored.state_size, is_derived=True)
    if not is_adaptable:
        return _describe_mismatches(shape, optimizer, state)
    if has_same_shape:
        return _describe_mismatches(optimizer, state)
    # An adaptable variable may change its shape, and the size of its optimizer state then changes too.
    return _describe_mismatches(optimizer)


def _table_differences(stored: TableDescription, job: TableDescription) -> list[str]:
    return _describe_mismatches(
        _Property("width", job.width, stored.width),
        _Property("optimizer", job.optimizer, stored.optimizer),
        _Property("optimizer state per row", job.state_width, stored.state_width, is_derived=True),
        _Property("initializer", job.initializer, stored.initializer),
    )


def _describe_mismatches(*properties: _Property) -> list[str]:
    """Return a sentence for each property that differs. A derived one is mentioned only if no other differs."""
    changed = [entry for entry in properties if entry.in_job != entry.in_store]
    return [
        f"{entry.name} is {entry.in_job} in the job, {entry.in_store} in the store"
        for entry in changed
        if len(changed) == 1 or not entry.is_derived
    ]
