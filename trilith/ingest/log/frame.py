"""The binary format of a frame in a log segment: a checksummed header, a msgpack note, and a body.

    magic 4 | version u8 | kind u8 | 0 u16 | records u32 | note bytes u32 | frame bytes u64 |
    first offset u64 | durable u64 | written_us i64 | schema at u64 | xxh3-64 of all else | note | body

Fields are little-endian. The note and body are padded to multiples of 8, so Arrow reads a body in place. Each
frame records how many bytes of its segment were durable when it was written. An invalid frame is corrupt if a
later frame records it as durable, and is otherwise an incomplete write left by a crash.

In version 2, the body is compressed: original bytes u32 | compressed bytes u32 | Zstandard data. A later
version must keep the header and the checksum, because only a valid checksum tells a new version from a corrupt byte.
"""

from __future__ import annotations

import os
import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import xxhash

from trilith.ingest.errors import CorruptSegmentError, NewerSegmentError

if TYPE_CHECKING:
    from collections.abc import Iterator

MAGIC = b"TLog"
_UNCOMPRESSED = 1
VERSION = 2
_SIZES = struct.Struct("<II")
# A smaller body saves too little to be worth compressing.
_LEAST_COMPRESSED_BYTES = 512
_HEADER = struct.Struct("<4sBBHIIQQQqQ")
_CHECKSUM = struct.Struct("<Q")
HEADER_BYTES = _HEADER.size + _CHECKSUM.size
ALIGNMENT = 8
# No larger frame is ever written, so a larger size indicates corruption.
MOST_FRAME_BYTES = 1 << 30
# Small frames are read in blocks. A large frame is read alone with the next header, because most of a block's
# last frame would be read twice.
_BLOCK_BYTES = 1 << 20
_SMALL_BYTES = 64 << 10


class FrameKind(IntEnum):
    """The type of an entry in an event log segment. The numbers are part of the file format."""

    START = 1
    SCHEMA = 2
    RECORDS = 3


@dataclass(frozen=True, slots=True)
class Frame:
    """One checksummed entry in a segment file of an event log. `note` is its msgpack metadata.

    position, size: The entry's byte range in the file.
    schema_at: The byte position of the entry that holds its schema.
    stored: The body as it is in the file, which may be compressed and padded.
    offset: The log offset of its first record, or of the next record if it has none.
    durable: How many bytes of the file were synced to disk when the entry was written.
    """

    kind: int
    position: int
    size: int
    records: int
    offset: int
    durable: int
    written_us: int
    schema_at: int
    note: memoryview
    stored: memoryview
    version: int

    @property
    def body(self) -> memoryview:
        """The body, which is decompressed on each access."""
        if self.version == _UNCOMPRESSED:
            return self.stored
        original, size = _SIZES.unpack_from(self.stored)
        return memoryview(pa.decompress(self.stored[_SIZES.size :][:size], original, "zstd"))

    @property
    def end_offset(self) -> int:
        return self.offset + self.records


def encode_frame(
    kind: FrameKind,
    *,
    offset: int,
    durable: int,
    written_us: int,
    note: bytes,
    records: int = 0,
    schema_at: int = 0,
    body: bytes | memoryview = b"",
) -> bytes:
    """Serialize one entry of an event log segment. See Frame for the arguments."""
    version = _UNCOMPRESSED
    if len(body) >= _LEAST_COMPRESSED_BYTES:
        packed = pa.Codec("zstd", 1).compress(body, asbytes=True)
        if _SIZES.size + len(packed) < len(body):
            version = VERSION
            body = _SIZES.pack(len(body), len(packed)) + packed

    content = [note, bytes(-len(note) % ALIGNMENT), body, bytes(-len(body) % ALIGNMENT)]
    header = _HEADER.pack(
        MAGIC,
        version,
        kind,
        0,
        records,
        len(note),
        HEADER_BYTES + sum(map(len, content)),
        offset,
        durable,
        written_us,
        schema_at,
    )

    checksum = xxhash.xxh3_64(seed=xxhash.xxh3_64_intdigest(header))
    for part in content:
        checksum.update(part)
    return b"".join([header, _CHECKSUM.pack(checksum.intdigest()), *content])


