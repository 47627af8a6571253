"""The files of an event log: segments named by their first offset, each with a sparse index.

    00000000000000000000.log     checksummed entries (frames)
    00000000000000000000.index   record offset u64, byte position u64 of a frame every 256 KiB
    00000000000000131072.log     …

A segment's first frame holds the log's ID and every producer's last append. The index is only a
hint: a reader verifies the indexed frame, and reads the segment from its start if the check fails.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgpack
import numpy as np

from trilith.ingest.errors import CorruptSegmentError
from trilith.ingest.log.frame import FrameKind, encode_frame, read_frames
from trilith.ingest.log.producers import Producer, decode_fingerprints, encode_fingerprints

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from trilith.ingest.log.frame import Frame

SUFFIX = ".log"
INDEX_SUFFIX = ".index"
NEW_SUFFIX = ".new"
_DIGITS = 20
DRAFTS = "[0-9]" * _DIGITS + NEW_SUFFIX
_ENTRY = np.dtype("<u8")
INDEXED_BYTES = 256 << 10


@dataclass(frozen=True, slots=True)
class Segment:
    """One file of an event log. `first` is the offset of its first record."""

    path: Path
    first: int

    @property
    def index(self) -> Path:
        return self.path.with_suffix(INDEX_SUFFIX)


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The header of a log segment file. `identity` is the log's ID, as 12 hex digits."""

    identity: str
    producers: Mapping[str, Producer]
    written_us: int
    size: int


def segment_at(folder: Path, first: int) -> Segment:
    """Return the segment that starts at this offset, whether or not its file exists."""
    return Segment(folder / f"{first:0{_DIGITS}}{SUFFIX}", first)


def list_segments(folder: Path) -> list[Segment]:
    """Return a log's segments in order, or an empty list if the folder does not exist."""
    try:
        names = sorted(path.name for path in folder.iterdir())
    except FileNotFoundError, NotADirectoryError:
        return []
    return [
        Segment(folder / name, int(name[:_DIGITS]))
        for name in names
        if name.endswith(SUFFIX)
        and len(name) == _DIGITS + len(SUFFIX)
        and name[:_DIGITS].isdecimal()
    ]


def encode_segment_header(
    identity: str, producers: Mapping[str, Producer], offset: int, written_us: int
) -> bytes:
    """Serialize the header of a log segment file."""
    producer_rows = [
        [name, producer.sequence, producer.seen_us] for name, producer in producers.items()
    ]
    return encode_frame(
        FrameKind.START,
        offset=offset,
        durable=0,
        written_us=written_us,
        note=msgpack.packb([identity, producer_rows]),
        body=encode_fingerprints([producer.fingerprint for producer in producers.values()]),
    )


def read_header(segment: Segment) -> SegmentHeader:
    """Read the first frame of a segment. Raises CorruptSegmentError or OSError."""
    fd = os.open(segment.path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        frame = next(read_frames(fd, str(segment.path), 0, os.fstat(fd).st_size), None)
    finally:
        os.close(fd)
    if frame is None or frame.kind != FrameKind.START or frame.offset != segment.first:
        raise CorruptSegmentError(str(segment.path), 0, "the segment header is missing")
    return decode_segment_header(frame)


def decode_segment_header(frame: Frame) -> SegmentHeader:
    identity, producer_rows = msgpack.unpackb(frame.note)
    fingerprints = decode_fingerprints(frame.body, len(producer_rows))
    producers = {
        name: Producer(sequence, seen_us, fingerprint)
        for (name, sequence, seen_us), fingerprint in zip(producer_rows, fingerprints, strict=True)
    }
    return SegmentHeader(identity, producers, frame.written_us, frame.size)


def find_indexed_position(segment: Segment, offset: int) -> tuple[int, int]:
    """Return the record offset and byte position of the last index entry at or before `offset`.

    Returns the start of the segment if the index is missing or invalid.
    """
    try:
        entries: Any = np.fromfile(segment.index, _ENTRY)
    except OSError:
        entries = np.empty(0, _ENTRY)
    entries = entries[: len(entries) // 2 * 2].reshape(-1, 2)  # drop a half-written entry

    entry_number = int(np.searchsorted(entries[:, 0], offset, "right")) - 1
    if entry_number < 0:
        return segment.first, 0
    indexed_offset, position = entries[entry_number].tolist()
    return indexed_offset, position


def encode_index_entry(offset: int, position: int) -> bytes:
    return np.array([offset, position], _ENTRY).tobytes()
