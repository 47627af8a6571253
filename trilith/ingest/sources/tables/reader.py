"""Readers for the data files of Delta and Iceberg tables, which can skip rows without shifting offsets."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array
from trilith.ingest.errors import SourceError
from trilith.ingest.record_sizes import split_by_size
from trilith.ingest.sources.file_access.files import READ_ERRORS, DataFile
from trilith.ingest.sources.file_access.reader import Reader
from trilith.ingest.sources.formats.columnar import ColumnarReader, ParquetTable
from trilith.ingest.sources.nested.stored_columns import find_column, project_columns
from trilith.ingest.sources.tables.columns import MappedTable
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS
from trilith.ingest.stream.row_hashes import row_hashes
from trilith.model.columns.numbers import parse_numbers
from trilith.model.features.rows import InputRows

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from io import IOBase

    from trilith.base.arrays import I64, U64, Bool
    from trilith.ingest.sources.tables.columns import Opener
    from trilith.ingest.sources.tables.lake_table import LakeTable, TableFile
    from trilith.ingest.stream.events import EventChunk
    from trilith.model.assembly.event_time import EventTimeSpec

# The name of a temporary column that marks the rows to skip. The NUL character avoids a clash with real columns.
_SKIPPED = "\0skipped"
# SageMaker's offline store adds these columns to every table. A row with is_deleted is a tombstone.
_IS_DELETED = "is_deleted"
_OF_SAGEMAKER = frozenset([_IS_DELETED, "write_time", "api_invocation_time"])


@dataclass(frozen=True, slots=True)
class MaskedFile(DataFile):
    """A file of a table and the positions of the rows to skip in it."""

    file: TableFile
    skipped: I64


class LakeTableReader(Reader):
    """A reader of Delta or Iceberg data files that flags rows to skip, for drop_skipped_rows() to remove later.

    Removing them here would change the offsets that a sorting reader assigns to the other rows.
    """

    def __init__(
        self, table: LakeTable, select: Sequence[str], opener: Opener, max_record_bytes: int
    ) -> None:
        self._names = table.schema.names
        self._select = list(select)
        # Skip SageMaker's deleted rows, unless the job itself reads the column is_deleted.
        is_marked = _OF_SAGEMAKER.issubset(self._names) and _IS_DELETED not in select
        self._flag_columns = [_IS_DELETED] if is_marked else []
        self._reader = ColumnarReader(
            partial(MappedTable, table.columns, opener),
            [*select, *self._flag_columns],
            DEFAULT_CHUNK_ROWS,
            max_record_bytes,
        )

    def columns(self, file: DataFile) -> Sequence[str]:
        del file
        return self._names

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        masked = cast("MaskedFile", file)
        chunks = self._reader.read(masked.file, begin)
        try:
            for chunk in chunks:
                columns = list(chunk.columns.columns)
                names = list(self._select)
                first, end = np.searchsorted(masked.skipped, [chunk.span.begin, chunk.span.end])
                skipped = masked.skipped[first:end]

                # Each mark is a mask of rows to skip. The column is_deleted was selected last, and is removed here.
                marks = [np.isin(chunk.offsets, skipped)] if len(masked.skipped) else []
                if self._flag_columns:
                    marks.append(parse_numbers(columns.pop()).values == 1)
                if marks:
                    columns.append(arrow_array(np.any(marks, axis=0)))
                    names.append(_SKIPPED)

                rejected = [record for record in chunk.rejected if record.offset not in skipped]
                yield replace(
                    chunk,
                    columns=pa.RecordBatch.from_arrays(columns, names=names),
                    rejected=rejected,
                    skipped=chunk.skipped + len(chunk.rejected) - len(rejected),
                )
        finally:
            close_stream(chunks)


def drop_skipped_rows(chunk: EventChunk) -> EventChunk:
    """Drop the rows that LakeTableReader has marked, and count them as skipped."""
    names = chunk.columns.schema.names
    if _SKIPPED not in names:
        return chunk
    kept = ~chunk.columns[_SKIPPED].to_numpy(zero_copy_only=False)
    columns = chunk.columns.select([name for name in names if name != _SKIPPED])
    return replace(chunk, columns=columns).keep_rows(kept)


class LakeRowReader:
    """A reader of Delta or Iceberg data files, used to compare their rows. Read errors raise SourceError.

    select: The columns that the job reads.
    """

    def __init__(self, table: LakeTable, select: Sequence[str]) -> None:
        self._columns = table.columns
        self._fields: Any = table.schema
        self._select = select

    def count_records(self, file: TableFile) -> int:
        """Return the number of rows, including deleted ones."""
        if file.records is not None:
            return file.records
        return sum(rows.num_rows for rows in self.read(file, self._fields.names[:1]))

    def hash_rows(self, file: TableFile, only_selected: bool) -> U64:
        """Hash all columns of each row, or only those that the job reads."""
        batches = self.read(file, self._select if only_selected else None)
        return np.concatenate([np.empty(0, np.uint64), *map(row_hashes, batches)])

    def event_time_mask(self, file: TableFile, event_time: EventTimeSpec, until_us: int) -> Bool:
        """Return a mask of the file's rows whose event time is valid and not after `until_us`."""
        masks = [np.empty(0, np.bool_)]
        for batch in self.read(file, [event_time.column]):
            rows = InputRows(batch, np.empty(0, np.int64))
            masks.append(event_time.extract(rows) <= until_us)
            masks[-1][list(rows.rejections)] = False
        return np.concatenate(masks)

    def read(self, file: TableFile, names: Sequence[str] | None) -> Iterator[pa.RecordBatch]:
        """Yield batches of the named columns, or of all columns if `names` is None."""
        names = self._fields.names if names is None else names
        paths = [find_column(self._fields, name) for name in names]
        try:
            with file.open() as raw:
                stored = MappedTable(self._columns, ParquetTable, file, cast("IOBase", raw))
                for _, batch in stored.batches([path for path in paths if path], 0):
                    for rows in split_by_size(batch):
                        yield project_columns(rows, paths, names)
        except READ_ERRORS as error:
            raise SourceError(
                file.partition, 0, f"cannot read {file} to find the table's new rows: {error}"
            ) from error
