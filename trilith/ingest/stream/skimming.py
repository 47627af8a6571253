"""Defer the parsing of columns until a worker knows which records are its own (docs/design/sources.md#skimming)."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array, concat_batches, filter_rows
from trilith.ingest.stream.shared_decoding import SharedDecoding

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Hashable

    from trilith.ingest.arrow import ArrowArray

    # Converts valid records to their columns, with one row for each. A column of the null type keeps its skimmed values.
    ParseLines = Callable[[ArrowArray], pa.RecordBatch]


class Skim:
    """One stream's request to parse only the columns `needed` at first. Not thread-safe.

    A skimmed chunk has the rows and the rejected records of a parsed one, and complete() restores its columns.
    Parquet cannot be parsed by record, so its reader uses `decoding` instead.
    """

    def __init__(self, needed: Collection[str]) -> None:
        self.needed = needed
        self.decoding = SharedDecoding()
        # By file layout: the name of the column of unparsed records, and the function that parses it.
        self.parsers: dict[Hashable, tuple[str, ParseLines]] = {}

    def add_parser(self, layout: Hashable, parse: ParseLines) -> str:
        """Return the name for a column of unparsed records. Files with the same layout share it."""
        name = f"@trilith:unparsed:{len(self.parsers)}"
        return self.parsers.setdefault(layout, (name, parse))[0]

    def complete(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Return rows with all their columns. They may come from several chunks, skimmed or not."""
        for name, parse in self.parsers.values():
            if name in rows.schema.names:
                return self._parse_lines(rows, name, parse)
        return rows

    def _parse_lines(self, rows: pa.RecordBatch, name: str, parse: ParseLines) -> pa.RecordBatch:
        lines = rows[name]
        others = rows.drop_columns([name])
        if lines.null_count:
            # Complete the rows with and without a line separately, and then restore their order.
            has_line = lines.is_valid().to_numpy(zero_copy_only=False)
            parts = filter_rows(others, ~has_line), filter_rows(rows, has_line)
            whole = concat_batches([self.complete(part) for part in parts if part.num_rows])
            # The inner argsort gives the original row of each row of `whole`, and the outer one inverts that.
            return whole.take(arrow_array(np.argsort(np.argsort(has_line, kind="stable"))))

        parsed = parse(lines)
        for column in others.schema.names:
            index = parsed.schema.get_field_index(column)
            # The column was skimmed, or the file lacks it and its path may have given it a value.
            if index >= 0 and pa.types.is_null(parsed.column(index).type):
                parsed = parsed.set_column(index, column, others[column])
        return parsed
