"""The file format of a base snapshot: a prelude, sections of rows, a header and a footer.

  file:     prelude | sections of rows | header | footer | trailer
  prelude:  magic 4 | version u16 | zeros 42 | xxh3-128 of these 48 bytes
  footer:   msgpack [model, shard, epoch, generation, tables, header length, header checksum]
  table:    [name, width, state width, sections], in which a section is [end bucket, rows, checksum]
  trailer:  xxh3-128 of prelude, footer and footer length | footer length u64 | end marker 8

A section holds one table's rows for a contiguous range of buckets, as the raw little-endian arrays fids
uint64[n], last_seen_s uint32[n], weights float32[n, width] and state float32[n, state_width]. Each is
zero-padded to a multiple of 64 bytes. Tables are sorted by name, and a table's sections cover all buckets in
order. The header is a padded base block without rows (ps.block.codec).

The footer has a checksum for each section and the header, so every byte is covered and any section can be
read alone. Offsets are not stored, but computed from the sizes.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgpack
import xxhash

from trilith.base.errors import CorruptFileError, ForeignFileError
from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.rows import BUCKETS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import F64
    from trilith.ps.block.block import Cursor

VERSION = 1
ALIGNMENT = 64
PRELUDE_BYTES = 64
TRAILER_BYTES = 32
CHECKSUM_BYTES = 16

# The largest expected section size. Sections are processed whole, so this bounds a reader's memory. Halving
# gives sections of at least half this size.
SECTION_BYTES = 4 << 20

_MAGIC = b"TLBS"
_END = b"TLBS.end"
_PRELUDE = struct.Struct("<4sHH40x16s")
_TRAILER = struct.Struct("<16sQ8s")
_LENGTH = struct.Struct("<Q")
# Limits on footer values, far above any real base snapshot.
_MAX_ROWS = 1 << 40
_MAX_WIDTH = 1 << 20


@dataclass(frozen=True, slots=True)
class BaseFileSection:
    """The location in a base snapshot file of one table's rows for the buckets [first_bucket, end_bucket)."""

    first_bucket: int
    end_bucket: int
    rows: int
    offset: int
    size_bytes: int
    checksum: bytes


@dataclass(frozen=True, slots=True)
class BaseTable:
    """One table in a base snapshot file: its row shape, and its sections in bucket order."""

    width: int
    state_width: int
    sections: tuple[BaseFileSection, ...] = ()

    @property
    def row_count(self) -> int:
        return sum(section.rows for section in self.sections)

    def rows_between(self, first_bucket: int, end_bucket: int) -> float:
        """Estimate the rows in the buckets [first_bucket, end_bucket), assuming an even spread."""
        rows = 0.0
        for section in self.sections:
            shared_first = max(first_bucket, section.first_bucket)
            shared_end = min(end_bucket, section.end_bucket)
            shared_buckets = max(0, shared_end - shared_first)
            rows += section.rows * shared_buckets / (section.end_bucket - section.first_bucket)
        return rows


@dataclass(frozen=True, slots=True)
class Footer:
    """The table of contents of a base snapshot file."""

    model: str
    shard: int
    cursor: Cursor
    tables: dict[str, BaseTable] = field(default_factory=dict)
    header_bytes: int = 0
    header_checksum: bytes = b""

    @property
    def header_offset(self) -> int:
        """The file offset of the header, which follows the last section."""
        sections = (s for table in self.tables.values() for s in table.sections)
        return PRELUDE_BYTES + sum(section.size_bytes for section in sections)


