"""Read how much memory the blocks of Parquet and Arrow files take, before any of them is loaded.

pyarrow decompresses a Parquet page or an Arrow batch as a whole, and offers neither their sizes nor a limit on its
memory. So this module reads the few header fields that hold these sizes.
"""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from trilith.base.machine import memory_limit_bytes

if TYPE_CHECKING:
    from collections.abc import Iterator
    from io import IOBase

# A block is rejected only if it exceeds both limits, so a large block of ordinary data is still read.
MOST_EXPANDED_BYTES = 256 << 20
_MOST_RATIO = 16
# An Arrow batch is loaded as a whole, compressed or not. Some programs write a whole table as one batch, so a batch is
# rejected only if it exceeds both this size and this share of the memory, which several workers may need at once.
_MOST_BATCH_BYTES = 2 << 30
_MOST_MEMORY_SHARE = 0.25
# Arrow's own readers reject a page header above this size. A batch's header is far smaller too.
_MOST_HEADER_BYTES = 16 << 20

# The types of Thrift's compact protocol that occur in a page header.
_THRIFT_BOOLEANS = (1, 2)
_THRIFT_INTEGERS = (4, 5, 6)
_THRIFT_BINARY = 8
_THRIFT_STRUCT = 12
# The field numbers of PageHeader in parquet.thrift. Both kinds of data page have the number of values as field 1.
_PAGE_SIZE = 2
_PAGE_STORED_SIZE = 3
_DATA_PAGE = 5
_DATA_PAGE_V2 = 8
# The field of DataPageHeaderV2 that has the number of rows.
_PAGE_ROWS = 3

# The field numbers and the message types in Arrow's Message.fbs and File.fbs.
_MESSAGE_TYPE = 1
_MESSAGE_HEADER = 2
_MESSAGE_BODY_SIZE = 3
_DICTIONARY_DATA = 1
_BATCH_BUFFERS = 2
_BATCH_COMPRESSION = 3
_FOOTER_DICTIONARIES = 2
_FOOTER_BATCHES = 3
_DICTIONARY_MESSAGE = 2
_BATCH_MESSAGE = 3
# An Arrow file ends with the size of its footer and six more bytes.
_TRAILER_BYTES = 10
# Damaged Arrow headers cause these errors. They are ignored here, because pyarrow then describes the damage.
_HEADER_ERRORS = (struct.error, OverflowError, OSError, LookupError)
_BATCH_REMEDY = "Write smaller record batches, for example with max_chunksize=8192 in pyarrow"


class ExpansionError(ValueError):
    """A block of a file would take too much memory. The text says what the file has, and what to do."""


def check_expansion(stored_bytes: int, expanded_bytes: int, block: str, remedy: str) -> None:
    """Raise ExpansionError if a block exceeds the limits. `block` and `remedy` are parts of the message."""
    if expanded_bytes > max(MOST_EXPANDED_BYTES, _MOST_RATIO * stored_bytes):
        raise ExpansionError(
            f"{block} of {stored_bytes:,} bytes that expands to {expanded_bytes >> 20:,} MiB; the "
            f"limit is {MOST_EXPANDED_BYTES >> 20} MiB, or {_MOST_RATIO} times its size. {remedy}"
        )


class Page(NamedTuple):
    """The sizes of a Parquet page.

    values: The number of values, which is 0 for a dictionary.
    rows: The number of rows, which only the header of a version 2 page has.
    position: The position in the file that follows the header.
    """

    stored_bytes: int
    size_bytes: int
    values: int
    rows: int | None = None
    position: int = 0


def parquet_pages(raw: IOBase, column: Any) -> Iterator[Page]:
    """Yield the pages of a row group's column, given its ColumnChunkMetaData. Raises ValueError if it is damaged."""
    position = min(
        column.data_page_offset, column.dictionary_page_offset or column.data_page_offset
    )
    end = position + column.total_compressed_size
    while position < end:
        header, header_bytes = _read_page_header(raw, position)
        sizes = header.get(_PAGE_STORED_SIZE), header.get(_PAGE_SIZE)
        data_page = header.get(_DATA_PAGE) or header.get(_DATA_PAGE_V2) or {}
        values = data_page.get(1, 0) if isinstance(data_page, dict) else None
        if not all(isinstance(number, int) and number >= 0 for number in (*sizes, values)):
            raise ValueError("a page has an invalid header")

        rows = data_page.get(_PAGE_ROWS) if _DATA_PAGE_V2 in header else None
        rows = rows if isinstance(rows, int) else None
        page = Page._make([*sizes, values, rows, position + header_bytes])
        yield page
        position += header_bytes + page.stored_bytes


def _read_page_header(raw: IOBase, position: int) -> tuple[dict[int, Any], int]:
    """Return a page header's fields and its size, which is unknown until it has been parsed."""
    for size_bytes in (1 << 10, 1 << 16, _MOST_HEADER_BYTES):
        with suppress(IndexError, RecursionError):
            return _parse_thrift_struct(read_at(raw, position, size_bytes), 0)
    raise ValueError("a page has an invalid header")


def _parse_thrift_struct(data: bytes, at: int) -> tuple[dict[int, Any], int]:
    """Return a struct's integers and structs by field number, and its end. Raises IndexError if `data` is too short."""
    fields: dict[int, Any] = {}
    number = 0
    while data[at]:
        step, kind = divmod(data[at], 16)
        at += 1
        if step:
            number += step
        else:
            number, at = _parse_signed(data, at)

        if kind in _THRIFT_INTEGERS:
            fields[number], at = _parse_signed(data, at)
        elif kind == _THRIFT_STRUCT:
            fields[number], at = _parse_thrift_struct(data, at)
        elif kind == _THRIFT_BINARY:
            length, at = parse_varint(data, at)
            at += length
        elif kind not in _THRIFT_BOOLEANS:
            raise ValueError("a page has an invalid header")
    return fields, at + 1