def read_frames(fd: int, file: str, position: int, limit: int) -> Iterator[Frame]:
    """Yield the frames between two frame boundaries of a segment. Each frame owns its memory.

    `file` is the name for errors. Raises CorruptSegmentError at the first invalid frame, or OSError.
    """
    block = memoryview(b"")
    begin = position
    read_ahead_bytes = _BLOCK_BYTES
    while position < limit:
        # `block` holds the file's bytes from `begin` on. The first round makes sure that it has the frame's header,
        # which gives the frame's size. The second round makes sure that it has the whole frame.
        wanted = HEADER_BYTES
        for _ in range(2):
            if position + wanted > begin + len(block):
                size = max(wanted + HEADER_BYTES, read_ahead_bytes)
                block = _pread_exactly(fd, position, min(size, limit - position))
                begin = position
            if position + wanted > begin + len(block):
                raise CorruptSegmentError(file, position, "the file ends in the middle of a frame")
            wanted = _frame_size(block, position - begin, file, position)

        frame = _decode_frame(block[position - begin : position - begin + wanted], file, position)
        read_ahead_bytes = _BLOCK_BYTES if frame.size < _SMALL_BYTES else HEADER_BYTES
        yield frame
        position += frame.size


def next_valid_frame(fd: int, file: str, position: int, limit: int) -> Frame | None:
    """Return the first valid frame that starts strictly after the byte at `position`, or None."""
    data = bytes(_pread_exactly(fd, position, limit - position))
    index = data.find(MAGIC, 1)
    while index >= 0:
        if (position + index) % ALIGNMENT == 0:
            try:
                return next(read_frames(fd, file, position + index, limit), None)
            except CorruptSegmentError:
                pass  # a chance match of the magic bytes, or another corrupt frame
        index = data.find(MAGIC, index + 1)
    return None


def _frame_size(block: memoryview, index: int, file: str, position: int) -> int:
    magic, _, _, _, _, note_bytes, size, *_ = _HEADER.unpack_from(block, index)
    if magic != MAGIC:
        raise CorruptSegmentError(file, position, f"{magic!r} is not the start of a log frame")
    if not HEADER_BYTES + note_bytes <= size <= MOST_FRAME_BYTES or size % ALIGNMENT:
        raise CorruptSegmentError(
            file, position, f"a log entry declares the impossible size of {size} bytes"
        )
    return int(size)


def _decode_frame(data: memoryview, file: str, position: int) -> Frame:
    header = data[: _HEADER.size]
    content = data[HEADER_BYTES:]
    (checksum,) = _CHECKSUM.unpack_from(data, _HEADER.size)
    if _checksum(header, content) != checksum:
        raise CorruptSegmentError(file, position, "the checksum is wrong")

    _, version, kind, _, records, note_bytes, size, *places = _HEADER.unpack(header)
    if version > VERSION:
        raise NewerSegmentError(
            file, position, f"format {version} is newer than format {VERSION}; upgrade Trilith"
        )

    offset, durable, written_us, schema_at = places
    padding = -note_bytes % ALIGNMENT
    body_at = note_bytes + padding
    return Frame(
        kind,
        position,
        size,
        records,
        offset,
        durable,
        written_us,
        schema_at,
        content[:note_bytes],
        content[body_at:],
        version,
    )


def _checksum(header: bytes | memoryview, content: bytes | memoryview) -> int:
    return xxhash.xxh3_64_intdigest(content, seed=xxhash.xxh3_64_intdigest(header))


def _pread_exactly(fd: int, position: int, size: int) -> memoryview:
    buffer: Any = pa.allocate_buffer(size)
    view = memoryview(buffer).cast("B")
    read = 0
    while read < size:
        count = os.preadv(fd, [view[read:]], position + read)
        if not count:
            break
        read += count
    return view[:read]
