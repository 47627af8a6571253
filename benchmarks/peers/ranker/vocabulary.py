"""Map the log's IDs to the row numbers that the peer's fixed-size tables need."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.peers.ranker import LABEL, LISTS, NUMBERS, SPARSE

if TYPE_CHECKING:
    from pathlib import Path


def read_row_numbers(log: Path) -> tuple[pa.RecordBatch, list[int]]:
    """Return the log with each column's IDs numbered from 0, and the number of distinct IDs in each column of SPARSE."""
    file = pq.ParquetFile(log)
    columns, sizes = {}, []
    # Only one column's original IDs are in memory at a time.
    for name in [*SPARSE, *NUMBERS, LABEL]:
        column: Any = file.read([name], use_threads=False).combine_chunks()[name].chunk(0)
        if name in SPARSE:
            encoded = (column.values if name in LISTS else column).dictionary_encode()
            sizes.append(len(encoded.dictionary))
            rows = encoded.indices
            column = pa.ListArray.from_arrays(column.offsets, rows) if name in LISTS else rows
        columns[name] = column
    return pa.RecordBatch.from_pydict(columns), sizes
