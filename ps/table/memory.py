"""The memory that rows and their changes need, and the number of rows for which to reserve address space.

A process with up to R bytes of rows takes at most PROCESS_BYTES + PEAK_FACTOR * R (docs/guides/memory.md).
"""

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
# A process needs this much (1.5 GiB) for libraries, batches, the block log and _BASE_CHANGE_BYTES.
PROCESS_BYTES = 3 << 29
# The peak memory use for each byte of rows. The excess is for their changes.
PEAK_FACTOR = 1.3
# The memory for changes that even the smallest limit has.
_BASE_CHANGE_BYTES = 512 << 20
# The peak memory use for each byte of unsaved changes. Their blocks have spare capacity, a save merges them into a
# copy, and two earlier blocks may still be cached for readers.
_CHANGE_COPIES = 5


def row_bytes(spec: TableSpec) -> int:
    """Return the memory of one row in a shard, with its index entry."""
    return _WORD_BYTES * row_layout(spec.width, spec.state_width).stride + _INDEX_BYTES


def row_memory_budget(
    memory_bytes: int, peak_factor: float = PEAK_FACTOR, fixed_bytes: int = PROCESS_BYTES
) -> int:
    """Return the bytes of rows for which fixed_bytes + peak_factor * rows fits into this memory."""
    # Even a small process or a crowded machine gives a quarter of its memory to rows.
    available_bytes = max(memory_bytes - fixed_bytes, memory_bytes / 4)
    return math.ceil(available_bytes / peak_factor)


def change_memory_budget(limit_bytes: int, rows_bytes: float) -> float:
    """Return how many bytes of changes may wait for a checkpoint, given a memory limit and the size of the rows.

    Changes may also use the part of the limit that the rows have not reached, so a small model rarely saves early.
    """
    spare_bytes = _BASE_CHANGE_BYTES + PEAK_FACTOR * limit_bytes - min(rows_bytes, limit_bytes)
    return spare_bytes / _CHANGE_COPIES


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
