"""Defer the parsing of columns until a worker knows which records are its own (docs/design/sources.md#skimming)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array, concat_batches, filter_rows
from trilith.ingest.stream.deferred_columns import DeferredColumns
from trilith.ingest.stream.shared_decoding import SharedDecoding

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Hashable

    from trilith.ingest.arrow import ArrowArray
    from trilith.ingest.stream.deferred_columns import BlockFile

    # Converts unparsed valid records to their columns, with one row for each. A column of the null type keeps its
    # skimmed values.
    ParseRecords = Callable[[ArrowArray], pa.RecordBatch]


class Skim:
    """One stream's request to parse only the columns `needed` at first. Not thread-safe.

    A skimmed chunk has the rows and the rejected records of a parsed one, and complete() restores its columns.
    Until then, one more column holds each unparsed record, as a line of text or as a reference to a stored row.

    round_records: The number of records in which each worker has one batch of the largest size.
    decoding: Shares the Parquet columns that several workers on this machine need.
    """

    def __init__(self, needed: Collection[str], round_records: int = 0) -> None:
        self.needed = needed
        self.round_records = round_records
        self.decoding = SharedDecoding()
        # By file layout: the name of the column of unparsed records, and the function that parses it.
        self.parsers: dict[Hashable, tuple[str, ParseRecords]] = {}
        self._deferred: dict[pa.Schema, DeferredColumns] = {}

    def add_parser(self, layout: Hashable, parse: ParseRecords) -> str:
        """Return the name for a column of unparsed records. Files with the same layout share it."""
        name = f"@trilith:unparsed:{len(self.parsers)}"
        return self.parsers.setdefault(layout, (name, parse))[0]

    def add_blocks(self, schema: pa.Schema, file: BlockFile) -> tuple[str, int]:
        """Return the name for a column of references to a file's rows, and the reference of its row 0."""
        if schema not in self._deferred:
            self._deferred[schema] = DeferredColumns(pa.RecordBatch.from_pylist([], schema=schema))
        deferred = self._deferred[schema]
        return self.add_parser(schema, deferred.read), deferred.add_file(file)

    def close(self) -> None:
        """Close the files of the deferred columns. Completed rows stay valid."""
        for deferred in self._deferred.values():
            deferred.close()

    def complete(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Return rows with all their columns. They may come from several chunks, skimmed or not.

        Raises SourceError if a deferred column of a stored table cannot be read.
        """
        for name, parse in self.parsers.values():
            if name in rows.schema.names:
                return self._parse_records(rows, name, parse)
        return rows

    def _parse_records(
        self, rows: pa.RecordBatch, name: str, parse: ParseRecords
    ) -> pa.RecordBatch:
        records = rows[name]
        others = rows.drop_columns([name])
        if records.null_count:
            # Complete the rows with and without an unparsed record separately, and then restore their order.
            is_unparsed = records.is_valid().to_numpy(zero_copy_only=False)
            parts = filter_rows(others, ~is_unparsed), filter_rows(rows, is_unparsed)
            whole = concat_batches([self.complete(part) for part in parts if part.num_rows])
            # The inner argsort gives the original row of each row of `whole`, and the outer one inverts that.
            return whole.take(arrow_array(np.argsort(np.argsort(is_unparsed, kind="stable"))))

        parsed = parse(records)
        for column in others.schema.names:
            index = parsed.schema.get_field_index(column)
            # The column was skimmed, or the file lacks it and its path may have given it a value.
            if index >= 0 and pa.types.is_null(parsed.column(index).type):
                parsed = parsed.set_column(index, column, others[column])
        return parsed
