"""Read and restore a table's counters and size statistics."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.block.block import TableTally
from trilith.ps.kernels import index
from trilith.ps.messages import TableStats

if TYPE_CHECKING:
    from trilith.ps.table.rows import Rows


def tally(rows: Rows) -> TableTally:
    counters = rows.arrays.counters
    return TableTally(
        rows_admitted=int(counters[index.ADMITTED]),
        rows_expired=int(counters[index.EXPIRED]),
        rows_evicted=int(counters[index.EVICTED]),
        occurrences_refused=int(counters[index.REFUSED]),
    )


def carry_on(rows: Rows, tally: TableTally) -> None:
    counters = rows.arrays.counters
    counters[index.ADMITTED] = tally.rows_admitted
    counters[index.EXPIRED] = tally.rows_expired
    counters[index.EVICTED] = tally.rows_evicted
    counters[index.REFUSED] = tally.occurrences_refused


def stats(rows: Rows, allocated_bytes: int) -> TableStats:
    counters = rows.arrays.counters
    return TableStats(
        rows=len(rows),
        rows_admitted=int(counters[index.ADMITTED]),
        rows_expired=int(counters[index.EXPIRED]),
        rows_evicted=int(counters[index.EVICTED]),
        occurrences_refused=int(counters[index.REFUSED]),
        allocated_bytes=allocated_bytes,
    )
