"""Evidence: how much examples have said of each weight, which a replica keeps beside the weights if the job wants it.

The optimizer's state does not stay in a replica. One number of it does (ps.optimizers.Optimizer.evidence), in a table of its
own with the same keys, so that only requests that ask for it read it. A row that is missing there reads as 0: nothing is known.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import SpecError
from trilith.ps.initializers import Initializer

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.block.block import TableDelta
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.table.spec import TableSpec

# No table of a job is called so.
_SUFFIX = " (evidence)"


def evidence_of(table: str) -> str:
    """The name of the table with the evidence of another one's rows."""
    return table + _SUFFIX


def is_evidence(table: str) -> bool:
    """Whether a table has evidence of another one's rows."""
    return table.endswith(_SUFFIX)


def keeps_evidence(specs: Sequence[ShardSpec]) -> bool:
    """Whether replicas of these shards need blocks with the optimizer's state."""
    return any(table.serves_evidence for spec in specs for table in spec.tables)


def evidence_table(table: TableSpec) -> TableSpec:
    """Rows of one number, which live as long as those of `table`. The optimizer is that of `table`. Raises SpecError."""
    if table.optimizer.evidence(np.ones((1, table.state_width), np.float32)) is None:
        raise SpecError(
            f"table {table.name!r}: {table.optimizer.name} does not keep how much it knows; use kalman, ftrl or adagrad, or "
            "serve without uncertainty"
        )
    return replace(
        table,
        name=evidence_of(table.name),
        width=1,
        initializer=Initializer(),
        served_as="float32",
        serves_evidence=False,
    )


def with_evidence(
    tables: Mapping[str, TableDelta], uncertain: Mapping[str, TableSpec]
) -> dict[str, TableDelta]:
    """The changes of a block's tables, and what follows from them for the evidence of those in `uncertain`."""
    found = dict(tables)
    for name, spec in uncertain.items():
        rows = tables.get(name)
        if rows is not None:
            evidence = spec.optimizer.evidence(rows.state)
            assert evidence is not None  # noqa: S101  # evidence_table() has seen to it
            found[evidence_of(name)] = replace(
                rows, weights=evidence[:, None], state=rows.state[:, :0]
            )
    return found
