"""Apply the migrations (trilith.migrations) to the model description of a checkpoint that is being read."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.migrations.labels import find_labels
from trilith.migrations.state_tables import migrate_table, migrate_variable
from trilith.ps.labels import LabelTarget
from trilith.ps.store.formats.worker_fields import read_worker_fields

if TYPE_CHECKING:
    from trilith.ps.store.description import ModelDescription


def migrate_description(stored: ModelDescription, worker: bytes) -> ModelDescription:
    """Return a description in the current form. `worker` is the checkpoint's serialized worker state."""
    if stored.labels is None:
        stored = _with_labels(stored, worker)

    tables = {}
    for name, table in stored.tables.items():
        if migrated := migrate_table(name, table.width, table.optimizer):
            width, rule = migrated
            tables[name] = replace(table, width=width, optimizer=rule)

    dense = {}
    for name, variable in stored.dense.items():
        if migrated := migrate_variable(name, variable.shape, variable.optimizer):
            state_size, optimizer = migrated
            dense[name] = replace(variable, state_size=state_size, optimizer=optimizer)

    return replace(
        stored,
        tables={**stored.tables, **tables},
        dense={**stored.dense, **dense},
        old_tables={name: stored.tables[name] for name in tables},
        old_dense={name: stored.dense[name] for name in dense},
    )


def _with_labels(stored: ModelDescription, worker: bytes) -> ModelDescription:
    # A variable lists, for each axis, the (name, size) of the inputs along it, if they are known.
    axes = (parts for variable in stored.dense.values() for parts in variable.parts if parts)
    inputs = (name for parts in axes for name, _ in parts)
    labels = find_labels(
        stored.dense, stored.tables, inputs, lambda: read_worker_fields(worker), stored.recipe
    )
    if not labels:
        return stored

    targets = tuple(
        LabelTarget(column=None, positive_if=None, loss=label.loss, given=label.given)
        for label in labels.values()
    )
    return replace(stored, labels=tuple(labels), label_targets=targets)
