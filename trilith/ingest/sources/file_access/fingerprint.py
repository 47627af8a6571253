"""Fingerprints, which identify a file by its first bytes instead of its name.

A renamed, moved or compressed log stays the same partition, and a replaced file becomes a new one. A
fingerprint covers the bytes that existed when the file was first seen, so it stays valid as the file grows.
"""

from __future__ import annotations

import re
import zlib
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from os import SEEK_END
from typing import TYPE_CHECKING, BinaryIO, Self, cast

import pyarrow as pa
import xxhash

from trilith.ingest.errors import MovedError, SourceError
from trilith.ingest.sources.file_access.files import READ_ERRORS, DataFile, is_tfrecord

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from io import IOBase

    from trilith.ingest.sources.file_access.files import Codec

# Enough for headers of thousands of columns and a few records.
HEAD_BYTES = 64 << 10
# Write-once formats. Files with the same first records start alike, so their end is hashed too.
WRITTEN_ONCE = (b"PAR1", b"ARROW1")
_TAIL_BYTES = 4 << 10
_NAME = re.compile(r"(?P<name>.*)@(?P<digest>[0-9a-f]{12})(?:\+(?P<length>[0-9]+))?", re.DOTALL)
# This many compressed bytes yield HEAD_BYTES, because a zstd block has up to 128 KiB.
_PACKED_BYTES = 256 << 10
# The number of digits that hash only the first two lines.
_LINES_DIGITS = 4


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """A 12-digit hex hash of the first `length` bytes of a file's decompressed content.

    The first four digits hash only the first two lines, which identifies a file that was later truncated.
    """

    digest: str
    length: int

    @property
    def first_lines(self) -> str:
        """The digits that hash only the first two lines, and so stay the same however the file grows."""
        return self.digest[:_LINES_DIGITS]

    def partition_name(self, file: str) -> str:
        """Return the stream partition name for a file, such as "days/monday.csv@0123456789ab"."""
        return f"{file}@{self.digest}" + ("" if self.length == HEAD_BYTES else f"+{self.length}")

    def matches(self, head: bytes) -> bool:
        """Return whether a file whose first bytes are `head` matches this fingerprint."""
        if self.length == 0:
            return not head
        return len(head) >= self.length and Fingerprint.from_head(head[: self.length]) == self

    def may_be_truncated_to(self, head: bytes) -> bool:
        """Return whether a file that contains only `head` may be this file after truncation."""
        # Binary files and indented JSON begin with the same two lines whatever their records are.
        lines = head[: _second_line_end(head)]
        if b"\0" in lines or not lines.strip(b"[{ \t\r\n"):
            return False
        return len(head) < self.length and self.digest.startswith(_first_lines_digest(head))

    @classmethod
    def from_head(cls, head: bytes) -> Self:
        """Compute the fingerprint of `head`, the first bytes of a file."""
        return next(cls.from_prefixes(head, [len(head)]))

    @classmethod
    def from_prefixes(cls, head: bytes, lengths: Iterable[int]) -> Iterator[Self]:
        """Yield the fingerprint of head[:n] for each n <= len(head) in the ascending `lengths`."""
        # The hash is extended from one prefix to the next. All prefixes with two whole lines share their digest.
        hasher = xxhash.xxh3_64()
        hashed_bytes = 0
        lines_end = _second_line_end(head)
        head_lines_digest = _first_lines_digest(head)
        for length in lengths:
            if length > len(head):
                return
            hasher.update(memoryview(head)[hashed_bytes:length])
            hashed_bytes = length
            lines_digest = (
                head_lines_digest if length >= lines_end else _first_lines_digest(head[:length])
            )
            yield cls(lines_digest + hasher.hexdigest()[: 12 - _LINES_DIGITS], length)


@dataclass(frozen=True, slots=True)
class KnownFile(DataFile):
    """A file that opens only if it still matches its fingerprint, since it may have been replaced."""

    fingerprint: Fingerprint

    def open(self) -> BinaryIO:
        """Open the file. Raises MovedError if it is gone or was replaced."""
        raw = DataFile.open(self)
        try:
            is_known = self.fingerprint.matches(_read_head_from(raw, self.codec))
            raw.seek(0)
        except BaseException:
            raw.close()
            raise
        if not is_known:
            raw.close()
            raise MovedError(
                self.partition,
                0,
                f"{self} was replaced, and its original content was not found elsewhere",
            )
        return raw


