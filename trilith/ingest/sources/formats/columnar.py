"""Readers for Parquet, Feather and Arrow IPC files, which keep the stored column types."""

from __future__ import annotations

import math
from collections import Counter
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, cast

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from trilith.base.reasons import Reason, ReasonCode
from trilith.ingest.errors import CutShortError, SourceError, SourceSpecError
from trilith.ingest.record_sizes import (
    CHUNK_BYTES,
    MAX_RECORD_BYTES,
    copy_decoded,
    record_sizes,
    size_bounds,
    split_by_size,
)
from trilith.ingest.sources.file_access.content import FileChangedError, WatchedFile, read_error
from trilith.ingest.sources.file_access.files import READ_ERRORS
from trilith.ingest.sources.file_access.reader import Reader
from trilith.ingest.sources.formats.expansion import (
    ExpansionError,
    check_arrow_batch,
    check_arrow_dictionaries,
)
from trilith.ingest.sources.formats.row_groups import RowGroupDecoder
from trilith.ingest.sources.nested.stored_columns import (
    column_names,
    find_column,
    is_inside_list,
    nested_column_names,
    project_columns,
    undecodable_rows,
)
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, EventChunk, RejectedRecord, reject_rows
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from io import IOBase
    from typing import IO

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.nested.stored_columns import ColumnPath

_ARROW_FILE = b"ARROW1"
# Workers on one machine share the decoding of a Parquet row group by splitting its columns into at most _MOST_PARTS
# sets. With fewer than _LEAST_SHARED_ROWS rows in the group, sharing would cost more than it saves.
_MOST_PARTS = 16
_LEAST_SHARED_ROWS = 16_384
# Every worker opens and maps every part, which together takes longer than decoding one column once.
_LEAST_PART_COLUMNS = 3
# A worker that skims keeps only a fraction of each chunk. Larger chunks offset the fixed cost of each.
_SKIMMED_CHUNK_FACTOR = 4


