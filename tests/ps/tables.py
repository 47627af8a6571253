"""Tables to test on."""

from __future__ import annotations

from dataclasses import replace

from trilith.ps.optimizers import Sgd
from trilith.ps.table import Table, TableSpec


def counting_table(**changes: object) -> Table:
    """A table of one weight, which is the sum of what gradients() pushes by default."""
    spec = TableSpec("t", 1, Sgd(learning_rate=1.0), capacity_rows=10_000)
    return Table(replace(spec, **changes))  # type: ignore[arg-type]
