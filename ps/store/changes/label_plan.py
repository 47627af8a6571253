"""Plan how a checkpoint's variables and rows follow a change of the job's labels.

A label owns whole dense variables, one row of the label statistics, and some columns of tables. The plan moves these
to the label's new name and position, and describes the result as a checkpoint with the job's labels. All other
changes are then found from that description. ps.store.changes.label_fit applies the plan, and a PyTorch module moves its own
variables (ps.store.changes.module_change).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from trilith.ps.labels import SCORER_LOGIT, STATISTICS_PER_LABEL, statistics_variable
from trilith.ps.state.counters import WindowedCounters
from trilith.ps.state.label_counts import PAIRS
from trilith.ps.store.changes.label_change import (
    kept_labels,
    label_sources,
    redefined_labels,
    renamed_counts,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from trilith.ps.dense.spec import Parts
    from trilith.ps.store.description import DenseDescription, ModelDescription, TableDescription

# The stored index of each of the job's labels, columns or inputs, or None for a new one.
Sources = tuple[int | None, ...]

# This optimizer supports only one label, and has a dense variable of its own.
_KALMAN = "kalman"
_KALMAN_GAINS = "gains"
# The part of an initializer's description that counts a row's linear weights, such as ", first 2 at 0" for two labels.
# Checkpoints store an initializer only as this text.
_LEADING_ZEROS = re.compile(r", first \d+ at 0$")


class _OwnedVariable(NamedTuple):
    """A dense variable of which each label has its own.

    single: Its name in a model with one label, or None if such a model lacks it.
    template: Its name in a model with several labels, with {} for the label, as in "click.linear".
    """

    single: str | None
    template: str

    def name_in(self, model: ModelDescription, label: str) -> str | None:
        return self.template.format(label) if model.has_several_labels else self.single


_STACKING = _OwnedVariable("stacking", "stacking:{}")
# The variables of the stages around a model, such as calibration. A PyTorch module can have these too.
_STAGE_VARIABLES = (
    _STACKING,
    _OwnedVariable("platt_scaling", "platt_scaling:{}"),
    _OwnedVariable("floor", "floor:{}"),
    _OwnedVariable("labels.extremes", "labels.extremes:{}"),
)
# Only a model with `experts` has gates.
_GATE = _OwnedVariable(None, "{}.gate")
_DEEPFM_VARIABLES = (
    _OwnedVariable("linear", "{}.linear"),
    _OwnedVariable("mlp.out.weight", "{}.out"),
    _OwnedVariable(None, "{}.pairs"),
    _GATE,
)


class MovedVariable(NamedTuple):
    """The stored name of a variable, and its stored description with the job's names for its inputs."""

    source: str
    stored: DenseDescription


class MovedColumns(NamedTuple):
    """The stored column of each column of a table, and the table's description before and after the move."""

    sources: Sources
    stored: TableDescription
    result: TableDescription


@dataclass(frozen=True, slots=True)
class LabelPlan:
    """The conversion of a checkpoint to a job's labels.

    result: The description of the converted checkpoint.
    sources: The stored position of each of the job's labels.
    variables: The converted dense variables, by their names in the job.
    statistics: The name of the one among them that has a row for each label.
    replaced: The stored dense variables that are converted or dropped.
    tables: The converted tables.
    """

    result: ModelDescription
    sources: Sources = ()
    variables: Mapping[str, MovedVariable] = field(default_factory=dict)
    statistics: str | None = None
    replaced: frozenset[str] = frozenset()
    tables: Mapping[str, MovedColumns] = field(default_factory=dict)


def plan_labels(
    stored: ModelDescription, job: ModelDescription, reset: Collection[str] = ()
) -> LabelPlan:
    """Plan the conversion of a checkpoint to the job's labels. The parts in `reset` are not converted."""
    sources = label_sources(stored, job)
    if sources is None or not (stored.label_targets and job.label_targets):
        return LabelPlan(stored)  # one side's labels are unknown, so nothing is converted

    renamed = _new_input_names(stored, job)
    are_labels_unchanged = stored.labels == job.labels and sources == tuple(range(len(sources)))
    if are_labels_unchanged:
        # Counts are also named after their features, which may have been renamed.
        dense = {name: _with_renamed_inputs(old, renamed) for name, old in stored.dense.items()}
        return LabelPlan(replace(stored, dense=dense))

    statistics = statistics_variable(job.targets_by_label)
    new_names = _new_variable_names(stored, job)

    dense = {}
    variables = {}
    # `dense` describes every variable that remains, and `variables` only those to convert: the label statistics and the
    # renamed ones. A new name of None drops a variable.
    for source, stored_variable in stored.dense.items():
        name = new_names.get(source, source)
        if name is None or source in reset:
            continue

        variable = _with_renamed_inputs(stored_variable, renamed)
        # The statistics are missing from `new_names` if they no longer apply. They then stay as they are stored.
        if name == statistics and source in new_names:
            dense[name] = replace(variable, shape=_statistics_shape(job))
            variables[name] = MovedVariable(source, variable)
        elif name != source:
            dense[name] = _converted_variable(variable, job.dense.get(name))
            variables[name] = MovedVariable(source, variable)
        else:
            dense[name] = variable

    tables = {}
    shared_tables = stored.tables.keys() & job.tables.keys()
    for name in shared_tables.difference(reset):
        moved = _move_columns(name, stored, job, sources)
        # A table needs no conversion if all its columns stay in place.
        if moved is not None and moved.sources != tuple(range(moved.stored.width)):
            tables[name] = moved

    converted_tables = {name: moved.result for name, moved in tables.items()}
    return LabelPlan(
        result=replace(stored, dense=dense, tables={**stored.tables, **converted_tables}),
        sources=sources,
        variables=variables,
        statistics=statistics,
        replaced=frozenset(old for old, new in new_names.items() if old != new),
        tables=tables,
    )