def padded_size(size: int) -> int:
    """Round a size up to a multiple of ALIGNMENT."""
    return -(-size // ALIGNMENT) * ALIGNMENT


def column_bytes(rows: int, width: int, state_width: int) -> tuple[int, int, int, int]:
    """Return the byte sizes of a section's four arrays, without padding."""
    return 8 * rows, 4 * rows, 4 * width * rows, 4 * state_width * rows


def section_bytes(rows: int, width: int, state_width: int) -> int:
    """Return the byte size of a section, including padding."""
    return sum(padded_size(size) for size in column_bytes(rows, width, state_width))


def section_ends(rows: F64, row_bytes: int, first_bucket: int, end_bucket: int) -> list[int]:
    """Split a range of hash buckets into sections of a snapshot file, and return each section's end bucket.

    The range is halved until a section fits SECTION_BYTES or is a single bucket.

    rows: The expected row count of each bucket, float64[1024].
    """
    expected_bytes = float(rows[first_bucket:end_bucket].sum()) * row_bytes
    if expected_bytes <= SECTION_BYTES or end_bucket - first_bucket == 1:
        return [end_bucket]
    middle = (first_bucket + end_bucket) // 2
    return [
        *section_ends(rows, row_bytes, first_bucket, middle),
        *section_ends(rows, row_bytes, middle, end_bucket),
    ]


def current_file_prefix() -> bytes:
    """Return the bytes with which every base snapshot file of this format version begins."""
    return _prelude_for_version(VERSION)


def _prelude_for_version(version: int) -> bytes:
    bare = _PRELUDE.pack(_MAGIC, version, 0, bytes(CHECKSUM_BYTES))[:-CHECKSUM_BYTES]
    return bare + xxhash.xxh3_128_digest(bare)


def check_prelude(name: str, prelude: bytes) -> None:
    """Check a snapshot file's first bytes. Raises CorruptFileError, or ForeignFileError for another version."""
    if prelude == current_file_prefix():
        return
    if len(prelude) == PRELUDE_BYTES:
        magic, version, _, _ = _PRELUDE.unpack(prelude)
        if magic == _MAGIC and prelude == _prelude_for_version(version):
            raise ForeignFileError(name, version, VERSION)
    raise CorruptFileError(name, f"is not a base snapshot: it begins with {prelude[:4]!r}")


def encode_footer(footer: Footer) -> bytes:
    """Serialize the footer and trailer that end a base snapshot file."""
    tables = []
    for name, table in footer.tables.items():
        sections = [
            [section.end_bucket, section.rows, section.checksum] for section in table.sections
        ]
        tables.append([name, table.width, table.state_width, sections])

    packed = msgpack.packb(
        [
            footer.model,
            footer.shard,
            *footer.cursor,
            tables,
            footer.header_bytes,
            footer.header_checksum,
        ]
    )
    trailer = _TRAILER.pack(_footer_checksum(packed), len(packed), _END)
    return b"".join((packed, trailer))


def footer_bytes(name: str, trailer: bytes, file_bytes: int) -> int:
    """Return the footer's length from the file's last TRAILER_BYTES. Raises CorruptFileError."""
    if len(trailer) != TRAILER_BYTES or trailer[-len(_END) :] != _END:
        raise CorruptFileError(
            name, f"has no base snapshot trailer at the end of its {file_bytes:,} bytes"
        )
    length: int = _TRAILER.unpack(trailer)[1]
    if length > file_bytes - PRELUDE_BYTES - TRAILER_BYTES:
        raise CorruptFileError(
            name, f"declares a footer of {length:,} bytes, but has only {file_bytes:,} bytes"
        )
    return length


def decode_footer(name: str, packed: bytes, trailer: bytes, file_bytes: int) -> Footer:
    """Verify and parse a base snapshot file's footer.

    Raises CorruptFileError if it is corrupt, invalid, or does not match the file size.
    """
    if _footer_checksum(packed) != _TRAILER.unpack(trailer)[0]:
        raise CorruptFileError(name, "its footer does not match its checksum")
    try:
        unpacked = msgpack.unpackb(packed, use_list=True, strict_map_key=True)
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise CorruptFileError(name, f"its footer is invalid: {error}") from error

    fields = FieldReader(name, unpacked, "its footer", 7)
    footer = Footer(
        model=fields.read_str(),
        shard=fields.read_int(),
        cursor=fields.read_cursor(),
        tables=dict(_read_tables(fields)),
        header_bytes=fields.read_int(),
        header_checksum=_read_checksum(fields),
    )

    expected = footer.header_offset + padded_size(footer.header_bytes) + len(packed) + TRAILER_BYTES
    if file_bytes != expected:
        raise CorruptFileError(
            name, f"has {file_bytes:,} bytes, but its footer declares {expected:,}"
        )
    return footer


def _read_tables(footer: FieldReader) -> Iterator[tuple[str, BaseTable]]:
    offset = PRELUDE_BYTES
    for name, table in footer.read_named_entries("footer table", 4):
        width = table.read_int(most=_MAX_WIDTH)
        state_width = table.read_int(most=_MAX_WIDTH)

        sections = []
        first = 0
        for section in table.read_entries("footer section", 3):
            end = section.read_int(most=BUCKETS)
            rows = section.read_int(most=_MAX_ROWS)
            if end <= first:
                raise table.corruption_error(
                    f"{name!r} has the invalid bucket range [{first}, {end})"
                )
            size = section_bytes(rows, width, state_width)
            sections.append(
                BaseFileSection(first, end, rows, offset, size, _read_checksum(section))
            )
            offset += size
            first = end

        if first != BUCKETS:
            raise table.corruption_error(f"{name!r} ends early, at bucket {first}")
        yield name, BaseTable(width, state_width, tuple(sections))


def _footer_checksum(packed: bytes) -> bytes:
    digest = xxhash.xxh3_128(current_file_prefix())
    digest.update(packed)
    digest.update(_LENGTH.pack(len(packed)))
    return digest.digest()


def _read_checksum(fields: FieldReader) -> bytes:
    checksum = fields.read_bytes()
    if len(checksum) != CHECKSUM_BYTES:
        raise fields.corruption_error(
            f"has a checksum of {len(checksum)} bytes, expected {CHECKSUM_BYTES}"
        )
    return checksum
