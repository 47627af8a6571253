"""Evidence tables, which record how much training data supports each weight, for uncertainty estimates.

The evidence is the only part of the optimizer state that a replica keeps (ps.optimizers.Optimizer.evidence).
A separate table stores it, so that other requests do not pay for reading it. A missing row reads as 0.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import SpecError
from trilith.ps.optimizers.initializers import Initializer

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.block.block import TableDelta
    from trilith.ps.table.spec import TableSpec

# No table of a job has this suffix.
_SUFFIX = " (evidence)"


def evidence_table_name(table: str) -> str:
    """Return the name of the companion table that stores a weight table's data for uncertainty estimates."""
    return table + _SUFFIX


def is_evidence_table(table: str) -> bool:
    """Return whether a table stores data for uncertainty estimates rather than weights."""
    return table.endswith(_SUFFIX)


def evidence_table_spec(table: TableSpec) -> TableSpec:
    """Return the spec of a table's uncertainty companion. Raises SpecError for an unsupported optimizer."""
    if table.optimizer.evidence(np.ones((1, table.state_width), np.float32)) is None:
        raise SpecError(
            f"table {table.name!r}: the optimizer {table.optimizer.name} cannot estimate uncertainty; "
            "use kalman, ftrl, adagrad or split_adagrad, or turn off serve.uncertainty"
        )
    return replace(
        table,
        name=evidence_table_name(table.name),
        width=1,
        initializer=Initializer(),
        served_as="float32",
        serves_evidence=False,
    )


def add_evidence_tables(
    tables: Mapping[str, TableDelta], uncertain: Mapping[str, TableSpec]
) -> dict[str, TableDelta]:
    """Return `tables` plus uncertainty data, derived from optimizer state, for each table in `uncertain`."""
    extended = dict(tables)
    for name, spec in uncertain.items():
        rows = tables.get(name)
        if rows is not None:
            evidence = spec.optimizer.evidence(rows.state)
            assert evidence is not None  # noqa: S101  # evidence_table_spec() ensures this
            extended[evidence_table_name(name)] = replace(
                rows, weights=evidence[:, None], state=rows.state[:, :0]
            )
    return extended
