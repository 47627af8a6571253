"""Read base snapshot files, which hold one shard's full state, one section at a time."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import xxhash

from trilith.base.errors import CorruptBlockError, CorruptFileError
from trilith.ps.block.block import TableDelta
from trilith.ps.block.codec import decode_block
from trilith.ps.store.formats import base_format
from trilith.ps.store.formats.rows import BUCKETS, rows_in_buckets
from trilith.ps.store.names import base_name

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    import numpy.typing as npt

    from trilith.base.arrays import U8
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.store.formats.base_format import BaseFileSection, BaseTable, Footer
    from trilith.ps.store.location import Location


class FileRanges:
    """A thread-safe reader of byte ranges from a file in the store.

    Raises FileMissingError, StoreUnavailableError, or CorruptFileError if the file is shorter than expected.
    """

    def __init__(self, location: Location, name: str, size_bytes: int | None = None) -> None:
        self.name = name
        self._location = location
        self.size_bytes = location.size(name) if size_bytes is None else size_bytes

    def read(self, offset: int, size: int) -> bytes:
        data = self._location.read_range(self.name, offset, size)
        if len(data) != size:
            raise CorruptFileError(
                self.name, f"the file is truncated after {offset + len(data):,} bytes"
            )
        return data

    def read_into(self, offset: int, buffer: U8) -> None:
        """Fill a contiguous uint8 buffer with the bytes at `offset`."""
        read_bytes = self._location.read_into(self.name, offset, buffer.data)
        if read_bytes != buffer.size:
            raise CorruptFileError(
                self.name, f"the file is truncated after {offset + read_bytes:,} bytes"
            )


# This covers the footer of most base files, which saves one read.
_TAIL_BYTES = 64 << 10


class LoadedSection(NamedTuple):
    """A loaded section of a snapshot file: its raw bytes, and its rows as writable views of those bytes."""

    table: str
    section: BaseFileSection
    raw: U8
    rows: TableDelta


class BaseReader:
    """An open base snapshot file. The footer is verified on opening, and each section when it is read.

    Reads raise CorruptFileError if the file is corrupt or does not match its name, ForeignFileError for
    another format version, FileMissingError or StoreUnavailableError.
    """

    def __init__(self, location: Location, shard: int, at: Cursor) -> None:
        self.name = base_name(shard, at)
        self._ranges = FileRanges(location, self.name)
        self._footer = self._read_footer()
        stored = self._footer.cursor
        if (self._footer.shard, stored) != (shard, at):
            raise CorruptFileError(
                self.name,
                f"the file name does not match its content, a snapshot of shard {self._footer.shard} at "
                f"model version {stored.epoch} (fencing token {stored.generation})",
            )

    @property
    def model(self) -> str:
        return self._footer.model

    @property
    def tables(self) -> Mapping[str, BaseTable]:
        """The row shape of every embedding table in the snapshot file, and the file sections that hold it."""
        return self._footer.tables

    @property
    def size_bytes(self) -> int:
        return self._ranges.size_bytes

    @cached_property
    def header(self) -> Block:
        """The snapshot's header, which holds all of the shard's state except the table rows."""
        size = self._footer.header_bytes
        raw = np.empty(base_format.padded_size(size), dtype=np.uint8)
        self._read_checked(self._footer.header_offset, raw, self._footer.header_checksum, "header")
        try:
            header = decode_block(raw[:size].data)
        except CorruptBlockError as error:
            raise CorruptFileError(self.name, f"header: {error}") from error
        identity = (header.base, header.model, header.shard, header.cursor)
        if identity != (True, self.model, self._footer.shard, self._footer.cursor):
            raise CorruptFileError(
                self.name, f"the snapshot's header and footer disagree: {identity}"
            )
        return header

    def sections(
        self,
        first_bucket: int = 0,
        end_bucket: int = BUCKETS,
        tables: Collection[str] | None = None,
    ) -> Iterator[LoadedSection]:
        """Yield the non-empty sections that overlap a bucket range, optionally of some tables only.

        The next section is prefetched in the background, so two are in memory. Each section's buffer is
        overwritten once the next one is requested.
        """
        wanted = [
            (name, section)
            for name, table in self.tables.items()
            if tables is None or name in tables
            for section in table.sections
            if section.rows
            if section.first_bucket < end_bucket and first_bucket < section.end_bucket
        ]

        largest = max((section.size_bytes for _, section in wanted), default=0)
        # Section i uses buffer i % 2, so the thread fills one buffer while the caller reads the other.
        buffers = [np.empty(largest, dtype=np.uint8) for _ in wanted[:2]]
        if len(wanted) < 2:
            for name, section in wanted:
                yield self.read_section(name, section, buffers[0])
            return

        with ThreadPoolExecutor(1, thread_name_prefix="base-reader") as thread:
            next_section = thread.submit(self.read_section, *wanted[0], buffers[0])
            for i in range(len(wanted)):
                loaded = next_section.result()
                if i + 1 < len(wanted):
                    next_section = thread.submit(
                        self.read_section, *wanted[i + 1], buffers[(i + 1) % 2]
                    )
                yield loaded

    def read_rows(
        self,
        first_bucket: int = 0,
        end_bucket: int = BUCKETS,
        tables: Collection[str] | None = None,
    ) -> Iterator[tuple[str, TableDelta]]:
        """Yield (table name, rows) for the rows in a range of hash buckets, one file section at a time."""
        for loaded in self.sections(first_bucket, end_bucket, tables):
            section = loaded.section
            rows = loaded.rows
            if section.first_bucket < first_bucket or section.end_bucket > end_bucket:
                rows = rows_in_buckets(rows, first_bucket, end_bucket)
            yield loaded.table, rows

    def read_section(self, table: str, section: BaseFileSection, buffer: U8) -> LoadedSection:
        """Read and verify one section into the start of `buffer`, and return views of it."""
        raw = buffer[: section.size_bytes]
        what = f"buckets {section.first_bucket} to {section.end_bucket - 1} of table {table!r}"
        self._read_checked(section.offset, raw, section.checksum, what)
        shape = self.tables[table]
        return LoadedSection(table, section, raw, _section_views(raw, section.rows, shape))

    def verify(self) -> None:
        """Read the header and all sections, which verifies their checksums."""
        _ = self.header
        for _ in self.sections():
            pass

    def _read_checked(self, offset: int, raw: U8, checksum: bytes, what: str) -> None:
        self._ranges.read_into(offset, raw)
        if xxhash.xxh3_128_digest(raw.data) != checksum:
            raise CorruptFileError(self.name, f"{what} does not match its checksum")

    def _read_footer(self) -> Footer:
        size = self._ranges.size_bytes
        if size < base_format.PRELUDE_BYTES + base_format.TRAILER_BYTES:
            raise CorruptFileError(
                self.name, f"the file is too short to be a shard snapshot ({size} bytes)"
            )
        base_format.check_prelude(self.name, self._ranges.read(0, base_format.PRELUDE_BYTES))

        tail = self._ranges.read(max(0, size - _TAIL_BYTES), min(size, _TAIL_BYTES))
        trailer = tail[-base_format.TRAILER_BYTES :]
        footer_bytes = base_format.footer_bytes(self.name, trailer, size)
        needed_bytes = footer_bytes + len(trailer)
        if needed_bytes > len(tail):
            tail = self._ranges.read(size - needed_bytes, needed_bytes)
        packed = tail[len(tail) - needed_bytes : -len(trailer)]
        return base_format.decode_footer(self.name, packed, trailer, size)


def _section_views(raw: U8, rows: int, shape: BaseTable) -> TableDelta:
    """Return a section's arrays as views of its bytes."""
    offset = 0
    columns: list[npt.NDArray[Any]] = []
    sizes = base_format.column_bytes(rows, shape.width, shape.state_width)
    for size, dtype in zip(sizes, ("<u8", "<u4", "<f4", "<f4"), strict=True):
        columns.append(raw[offset : offset + size].view(dtype))
        offset += base_format.padded_size(size)
    fids, last_seen_s, weights, state = columns
    return TableDelta(
        fids=fids,
        last_seen_s=last_seen_s,
        weights=weights.reshape(rows, shape.width),
        state=state.reshape(rows, shape.state_width),
        removed=np.empty(0, dtype=np.uint64),
    )