def label_advice(stored: ModelDescription, job: ModelDescription) -> list[str]:
    """Explain the changes to the labels that no plan can convert, each with a way out."""
    if not (stored.has_several_labels or job.has_several_labels):
        return []
    if stored.labels is None:
        unknown = (
            "the checkpoint does not record its labels; if you changed them, first train the job with "
            "its previous labels until it saves a checkpoint"
        )
        return [unknown]

    advice = [
        f"label {name} has another `loss` or `given` than it was trained with; give it a new `name` in "
        "`labels`, so that it starts untrained and the other labels keep their weights"
        for name in _rescaled_labels(stored, job)
    ]
    had_experts = _GATE.name_in(stored, stored.labels[0]) in stored.dense
    if had_experts and not job.has_several_labels:
        advice.append(
            f"the labels {', '.join(stored.labels)} were trained with `experts`, which needs several "
            "labels; keep `experts` and a second label, and give that label `weight: 0`"
        )
    return advice


def has_another_loss(regression: str, stored: ModelDescription, job: ModelDescription) -> bool:
    """Return whether the label of one of the job's stacked regressions was trained with another loss."""
    changes = redefined_labels(stored, job).items()
    return any(
        "loss" in keys and _STACKING.name_in(job, label) == regression for label, keys in changes
    )


def _rescaled_labels(stored: ModelDescription, job: ModelDescription) -> list[str]:
    """Return the labels whose stored statistics no longer apply, because their `loss` or `given` has changed."""
    if not stored.label_targets or statistics_variable(stored.targets_by_label) not in stored.dense:
        return []
    changes = redefined_labels(stored, job)
    return [name for name, keys in changes.items() if "loss" in keys or "given" in keys]


def _has_module(stored: ModelDescription, job: ModelDescription) -> bool:
    """Return whether either model is a PyTorch module."""
    return bool(stored.trace or job.trace or job.plan_change)


def _new_variable_names(stored: ModelDescription, job: ModelDescription) -> dict[str, str | None]:
    """Map each stored variable that depends on the labels to its name in the job, or to None if it is dropped."""
    owned = _STAGE_VARIABLES if _has_module(stored, job) else _STAGE_VARIABLES + _DEEPFM_VARIABLES
    new_labels = {old: new for new, old in kept_labels(stored, job).items()}

    names: dict[str, str | None] = {}
    for label in stored.labels or ():
        new_label = new_labels.get(label)
        for variable in owned:
            if name := variable.name_in(stored, label):
                names[name] = None if new_label is None else variable.name_in(job, new_label)

    if not _rescaled_labels(stored, job):
        stored_statistics = statistics_variable(stored.targets_by_label)
        names[stored_statistics] = statistics_variable(job.targets_by_label)
    if job.has_several_labels and not stored.has_several_labels:
        names[_KALMAN_GAINS] = None
    return {old: new for old, new in names.items() if old in stored.dense}


def _new_input_names(stored: ModelDescription, job: ModelDescription) -> dict[str, str]:
    """Map the stored inputs that are named after a label or a feature to their names in the job."""
    names = {old: new for new, old in renamed_counts(stored, job).items()}
    for label, stored_label in kept_labels(stored, job).items():
        names[_scorer_logit(stored, stored_label)] = _scorer_logit(job, label)
    return names


def _scorer_logit(model: ModelDescription, label: str) -> str:
    """Return the name of a label's input to a feed's click regression. A single label is always "click"."""
    return SCORER_LOGIT + (label if model.has_several_labels else "click")


def _statistics_shape(job: ModelDescription) -> tuple[int, ...]:
    if job.has_several_labels:
        return len(job.label_targets), STATISTICS_PER_LABEL
    # A binary label has only a count and a mean.
    return (STATISTICS_PER_LABEL,) if job.label_targets[0].is_numeric else (2,)


