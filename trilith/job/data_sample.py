"""The first records of a job's data, which are all the data that the recipe may read."""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING

from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import SourceError
from trilith.ingest.record_sizes import SAMPLE_BYTES, memory_bytes
from trilith.ingest.stream.closing import close_stream

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Sequence

    import pyarrow as pa

    from trilith.ingest.stream.source import Source


@dataclass(frozen=True, slots=True)
class DataSample:
    """A reader of first records. `open_source` takes the columns, and whether to leave files unsorted."""

    open_source: Callable[[Sequence[str], bool], Source]

    def first_records(
        self, columns: Sequence[str], most: int = 1, *, is_unsorted: bool = False
    ) -> pa.RecordBatch | None:
        """Return the stream's first `most` chunks as one, or None if there are none or they lack a column.

        The sample ends early at SAMPLE_BYTES.
        """
        batches = []
        size_bytes = 0
        with closing(self.first_chunks(columns, most, is_unsorted=is_unsorted)) as chunks:
            for batch in islice(chunks, most):
                batches.append(batch)
                size_bytes += memory_bytes(batch)
                if size_bytes >= SAMPLE_BYTES:
                    break
        return concat_batches(batches) if batches else None

    def first_chunks(
        self, columns: Sequence[str], most: int, *, is_unsorted: bool = False
    ) -> Generator[pa.RecordBatch]:
        """Yield up to `most` chunks of each partition, until one is unreadable or lacks a column."""
        with suppress(SourceError):
            source = self.open_source(columns, is_unsorted)
            for partition in source.partitions():
                chunks = source.read(partition, 0)
                try:
                    for chunk in islice(chunks, most):
                        if not chunk.columns.num_rows:
                            continue
                        if not set(columns).issubset(chunk.columns.schema.names):
                            return
                        yield chunk.columns
                finally:
                    close_stream(chunks)
