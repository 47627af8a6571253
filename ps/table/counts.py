"""Read and restore a table's counters and size statistics."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.block.block import TableCounter
from trilith.ps.kernels import index
from trilith.ps.messages import TableStats

if TYPE_CHECKING:
    from trilith.ps.table.rows import TableRows


def counter(rows: TableRows) -> TableCounter:
    counters = rows.arrays.counters
    return TableCounter(
        rows_admitted=int(counters[index.ADMITTED]),
        rows_expired=int(counters[index.EXPIRED]),
        rows_evicted=int(counters[index.EVICTED]),
        occurrences_refused=int(counters[index.REJECTED]),
    )


def carry_on(rows: TableRows, counter: TableCounter) -> None:
    counters = rows.arrays.counters
    counters[index.ADMITTED] = counter.rows_admitted
    counters[index.EXPIRED] = counter.rows_expired
    counters[index.EVICTED] = counter.rows_evicted
    counters[index.REJECTED] = counter.occurrences_refused


def stats(rows: TableRows, allocated_bytes: int) -> TableStats:
    counters = rows.arrays.counters
    return TableStats(
        rows=len(rows),
        rows_admitted=int(counters[index.ADMITTED]),
        rows_expired=int(counters[index.EXPIRED]),
        rows_evicted=int(counters[index.EVICTED]),
        occurrences_refused=int(counters[index.REJECTED]),
        allocated_bytes=allocated_bytes,
    )
