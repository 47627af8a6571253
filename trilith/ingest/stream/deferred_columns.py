"""Decode a stored table's columns only in the blocks that a worker's batches reach (docs/design/sources.md#skimming).

A *block* is the unit in which a file can be decoded, which is a Parquet row group or an Arrow record batch. In place of
the deferred columns, a skimmed row has a *reference*, which combines its file's number with its row in that file.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, Protocol

import numpy as np

from trilith.ingest.arrow import arrow_array, concat_batches

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64
    from trilith.ingest.arrow import ArrowArray

# The low bits of a reference hold the row. The others allow for eight million files.
_ROW_BITS = 40
# So many of the latest files stay open, because only an open file stays readable after it is renamed or deleted.
_MOST_OPEN = 32


class BlockFile(Protocol):
    """The deferred columns of one file.

    bounds: Block i has the rows [bounds[i], bounds[i + 1]). They cover every row that has a reference.
    """

    bounds: Sequence[int]

    def read_block(self, number: int) -> pa.RecordBatch:
        """Return a block's rows. The file stays open, and keeps this block. Raises SourceError."""
        ...

    def drop_block(self) -> None:
        """Free the memory of the latest block."""
        ...

    def close(self) -> None:
        """Release the file and its block. A later read opens the file again."""
        ...


class DeferredColumns:
    """The files that defer the same columns. Not thread-safe.

    The files that the latest rows came from are *in use*. Only they keep a block, and they stay open whatever their age.
    """

    def __init__(self, no_rows: pa.RecordBatch) -> None:
        """`no_rows` is an empty batch with the schema of the blocks."""
        self._no_rows = no_rows
        self._files: list[BlockFile] = []
        self._in_use: set[int] = set()

    def add_file(self, file: BlockFile) -> int:
        """Return the reference of the file's row 0. The following rows have consecutive references."""
        self._files.append(file)
        expired = len(self._files) - 1 - _MOST_OPEN
        if expired >= 0 and expired not in self._in_use:
            self._files[expired].close()
        return (len(self._files) - 1) << _ROW_BITS

    def read(self, references: ArrowArray) -> pa.RecordBatch:
        """Return a copy of the rows with these references, in the same order. Raises SourceError."""
        wanted = np.asarray(references)
        if not len(wanted):
            return self._no_rows

        order = np.argsort(wanted, kind="stable")
        ascending = wanted[order]
        numbers, begins = np.unique(ascending >> _ROW_BITS, return_index=True)
        self._use(set(numbers.tolist()))

        parts: list[pa.RecordBatch] = []
        for number, in_file in zip(numbers.tolist(), np.split(ascending, begins[1:]), strict=True):
            parts += _take_rows(self._files[number], in_file - (number << _ROW_BITS))
        rows = concat_batches(parts)
        if np.array_equal(wanted, ascending):
            return rows
        return rows.take(arrow_array(np.argsort(order)))

    def close(self) -> None:
        """Release all files."""
        for file in self._files:
            file.close()

    def _use(self, numbers: set[int]) -> None:
        for number in self._in_use - numbers:
            if number < len(self._files) - _MOST_OPEN:
                self._files[number].close()
            else:
                self._files[number].drop_block()
        self._in_use = numbers


def _take_rows(file: BlockFile, rows: I64) -> Iterator[pa.RecordBatch]:
    """Yield copies of a file's ascending rows, block by block. A slice would keep its whole block in memory."""
    while len(rows):
        # An empty block has the same start as the next one, so take the last block with that start.
        number = bisect_right(file.bounds, rows[0]) - 1
        start, end = file.bounds[number : number + 2]
        count = int(rows.searchsorted(end))
        yield file.read_block(number).take(arrow_array(rows[:count] - start))
        rows = rows[count:]
