"""Choose the columns of a Parquet or Arrow file that are decoded only on demand (docs/design/sources.md#skimming)."""

from __future__ import annotations

from contextlib import ExitStack, closing
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple, Protocol, cast, runtime_checkable

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array
from trilith.ingest.errors import SourceError
from trilith.ingest.record_sizes import CHUNK_BYTES, is_fixed_size
from trilith.ingest.sources.file_access.constant_columns import needed_columns
from trilith.ingest.sources.file_access.content import FileChangedError, WatchedFile, read_error
from trilith.ingest.sources.file_access.files import READ_ERRORS, is_local
from trilith.ingest.sources.formats.expansion import ExpansionError
from trilith.ingest.sources.nested.stored_columns import project_columns

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from io import IOBase

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.nested.stored_columns import ColumnPath
    from trilith.ingest.stream.events import EventChunk

    # The path of each selected column by its name, or None if the column is not read from the file.
    Selection = Mapping[str, ColumnPath | None]


@runtime_checkable
class BlockTable(Protocol):
    """A StoredTable that can also decode a single block, which is a row group or a record batch.

    block_bounds: The first row of each block, and the end of the last. It covers all that batches() has yielded.
    """

    schema: pa.Schema
    block_bounds: list[int]

    def block_rows(self) -> int:
        """Return the number of rows in the largest block, or an estimate."""
        ...

    def read_block(self, number: int, paths: Sequence[ColumnPath]) -> pa.RecordBatch:
        """Return some columns of one block."""
        ...


class Deferral(NamedTuple):
    """The columns that a reader leaves out, and the column of references that replaces them."""

    names: frozenset[str]
    reference_column: str
    first_reference: int

    def replace_columns(self, chunk: EventChunk) -> EventChunk:
        """Replace a chunk's placeholders for the deferred columns with the references for Skim.complete()."""
        kept = [name for name in chunk.columns.schema.names if name not in self.names]
        references = arrow_array(chunk.offsets + np.int64(self.first_reference))
        columns = chunk.columns.select(kept).append_column(self.reference_column, references)
        return replace(chunk, columns=columns)


def defer_columns(
    file: DataFile,
    raw: WatchedFile,
    table: BlockTable,
    selection: Selection,
    opener: Callable[[DataFile, IOBase], object],
) -> Deferral | None:
    """Leave some columns of an open file to its Skim, or return None if that would save nothing.

    Only single numbers and times are deferred. A string or a list can make its record invalid or end a batch, which
    all workers must know.
    """
    # A remote file is downloaded in large ranges, so a second reader would download it twice.
    if file.skim is None or not is_local(file):
        return None

    needed = needed_columns(file)
    stored = {name: path for name, path in selection.items() if path is not None}
    types = {name: table.schema.field(path[0]).type for name, path in stored.items()}
    names = {name for name in stored if name not in needed and _is_number(types[name])}
    if len(names) == len(stored):
        names.remove(next(iter(stored)))  # the reader needs one column to count the rows
    if not names:
        return None

    rows = table.block_rows()
    size_bytes = rows * sum(types[name].bit_width for name in names) // 8
    # If a block is as long as a round of turns, every block holds a batch of every worker.
    if rows >= file.skim.round_records or size_bytes > CHUNK_BYTES:
        return None

    deferred = {name: stored[name] if name in names else None for name in selection}
    schema = pa.schema([(name, types[name] if name in names else pa.null()) for name in selection])
    blocks = _DeferredFile(file, raw.stamp, opener, deferred, table.block_bounds)
    return Deferral(frozenset(names), *file.skim.add_blocks(schema, blocks))


def _is_number(kind: pa.DataType) -> bool:
    return is_fixed_size(kind) and not pa.types.is_null(kind)


class _DeferredFile:
    """A BlockFile with a handle of its own, because the last batches are completed after the reader has ended."""

    def __init__(
        self,
        file: DataFile,
        stamp: object,
        opener: Callable[[DataFile, IOBase], object],
        selection: Selection,
        bounds: Sequence[int],
    ) -> None:
        self.bounds = bounds
        self._file = file
        self._opener = opener
        self._selection = selection
        self._stamp = stamp

        self._handle = ExitStack()
        self._table: BlockTable | None = self._open()
        # The number and the rows of the latest block.
        self._block: tuple[int, pa.RecordBatch] | None = None

    def read_block(self, number: int) -> pa.RecordBatch:
        if self._block is None or self._block[0] != number:
            try:
                self._block = number, self._decode(number)
            except READ_ERRORS as error:
                raise damaged_file_error(self._file, self.bounds[number], error) from error
        return self._block[1]

    def drop_block(self) -> None:
        self._block = None

    def close(self) -> None:
        self._block = None
        self._table = None
        self._handle.close()

    def _open(self) -> BlockTable:
        with ExitStack() as handle:
            raw = handle.enter_context(closing(WatchedFile(self._file, appends=False)))
            if raw.stamp != self._stamp:
                raise FileChangedError("another process changed the file while it was being read")
            table = self._opener(self._file, cast("IOBase", raw))
            self._handle = handle.pop_all()
        return cast("BlockTable", table)

    def _decode(self, number: int) -> pa.RecordBatch:
        if self._table is None:
            self._table = self._open()

        paths = list(self._selection.values())
        block = self._table.read_block(number, [path for path in paths if path is not None])
        block.validate(full=True)
        if block.num_rows != self.bounds[number + 1] - self.bounds[number]:
            raise pa.ArrowInvalid("its columns have different lengths")
        return project_columns(block, paths, list(self._selection))


def damaged_file_error(file: DataFile, offset: int, error: Exception) -> SourceError:
    """Return the error to report for a failure to decode a Parquet or Arrow file."""
    if isinstance(error, FileChangedError):
        return read_error(file, offset, error)
    if isinstance(error, ExpansionError):
        return SourceError(file.partition, offset, f"{file} has {error}")
    return SourceError(
        file.partition,
        offset,
        f"{file} is damaged or incomplete: {error}. Download or write the file again",
    )