def _with_renamed_inputs(
    variable: DenseDescription, renamed: Mapping[str, str]
) -> DenseDescription:
    """Return a description in which the inputs have their new names. `renamed` maps stored names to new ones."""
    # If "a" is renamed to "b", a stored input "b" must not be mistaken for it. Unless that input is renamed too, it
    # belongs to a removed label, and gets a name that matches none of the job's inputs.
    names = {name: f"{name} (removed)" for name in renamed.values()}
    names.update(renamed)

    def rename(parts: Parts) -> Parts:
        return tuple((names.get(name, name), extent) for name, extent in parts)

    axes = tuple(None if parts is None else rename(parts) for parts in variable.parts)
    return replace(variable, parts=axes)


def _converted_variable(stored: DenseDescription, job: DenseDescription | None) -> DenseDescription:
    """Describe a moved variable, which gets the job's optimizer."""
    if job is None:
        return stored
    return replace(stored, optimizer=job.optimizer, state_size=job.state_size)


def _move_columns(
    table: str, stored: ModelDescription, job: ModelDescription, sources: Sources
) -> MovedColumns | None:
    """Return how a table's columns move, or None if it has no columns of labels or differs in other ways."""
    before = stored.tables[table]
    now = job.tables[table]

    if table == PAIRS:
        # These are the stored positions of the job's labels that have pair counts.
        counted = [sources[position] for position in _paired_labels(job)]
        return _move_pair_counts(before, now, _paired_labels(stored), counted)
    if table in stored.state_tables:
        return _move_counters(before, now, sources)
    if _has_module(stored, job):
        return None
    return _move_linear_weights(before, now, len(stored.label_targets), sources)


def _move_linear_weights(
    before: TableDescription, now: TableDescription, stored_labels: int, sources: Sources
) -> MovedColumns | None:
    """Move the columns of rows that hold a linear weight for each label, and then the shared embedding.

    The result takes only those properties from `now` that a change of labels explains. All others stay as stored, so
    that the compatibility check still reports them.
    """
    columns = (*sources, *range(stored_labels, before.width))
    if len(columns) != now.width:
        return None

    result = replace(before, width=now.width, state_width=now.state_width)
    if before.optimizer == _KALMAN:
        result = replace(result, optimizer=now.optimizer)
    if _embedding_initializer(before) == _embedding_initializer(now):
        result = replace(result, initializer=now.initializer)
    return MovedColumns(columns, before, result)


def _embedding_initializer(table: TableDescription) -> str:
    """Return a table's initializer without the count of linear weights, which changes with the labels."""
    return _LEADING_ZEROS.sub("", table.initializer)


def _paired_labels(model: ModelDescription) -> list[int]:
    """Return the positions of the labels that have pair counts."""
    if not model.has_several_labels:
        return [0]
    return [
        position for position, target in enumerate(model.label_targets) if target.loss == "logistic"
    ]


def _move_pair_counts(
    before: TableDescription,
    now: TableDescription,
    stored_labels: Sequence[int],
    sources: Sequence[int | None],
) -> MovedColumns | None:
    """Move the columns of rows that hold a number of examples, and then two sums for each counted label.

    stored_labels: The positions of the stored labels that have pair counts, in the order of their columns.
    sources: The stored position of each of the job's labels that have pair counts, or None for a new label.
    """
    columns: list[int | None] = [0]
    for source in sources:
        if source in stored_labels:
            first = 1 + 2 * stored_labels.index(source)
            columns += [first, first + 1]
        else:
            columns += [None, None]

    if before.width != 1 + 2 * len(stored_labels) or now.width != len(columns):
        return None
    return MovedColumns(tuple(columns), before, replace(before, width=now.width))


def _move_counters(
    before: TableDescription, now: TableDescription, sources: Sources
) -> MovedColumns | None:
    """Move the columns of windowed counters, if they differ in nothing but their number of outcomes."""
    # A state table's description has its merge rule in the field `optimizer`.
    old = WindowedCounters.from_stored(before.optimizer)
    new = WindowedCounters.from_stored(now.optimizer)
    if old is None or new is None or replace(old, outcomes=new.outcomes) != new:
        return None

    # Outcome 0 counts views, and outcome 1 + i counts label i. Not all labels need one: a feed counts only its first.
    outcomes: list[int | None] = [0]
    for source in sources[: new.outcomes - 1]:
        if source is not None and 1 + source < old.outcomes:
            outcomes.append(1 + source)
        else:
            outcomes.append(None)
    if len(outcomes) != new.outcomes:
        return None

    result = replace(before, width=now.width, optimizer=now.optimizer)
    return MovedColumns(old.columns_of(outcomes), before, result)
