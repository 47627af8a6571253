"""Write base snapshot files, one section at a time."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING, Self

import numpy as np
import xxhash

from trilith.base.errors import ShapeError
from trilith.ps.block.codec import byte_view, iter_encoded_chunks
from trilith.ps.block.header import block_header
from trilith.ps.store.formats import base_format
from trilith.ps.store.formats.base_format import BaseFileSection, BaseTable, Footer
from trilith.ps.store.formats.rows import BUCKETS
from trilith.ps.store.names import base_name

if TYPE_CHECKING:
    from types import TracebackType

    from trilith.ps.block.block import Block, Cursor, TableDelta
    from trilith.ps.store.formats.base_reader import LoadedSection
    from trilith.ps.store.location import Location


class BaseWriter:
    """A context manager that writes a base snapshot file, ordered by table name and then by hash bucket.

    The file appears only if finish() is called and the context exits without an error. Writes may raise
    StoreUnavailableError.
    """

    def __init__(self, location: Location, shard: int, at: Cursor) -> None:
        # The footer grows with each section. finish() fills in the model.
        self._footer = Footer(model="", shard=shard, cursor=at)
        self._stack = ExitStack()
        self._file = self._stack.enter_context(location.writer(base_name(shard, at)))
        self._table = ""
        self._finished = False
        self.written_bytes = 0

    def __enter__(self) -> Self:
        try:
            self._write_bytes(base_format.current_file_prefix())
        except BaseException as error:
            # Python does not call __exit__ if __enter__ fails, so discard the file here.
            if not self._stack.__exit__(type(error), error, error.__traceback__):
                raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        if kind is None and not self._finished:
            error = RuntimeError("the base snapshot writer was closed before finish() was called")
            # The location's writer discards the file if it exits with an error.
            self._stack.__exit__(RuntimeError, error, None)
            raise error
        return self._stack.__exit__(kind, error, traceback)

    def begin_table(self, name: str, width: int, state_width: int) -> None:
        """Start the table that the next sections belong to. Raises ShapeError if it is out of order."""
        self._end_table()
        if self._footer.tables and name <= self._table:
            raise ShapeError(
                f"table {name!r} cannot follow {self._table!r}; write tables in name order"
            )
        self._table = name
        self._footer.tables[name] = BaseTable(width, state_width)

    def write_section(self, end_bucket: int, *pieces: TableDelta) -> None:
        """Write the current table's next section, with the rows of the hash buckets up to end_bucket.

        The section starts where the previous one ended. Its rows are those of all `pieces`, in order.
        """
        shape = self._footer.tables[self._table]
        checksum = xxhash.xxh3_128()
        begin = self.written_bytes
        rows = sum(piece.fids.size for piece in pieces)

        # A section has four columns: fids, last_seen_s, weights and state. Each is written for all pieces in turn.
        widths = (1, 1, shape.width, shape.state_width)
        sizes = base_format.column_bytes(rows, shape.width, shape.state_width)
        for column, size in enumerate(sizes):
            for piece in pieces:
                array = (piece.fids, piece.last_seen_s, piece.weights, piece.state)[column]
                if array.size != piece.fids.size * widths[column]:
                    raise ShapeError(
                        f"the rows do not match table {self._table!r}, which has {shape.width} weights"
                    )
                self._write_bytes(byte_view(np.ascontiguousarray(array)), checksum)
            self._write_bytes(bytes(base_format.padded_size(size) - size), checksum)

        self._add_section(end_bucket, rows, begin, checksum.digest())

    def copy_section(self, end_bucket: int, loaded: LoadedSection) -> None:
        """Copy a section from another base snapshot file."""
        begin = self.written_bytes
        self._write_bytes(loaded.raw.data)
        self._add_section(end_bucket, loaded.section.rows, begin, loaded.section.checksum)

    def finish(self, header: Block) -> int:
        """Write the header and the footer, and return the file size in bytes.

        Raises ShapeError if `header` is not that of a base snapshot with this file's shard and model version.
        """
        self._end_table()
        is_same_version = (
            header.shard == self._footer.shard and header.cursor == self._footer.cursor
        )
        if not (header.base and is_same_version):
            raise ShapeError(
                f"cannot finish the file: the header (shard {header.shard}, {header.cursor}) "
                "belongs to another base snapshot"
            )

        checksum = xxhash.xxh3_128()
        begin = self.written_bytes
        for part in iter_encoded_chunks(block_header(header)):
            self._write_bytes(part, checksum)
        size = self.written_bytes - begin
        self._write_bytes(bytes(base_format.padded_size(size) - size), checksum)

        footer = replace(
            self._footer,
            model=header.model,
            header_bytes=size,
            header_checksum=checksum.digest(),
        )
        self._write_bytes(base_format.encode_footer(footer))
        self._finished = True
        return self.written_bytes

    def _end_table(self) -> None:
        # A table's sections must cover all buckets, so an empty section covers any that remain.
        table = self._footer.tables.get(self._table)
        if table is not None and (not table.sections or table.sections[-1].end_bucket < BUCKETS):
            self.write_section(BUCKETS)

    def _add_section(self, end_bucket: int, rows: int, begin: int, checksum: bytes) -> None:
        table = self._footer.tables[self._table]
        first = table.sections[-1].end_bucket if table.sections else 0
        section = BaseFileSection(
            first, end_bucket, rows, begin, self.written_bytes - begin, checksum
        )
        self._footer.tables[self._table] = replace(table, sections=(*table.sections, section))

    def _write_bytes(
        self, part: bytes | memoryview, checksum: xxhash.xxh3_128 | None = None
    ) -> None:
        if len(part):
            self._file.write(part)
            if checksum is not None:
                checksum.update(part)
            self.written_bytes += len(part)