class StoredTable(Protocol):
    """An open file of record batches. `n_rows` is valid once batches() is exhausted."""

    schema: pa.Schema
    n_rows: int

    def batches(
        self, paths: Sequence[ColumnPath] | None, begin: int
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Yield the batches from the one that holds row `begin`, each with the index of its first row.

        paths: The columns to read, or None for all. A nested column is returned inside its top-level column.
        """
        ...


class ColumnarReader(Reader):
    """The base reader for columnar formats, which selects columns and splits batches into chunks.

    select: The columns to read, in order, or None for all. "user.id" selects the field `id` of the struct
        column `user`. A column missing from a file reads as null, but the file must have one of the columns.
    max_record_bytes: A record is rejected if the strings and lists that are read exceed this size once decoded.
    A record with a string that is not UTF-8 is rejected too.
    """

    def __init__(
        self,
        opener: Callable[[DataFile, IOBase], StoredTable],
        select: Sequence[str] | None,
        chunk_rows: int,
        max_record_bytes: int = MAX_RECORD_BYTES,
    ) -> None:
        if chunk_rows < 1:
            raise SourceSpecError(f"chunk_rows must be at least 1, not {chunk_rows}")
        self.opener = opener
        self.max_record_bytes = max_record_bytes
        self._select = list(select) if select is not None else None
        self._chunk_rows = chunk_rows

    def columns(self, file: DataFile) -> Sequence[str]:
        with closing(WatchedFile(file, appends=False)) as raw:
            try:
                stored = self._open_table(file, raw)
                if stored is None:
                    return ()

                names = column_names(stored.schema)
                lacking = [name for name in self._select or () if name not in names]
                if any("." in name for name in lacking):
                    # Keys inside maps and JSON strings can only be found in the rows.
                    _, batch = next(stored.batches(None, 0), (0, None))
                    if batch is not None:
                        undecodable_rows(batch)  # only a valid batch can be measured
                        names += nested_column_names(next(split_by_size(batch), batch), lacking)
                return list(dict.fromkeys(names))
            except READ_ERRORS as error:
                raise _damaged_file_error(file, 0, error) from error

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        offset = begin  # the next unread record, at which an error is reported
        chunk_rows = self._chunk_rows * (1 if file.skim is None else _SKIMMED_CHUNK_FACTOR)
        with closing(WatchedFile(file, appends=False)) as raw:
            try:
                stored = self._open_table(file, raw)
                if stored is None:
                    if begin:
                        raise CutShortError(file.partition, begin, str(file), 0)
                    return

                paths = self._column_paths(file, stored.schema)
                present = None if paths is None else [path for path in paths if path is not None]
                for first, batch in stored.batches(present, begin):
                    # `first` counts rows in the file, and `start` in the batch, which may start before `begin`.
                    for start in range(max(begin - first, 0), batch.num_rows, chunk_rows):
                        rows = batch.slice(start, chunk_rows)
                        is_valid = isinstance(stored, ParquetTable) and stored.is_validated
                        undecodable = {} if is_valid else undecodable_rows(rows)
                        whole = EventChunk.from_rows(file.partition, first + start, rows)
                        for chunk in self._limit_sizes(whole):
                            raw.check_unchanged()
                            offset = chunk.span.end
                            yield self._finish_chunk(chunk, paths, undecodable, whole.span.begin)

                if begin > stored.n_rows:
                    raise CutShortError(file.partition, begin, str(file), stored.n_rows)
            except READ_ERRORS as error:
                raise _damaged_file_error(file, offset, error) from error

    def _limit_sizes(self, chunk: EventChunk) -> Iterator[EventChunk]:
        """Yield a chunk in parts of at most CHUNK_BYTES, and reject the records above the limit without decoding them."""
        sizes = record_sizes(chunk.columns)
        is_too_long = sizes > self.max_record_bytes
        if sizes.sum() <= CHUNK_BYTES and not is_too_long.any():
            yield chunk
            return

        partition = chunk.span.partition
        first = chunk.span.begin
        reason = Reason(f"longer than {self.max_record_bytes} bytes", ReasonCode.TOO_LONG)
        for begin, end in size_bounds(np.where(is_too_long, 0, sizes), CHUNK_BYTES):
            is_kept = ~is_too_long[begin:end]
            rejected = [
                RejectedRecord(partition, first + row, reason, f"({sizes[row]:,} bytes)")
                for row in (begin + np.flatnonzero(~is_kept)).tolist()
            ]
            rows = copy_decoded(chunk.columns.slice(begin, end - begin), is_kept)
            span = Span(partition, first + begin, first + end)
            yield EventChunk(span, chunk.offsets[begin:end][is_kept], rows, rejected)

    def _finish_chunk(
        self,
        chunk: EventChunk,
        paths: Sequence[ColumnPath | None] | None,
        reasons: Mapping[int, str],
        first: int,
    ) -> EventChunk:
        """Select a chunk's columns, and reject the records in `reasons`, whose keys count from the offset `first`."""
        if paths is not None and self._select is not None:
            chunk = replace(chunk, columns=project_columns(chunk.columns, paths, self._select))
        if not reasons:
            return chunk
        keys = enumerate((chunk.offsets - first).tolist())
        return reject_rows(chunk, {row: reasons[key] for row, key in keys if key in reasons})

    def _open_table(self, file: DataFile, raw: WatchedFile) -> StoredTable | None:
        return self.opener(file, cast("IOBase", raw)) if raw.size_bytes() else None

    def _column_paths(
        self, file: DataFile, schema: pa.Schema
    ) -> Sequence[ColumnPath | None] | None:
        """Return the path of each selected column, which is None if the file lacks that column.

        The whole result is None if all columns are read. Raises SourceError if a column to read has a duplicate
        name, or if the file has no selected column.
        """
        paths = (
            None if self._select is None else [find_column(schema, name) for name in self._select]
        )
        counts = Counter(schema.names)
        # A path starts with the name of its top-level column.
        names_to_read = counts if paths is None else {path[0] for path in paths if path is not None}
        duplicates = sorted(name for name in names_to_read if counts[name] > 1)
        if duplicates:
            raise SourceError(
                file.partition,
                0,
                f"{file} has duplicate column names: {', '.join(duplicates)}. Rename the duplicates",
            )

        if self._select is None or paths is None:
            return None
        if not any(paths):
            raise SourceError(
                file.partition,
                0,
                f"{file} has no column {', '.join(self._select)}; it has "
                f"{', '.join(column_names(schema))}",
            )
        return paths


class ParquetReader(ColumnarReader):
    """A reader for Parquet files.

    Row groups before the requested offset are not read. The reader keeps one row group's selected columns in
    memory, still encoded, plus a decoded batch whose size ingest.sources.formats.row_groups bounds.
    """

    def __init__(
        self,
        *,
        select: Sequence[str] | None = None,
        chunk_rows: int = DEFAULT_CHUNK_ROWS,
        max_record_bytes: int = MAX_RECORD_BYTES,
    ) -> None:
        super().__init__(ParquetTable, select, chunk_rows, max_record_bytes)


class ArrowReader(ColumnarReader):
    """A reader for Arrow IPC files (including Feather version 2) and streams, one batch at a time.

    The format is detected from the file's first bytes, not from its name.
    """

    def __init__(
        self,
        *,
        select: Sequence[str] | None = None,
        chunk_rows: int = DEFAULT_CHUNK_ROWS,
        max_record_bytes: int = MAX_RECORD_BYTES,
    ) -> None:
        super().__init__(_open_arrow_table, select, chunk_rows, max_record_bytes)


class ParquetTable:
    """A StoredTable over a Parquet file."""

    # Whether the strings of the latest batch are known to be UTF-8.
    is_validated = False

    def __init__(self, file: DataFile, raw: IOBase) -> None:
        self._decoding = None if file.skim is None else file.skim.decoding
        # Identifies the file's content among the workers that share its decoding.
        self._version = None
        if self._decoding is not None:
            self._version = file.partition, file.filesystem.ukey(file.path)
        self._raw = raw
        self._path = file.path
        self._file = pq.ParquetFile(cast("IO[bytes]", raw))
        self.schema = self._file.schema_arrow
        self.n_rows = self._file.metadata.num_rows

    def row_groups(self, begin: int) -> Iterator[tuple[int, int, Any]]:
        """Yield the number, first row and metadata of each row group with records from `begin` on."""
        first = 0
        for number in range(self._file.num_row_groups):
            group = self._file.metadata.row_group(number)
            if first + group.num_rows > begin:
                yield number, first, group
            first += group.num_rows

    def batches(
        self, paths: Sequence[ColumnPath] | None, begin: int
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        columns = parquet_columns(self.schema, paths)
        decoder = RowGroupDecoder(self._raw, self._file, columns, self._path)
        for number, first, group in self.row_groups(begin):
            plan = decoder.plan(number)
            shared = None
            if plan.is_plain:
                decode = partial(self._file.iter_batches, plan.step_rows, [number])
                shared = self._read_shared(decode, number, group.num_rows, columns or [])
            self.is_validated = shared is not None
            for batch in decoder.decode(number, plan) if shared is None else shared.to_batches():
                yield first, batch
                first += batch.num_rows

    def _read_shared(
        self,
        decode: Callable[..., Iterator[pa.RecordBatch]],
        group: int,
        rows: int,
        columns: list[str],
    ) -> pa.Table | None:
        """Decode a row group together with this machine's other workers. Return None if that is not possible."""
        if self._decoding is None or not columns or rows < _LEAST_SHARED_ROWS:
            return None

        def decode_fields(fields: Sequence[str]) -> Iterator[pa.RecordBatch]:
            wanted_columns = [name for name in columns if name.partition(".")[0] in fields]
            try:
                for batch in decode(wanted_columns, use_threads=False):
                    batch.validate(full=True)
                    yield batch
            except OSError as error:  # shared decoding would mistake it for a TMPDIR failure
                raise pa.ArrowInvalid(str(error)) from error

        # Split the top-level columns into sets, each with a function that decodes it.
        fields = list(dict.fromkeys(name.partition(".")[0] for name in columns))
        step = max(math.ceil(len(fields) / _MOST_PARTS), _LEAST_PART_COLUMNS)
        parts = [
            partial(decode_fields, fields[offset : offset + step])
            for offset in range(0, len(fields), step)
        ]
        # Workers that need the same data have the same key.
        key = (self._version, self.n_rows, group, columns)
        return self._decoding.read(key, rows, parts)


def parquet_columns(schema: pa.Schema, paths: Sequence[ColumnPath] | None) -> list[str] | None:
    """Return the column names to request from pyarrow. For a path inside a list or map, request its whole column."""
    if paths is None:
        return None
    names = (path[0] if is_inside_list(schema, path) else ".".join(path) for path in paths)
    return list(dict.fromkeys(names))


def _open_arrow_table(file: DataFile, raw: IOBase) -> StoredTable:
    magic = raw.read(len(_ARROW_FILE))
    raw.seek(0)
    return _ArrowTable(file, raw) if magic == _ARROW_FILE else _ArrowStream(file, raw)


class _ArrowStream:
    def __init__(self, file: DataFile, raw: IOBase) -> None:  # noqa: ARG002
        self._raw = raw
        self.schema = self._open_reader(None).schema
        self.n_rows = 0

    def batches(
        self, paths: Sequence[ColumnPath] | None, begin: int
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Yield the batches from row `begin` on. An IPC stream cannot seek, so earlier batches are discarded."""
        names = self.schema.names
        wanted = None if paths is None else sorted({names.index(path[0]) for path in paths})
        reader = self._open_reader(wanted)
        check_arrow_batch(self._raw, self._raw.tell())
        for batch in reader:
            first = self.n_rows
            self.n_rows += batch.num_rows
            if self.n_rows > begin:
                yield first, batch
            check_arrow_batch(self._raw, self._raw.tell())

    def _open_reader(self, fields: list[int] | None) -> pa.RecordBatchStreamReader:
        self._raw.seek(0)
        options = pa.ipc.IpcReadOptions(included_fields=fields)
        return pa.ipc.open_stream(self._raw, options=options)


class _ArrowTable:
    """A StoredTable over an Arrow IPC file. Its batches own their memory."""

    def __init__(self, file: DataFile, raw: IOBase) -> None:  # noqa: ARG002
        self._raw = raw
        self.schema = pa.ipc.open_file(raw).schema
        self._positions = check_arrow_dictionaries(raw)
        self.n_rows = 0

    def batches(
        self, paths: Sequence[ColumnPath] | None, begin: int
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        names = self.schema.names
        wanted = range(len(names)) if paths is None else {names.index(path[0]) for path in paths}
        whole = self._open_reader(sorted(wanted))
        narrow = self._open_reader([0])  # one column is enough to count the rows before `begin`

        for i in range(whole.num_record_batches):
            if i < len(self._positions):  # otherwise the footer is damaged
                check_arrow_batch(self._raw, self._positions[i])
            first = self.n_rows
            starts_before = first < begin
            batch = (narrow if starts_before else whole).get_batch(i)
            self.n_rows += batch.num_rows
            if self.n_rows > begin:
                # The batch that contains `begin` may have been read with one column, and is then read again.
                yield first, whole.get_batch(i) if starts_before else batch

    def _open_reader(self, fields: list[int]) -> pa.RecordBatchFileReader:
        return pa.ipc.open_file(self._raw, options=pa.ipc.IpcReadOptions(included_fields=fields))


def _damaged_file_error(file: DataFile, offset: int, error: Exception) -> SourceError:
    if isinstance(error, FileChangedError):
        return read_error(file, offset, error)
    if isinstance(error, ExpansionError):
        return SourceError(file.partition, offset, f"{file} has {error}")
    return SourceError(
        file.partition,
        offset,
        f"{file} is damaged or incomplete: {error}. Download or write the file again",
    )