def parse_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the unsigned integer of variable length at a position, and its end. Raises IndexError or ValueError."""
    value = 0
    for digit in range(10):
        value |= (data[at + digit] & 0x7F) << 7 * digit
        if not data[at + digit] & 0x80:
            return value, at + digit + 1
    raise ValueError("a page has an invalid header")


def _parse_signed(data: bytes, at: int) -> tuple[int, int]:
    zigzag, end = parse_varint(data, at)
    return (zigzag >> 1) ^ -(zigzag & 1), end


class _FlatTable(NamedTuple):
    """A table in a FlatBuffer. Its methods raise KeyError for an absent field, and struct.error for damage."""

    data: bytes
    position: int

    @classmethod
    def at_offset(cls, data: bytes, at: int = 0) -> _FlatTable:
        """Return the table to which the offset at this position points, which by default is the root."""
        return cls(data, at + _unpack("<I", data, at))

    def find(self, field: int) -> int:
        """Return the position of a field."""
        vtable = self.position - _unpack("<i", self.data, self.position)
        slot = 4 + 2 * field
        is_listed = slot < _unpack("<H", self.data, vtable)
        offset = _unpack("<H", self.data, vtable + slot) if is_listed else 0
        if not offset:
            raise KeyError(field)
        return self.position + offset

    def number(self, field: int, layout: str) -> int:
        return _unpack(layout, self.data, self.find(field))

    def table(self, field: int) -> _FlatTable:
        return self.at_offset(self.data, self.find(field))

    def structs(self, field: int, layout: str) -> list[tuple[int, ...]]:
        vector = self.table(field).position
        size_bytes = _unpack("<I", self.data, vector) * struct.calcsize(layout)
        return list(struct.iter_unpack(layout, self.data[vector + 4 : vector + 4 + size_bytes]))


def check_arrow_dictionaries(raw: IOBase) -> list[int]:
    """Check the dictionaries of an Arrow file, and return the positions of its batches. Raises ExpansionError."""
    positions = []
    with suppress(*_HEADER_ERRORS):
        trailer = raw.seek(-_TRAILER_BYTES, os.SEEK_END)
        footer_bytes = _unpack("<I", read_at(raw, trailer, 4), 0)
        footer = _FlatTable.at_offset(read_at(raw, trailer - footer_bytes, footer_bytes))
        positions = [block[0] for block in footer.structs(_FOOTER_BATCHES, "<qqq")]
        for block in footer.structs(_FOOTER_DICTIONARIES, "<qqq"):
            _check_arrow_message(raw, block[0])
    return positions


def check_arrow_batch(raw: IOBase, position: int) -> None:
    """Check the Arrow messages from a position up to the next batch, without moving `raw`. Raises ExpansionError."""
    original = raw.tell()
    following: int | None = position
    while following is not None:
        following = _check_arrow_message(raw, following)
    raw.seek(original)


def _check_arrow_message(raw: IOBase, position: int) -> int | None:
    """Check one message. If it is a dictionary, return the position of the next message."""
    following = None
    with suppress(*_HEADER_ERRORS):
        # The header's size follows a marker of -1, except in the oldest streams.
        first, second = struct.unpack("<ii", read_at(raw, position, 8))
        header_bytes, header_at = (second, position + 8) if first == -1 else (first, position + 4)
        if not 0 < header_bytes <= _MOST_HEADER_BYTES:
            return None
        message = _FlatTable.at_offset(read_at(raw, header_at, header_bytes))
        body_at = header_at + header_bytes

        kind = message.number(_MESSAGE_TYPE, "<B")
        batch = message.table(_MESSAGE_HEADER)
        if kind == _DICTIONARY_MESSAGE:
            following = body_at  # an empty body has no field for its size
            following += max(0, message.number(_MESSAGE_BODY_SIZE, "<q"))
            batch = batch.table(_DICTIONARY_DATA)
        elif kind != _BATCH_MESSAGE:
            return None
        _check_batch_size(message.number(_MESSAGE_BODY_SIZE, "<q"))
        batch.find(_BATCH_COMPRESSION)  # an uncompressed batch needs no further check

        # A compressed buffer begins with its expanded size.
        buffers = [buffer for buffer in batch.structs(_BATCH_BUFFERS, "<qq") if buffer[1] > 0]
        sizes = (_unpack("<q", read_at(raw, body_at + offset, 8), 0) for offset, _ in buffers)
        stored_bytes = sum(length for _, length in buffers)
        expanded_bytes = sum(sizes)
        check_expansion(stored_bytes, expanded_bytes, "a batch", _BATCH_REMEDY)
        _check_batch_size(expanded_bytes)
    return following


def _check_batch_size(size_bytes: int) -> None:
    if size_bytes <= _MOST_BATCH_BYTES:
        return
    most_bytes = max(_MOST_BATCH_BYTES, int(_MOST_MEMORY_SHARE * memory_limit_bytes()))
    if size_bytes > most_bytes:
        raise ExpansionError(
            f"a batch that takes {size_bytes:,} bytes of memory; the limit is "
            f"{most_bytes >> 20:,} MiB on this machine. {_BATCH_REMEDY}"
        )


def read_at(raw: IOBase, position: int, size_bytes: int) -> bytes:
    raw.seek(position)
    data: bytes = raw.read(size_bytes)
    return data


def _unpack(layout: str, data: bytes, at: int) -> int:
    number: int = struct.unpack_from(layout, data, at)[0]
    return number
