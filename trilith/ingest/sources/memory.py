"""A source that reads an Arrow table in memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import xxhash

from trilith.ingest.arrow import table_to_batch
from trilith.ingest.record_sizes import (
    CHUNK_BYTES,
    copy_decoded,
    may_exceed,
    record_sizes,
    size_bounds,
)
from trilith.ingest.sources.nested.stored_columns import (
    find_column,
    project_columns,
    undecodable_rows,
)
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, EventChunk, reject_rows
from trilith.ingest.stream.source import Source

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    import pyarrow as pa

TABLE_PREFIX = "table-"


class MemorySource(Source):
    """A table as a stream with one partition, which is named after a hash of the table's contents.

    columns: The columns to read, which may be nested ("user.id"). Those that the table lacks are left out.
    """

    def __init__(self, table: pa.Table, columns: Iterable[str]) -> None:
        self.table = table
        schema = table.schema
        self._paths = {name: path for name in columns if (path := find_column(schema, name))}
        self._name: str | None = None

    @property
    def name(self) -> str:
        if self._name is None:
            digest = xxhash.xxh3_64()
            for _, rows in self._batches_from(0):
                digest.update(memoryview(rows.serialize()))
            self._name = TABLE_PREFIX + digest.hexdigest()
        return self._name

    @name.setter
    def name(self, name: str) -> None:
        self._name = name

    def partitions(self) -> Sequence[str]:
        return [self.name]

    def count_records(self, partition: str) -> int:
        del partition
        return self.table.num_rows

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        for offset, rows in self._batches_from(begin):
            chunk = EventChunk.from_rows(partition, offset, self.select_columns(rows))
            yield reject_rows(chunk, undecodable_rows(rows))

    def select_columns(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Reduce a batch of the table's rows to the columns that this source reads."""
        return (
            project_columns(rows, [*self._paths.values()], [*self._paths]) if self._paths else rows
        )

    def _batches_from(self, begin: int) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Yield each chunk's offset and rows. A chunk of long records ends at CHUNK_BYTES."""
        for offset in range(begin, self.table.num_rows, DEFAULT_CHUNK_ROWS):
            rows = self.table.slice(offset, DEFAULT_CHUNK_ROWS)
            bounds = []
            if may_exceed(rows, CHUNK_BYTES):
                sizes = np.concatenate([*map(record_sizes, rows.to_batches())])
                bounds = size_bounds(sizes, CHUNK_BYTES)

            if len(bounds) <= 1:
                yield offset, table_to_batch(rows)
                continue
            for first, end in bounds:
                yield offset + first, copy_decoded(table_to_batch(rows.slice(first, end - first)))