def parse_partition_name(partition: str) -> tuple[str, Fingerprint | None]:
    """Split a partition name into the file name and the fingerprint, which is None if absent."""
    match = _NAME.fullmatch(partition)
    if match is None:
        return partition, None
    return match["name"], Fingerprint(match["digest"], int(match["length"] or HEAD_BYTES))


def read_head(file: DataFile) -> bytes:
    """Return the bytes that identify a file: up to HEAD_BYTES from the start of its decompressed content.

    For Parquet and Arrow files, the file's size and last bytes are included. Raises MovedError if it is gone.
    """
    try:
        with file.open() as raw:
            return _read_head_from(raw, file.codec)
    except MovedError:
        raise
    except (SourceError, *READ_ERRORS):
        return b""


def read_blocks(file: DataFile) -> Iterator[bytes]:
    """Yield the readable part of a file, decompressed, in fixed-size pieces. Raises MovedError if gone."""
    try:
        with file.open() as raw:
            yield from _iter_blocks(raw, detect_codec(raw, file.codec))
    except MovedError:
        raise
    except (SourceError, *READ_ERRORS):
        return


def detect_codec(raw: BinaryIO, named: Codec | None) -> Codec | None:
    """Return a file's codec, or None if it is not compressed. Rewinds `raw`.

    The codec of a TFRecord file is detected from its content, because its name rarely shows it. So is an empty gzip
    stream. For other files, the result is `named`, the codec that the name indicates.
    """
    with suppress(*READ_ERRORS):
        start = raw.read(1_024)
        raw.seek(0)
        if is_tfrecord(start):  # not compressed, whatever its name
            return None

        inflater = zlib.decompressobj(32 + zlib.MAX_WBITS)  # GZIP or ZLIB, like Arrow's gzip
        header = inflater.decompress(start, 12)  # the size of a TFRecord header
        is_empty = inflater.eof and not header
        if is_tfrecord(header) or is_empty:
            return "gzip"
    return named


def _read_head_from(raw: BinaryIO, codec: Codec | None) -> bytes:
    codec = detect_codec(raw, codec)
    packed = raw if codec is None else BytesIO(raw.read(_PACKED_BYTES))
    head = next(_iter_blocks(packed, codec), b"")
    if not head.startswith(WRITTEN_ONCE):
        return head
    size = raw.seek(0, SEEK_END)
    raw.seek(max(0, size - _TAIL_BYTES))
    # Padding to HEAD_BYTES gives every write-once file a fingerprint of full length.
    return (str(size).encode() + raw.read() + head).ljust(HEAD_BYTES)[:HEAD_BYTES]


def _iter_blocks(raw: BinaryIO, codec: Codec | None) -> Iterator[bytes]:
    """Yield blocks of HEAD_BYTES up to the end or an error. A compressed file is closed afterwards."""
    done = 0
    stream = open_decompressed(raw, codec)
    try:
        while block := _read_up_to(stream, HEAD_BYTES):
            done += len(block)
            yield block
    except READ_ERRORS:
        # A file that is still being compressed ends abruptly.
        if codec is not None and (rest := salvage_bytes(raw, codec, done, HEAD_BYTES)):
            yield rest


def salvage_bytes(raw: BinaryIO, codec: Codec, skip: int, most: int) -> bytes:
    """Recover up to `most` readable bytes of a damaged compressed file, after the first `skip` bytes."""
    rest = bytearray()
    with suppress(*READ_ERRORS):
        raw.seek(0)
        stream = open_decompressed(raw, codec)
        while skip > 0:
            skipped = stream.read(min(skip, most))
            if not skipped:  # the file has become shorter since the first read
                return b""
            skip -= len(skipped)
        while len(rest) < most and (byte := stream.read(1)):
            rest += byte
    return bytes(rest)


def open_decompressed(raw: BinaryIO, codec: Codec | None) -> BinaryIO | pa.NativeFile:
    if codec is None:
        return raw
    return pa.CompressedInputStream(pa.PythonFile(cast("IOBase", raw), mode="r"), codec)


def _read_up_to(stream: BinaryIO | pa.NativeFile, n_bytes: int) -> bytes:
    block = stream.read(n_bytes)
    while 0 < len(block) < n_bytes and (more := stream.read(n_bytes - len(block))):
        block += more
    return block


def _second_line_end(head: bytes) -> int:
    """Return the end of the first two lines, excluding the second newline, which may still be missing."""
    end = head.find(b"\n", head.find(b"\n") + 1)
    return len(head) if end < 0 else end


def _first_lines_digest(head: bytes) -> str:
    return xxhash.xxh3_64_hexdigest(head[: _second_line_end(head)])[:_LINES_DIGITS]
