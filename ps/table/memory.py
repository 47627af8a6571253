"""The memory that a table's rows need, and the number of rows for which to reserve address space."""

from __future__ import annotations

import math

from trilith.base.machine import mapped_bytes
from trilith.base.system import (
    physical_memory_bytes,
)
from trilith.ps.kernels.layout import row_layout
from trilith.ps.pages import MOST_TABLES, address_space_per_table
from trilith.ps.table.spec import MAX_CAPACITY_ROWS, TableSpec

# A row's key, times and index entries, at most.
_ROW_OVERHEAD_BYTES = 64
# A row's share of the hash index, rounded up.
_INDEX_BYTES = 8
_WORD_BYTES = 4
# Half of the address space of x86-64.
_ADDRESS_POOL_BYTES = 1 << 46
_LEAST_RESERVED_BYTES = 8 << 30
# A process needs this much (1.5 GiB) for libraries, batches, the block log, unsaved blocks and compaction.
_PROCESS_BYTES = 3 << 29
# The peak memory use for each byte of rows.
_PEAK_FACTOR = 1.3


def row_bytes(spec: TableSpec) -> int:
    """Return the memory of one row in a shard, with its index entry."""
    return _WORD_BYTES * row_layout(spec.width, spec.state_width).stride + _INDEX_BYTES


def row_memory_budget(process_bytes: int, copies: float = 1.0) -> int:
    """Return how much of a process's memory its rows may take, if it holds up to `copies` of them."""
    # Even a small process gives a quarter of its memory to rows.
    available_bytes = max(process_bytes - _PROCESS_BYTES, process_bytes / 4)
    return math.ceil(available_bytes / max(_PEAK_FACTOR, copies))


def rows_to_reserve(spec: TableSpec, each_bytes: int | None = None) -> int:
    """Return the rows to reserve addresses for: by default, enough to fill the machine's memory.

    each_bytes: The size of a row, by default in a shard. The result shrinks if addresses become scarce.
    """
    if spec.strict_capacity_rows is not None:
        return spec.strict_capacity_rows

    # A table takes at most 1 / MOST_TABLES of the addresses that are left, but at least _LEAST_RESERVED_BYTES.
    size_bytes = min(physical_memory_bytes(), (_ADDRESS_POOL_BYTES - mapped_bytes()) // MOST_TABLES)
    rows = max(size_bytes, _LEAST_RESERVED_BYTES) // (each_bytes or row_bytes(spec))
    rows = min(rows, MAX_CAPACITY_ROWS - 2)  # a replica needs two spare row numbers

    address_limit_bytes = address_space_per_table()
    if address_limit_bytes is None:
        return rows
    max_row_bytes = _WORD_BYTES * (spec.width + spec.state_width) + _ROW_OVERHEAD_BYTES
    return min(rows, address_limit_bytes // max_row_bytes)
