"""Frames, of which the segments of a log consist: a checksummed header, what the writer notes, a body.

    magic 4 | version u8 | kind u8 | 0 u16 | records u32 | note bytes u32 | frame bytes u64 |
    first offset u64 | durable u64 | written_us i64 | schema at u64 | xxh3-64 of all else | note | body

Little-endian; note and body are padded to multiples of 8, so that Arrow reads a body in place.

A frame says how many bytes of its segment were durable when it was written. That tells a torn tail from
damage: no frame after a torn one was written when the torn one was already durable.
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
VERSION = 1
_HEADER = struct.Struct("<4sBBHIIQQQqQ")
_CHECKSUM = struct.Struct("<Q")
HEADER_BYTES = _HEADER.size + _CHECKSUM.size
ALIGNMENT = 8
# Larger than this no frame is written, so a size beyond it is damage.
MOST_FRAME_BYTES = 1 << 30
# Small frames are read together, in blocks. A larger one is read alone, with the next one's header: most of a
# block's last frame would be read twice.
_BLOCK_BYTES, _SMALL_BYTES = 1 << 20, 64 << 10


class Kind(IntEnum):
    """What a frame holds. The numbers are part of the format."""

    START = 1
    SCHEMA = 2
    RECORDS = 3


@dataclass(frozen=True, slots=True)
class Frame:
    """One frame of a segment, whose checksum was right.

    position: where it begins in the segment; size: its bytes. offset: of its first record, or of the next
    one where it has none. durable: bytes of the segment that were durable when it was written. schema_at:
    the position of the schema of its records. note: msgpack.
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
    body: memoryview

    @property
    def end(self) -> int:
        """The offset after its last record."""
        return self.offset + self.records


def encode_frame(
    kind: Kind,
    *,
    offset: int,
    durable: int,
    written_us: int,
    note: bytes,
    records: int = 0,
    schema_at: int = 0,
    body: bytes | memoryview = b"",
) -> bytes:
    """A frame's bytes; see Frame."""
    note_bytes = note + bytes(-len(note) % ALIGNMENT)
    content = b"".join([note_bytes, body, bytes(-len(body) % ALIGNMENT)])
    header = _HEADER.pack(
        MAGIC,
        VERSION,
        kind,
        0,
        records,
        len(note),
        HEADER_BYTES + len(content),
        offset,
        durable,
        written_us,
        schema_at,
    )
    return b"".join([header, _CHECKSUM.pack(_checksum(header, content)), content])


def read_frames(fd: int, file: str, position: int, limit: int) -> Iterator[Frame]:
    """The frames of a segment from a position, at which one begins, up to limit, at which one ends.

    file: what to call it in errors. Frames own their memory. Raises CorruptSegmentError at the first that is
    not whole, OSError.
    """
    block, begin, ahead = memoryview(b""), position, _BLOCK_BYTES
    while position < limit:
        wanted = HEADER_BYTES
        for _ in range(2):
            if position + wanted > begin + len(block):
                size = max(wanted + HEADER_BYTES, ahead)
                block = _read(fd, position, min(size, limit - position))
                begin = position
            if position + wanted > begin + len(block):
                raise CorruptSegmentError(file, position, "it ends in the middle of a frame")
            wanted = _size(block, position - begin, file, position)
        frame = _decode(block[position - begin : position - begin + wanted], file, position)
        ahead = _BLOCK_BYTES if frame.size < _SMALL_BYTES else HEADER_BYTES
        yield frame
        position += frame.size


def next_frame(fd: int, file: str, position: int, limit: int) -> Frame | None:
    """The first whole frame that begins after a position, at which one is damaged; None: there is none."""
    data = bytes(_read(fd, position, limit - position))
    at = data.find(MAGIC, 1)
    while at >= 0:
        if (position + at) % ALIGNMENT == 0:
            try:
                return next(read_frames(fd, file, position + at, limit), None)
            except CorruptSegmentError:
                pass  # the same four bytes by chance, or one more damaged frame
        at = data.find(MAGIC, at + 1)
    return None


def _size(block: memoryview, at: int, file: str, position: int) -> int:
    """A frame's bytes, as its header says. Raises CorruptSegmentError where it is no header."""
    magic, version, _, _, _, note_bytes, size, *_ = _HEADER.unpack_from(block, at)
    if magic != MAGIC:
        raise CorruptSegmentError(file, position, f"{magic!r} begins no frame of a log")
    if version != VERSION:
        raise NewerSegmentError(
            file, position, f"format {version}, and this program reads {VERSION}; use a newer one"
        )
    if not HEADER_BYTES + note_bytes <= size <= MOST_FRAME_BYTES or size % ALIGNMENT:
        raise CorruptSegmentError(file, position, f"a frame of {size} bytes is impossible")
    return int(size)


def _decode(data: memoryview, file: str, position: int) -> Frame:
    header, content = data[: _HEADER.size], data[HEADER_BYTES:]
    (said,) = _CHECKSUM.unpack_from(data, _HEADER.size)
    if _checksum(header, content) != said:
        raise CorruptSegmentError(file, position, "the checksum is wrong")
    _, _, kind, _, records, note_bytes, size, *places = _HEADER.unpack(header)
    offset, durable, written_us, schema_at = places
    body_at = note_bytes + -note_bytes % ALIGNMENT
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
    )


def _checksum(header: bytes | memoryview, content: bytes | memoryview) -> int:
    return xxhash.xxh3_64_intdigest(content, seed=xxhash.xxh3_64_intdigest(header))


def _read(fd: int, position: int, size: int) -> memoryview:
    """Up to `size` bytes, fewer at the end of the file, in memory of Arrow's, which is reused."""
    buffer: Any = pa.allocate_buffer(size)
    view, read = memoryview(buffer).cast("B"), 0
    while read < size:
        count = os.preadv(fd, [view[read:]], position + read)
        if not count:
            break
        read += count
    return view[:read]
