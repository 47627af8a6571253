"""Fingerprints: a file is known by what it begins with, not by its name.

A log that was renamed, moved or compressed is the same partition of the stream, and one that was replaced
under its name is another. A log also grows, so its fingerprint covers the bytes that were there when it was
first seen, and still holds when more have come.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from os import SEEK_END
from typing import TYPE_CHECKING, BinaryIO, Self, cast

import pyarrow as pa
import xxhash

from trilith.ingest.errors import MovedError, SourceError
from trilith.ingest.sources.files import READ_ERRORS, DataFile

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from io import IOBase

    from trilith.ingest.sources.files import Codec

# Enough for headers of thousands of columns and a few records.
HEAD_BYTES = 64 << 10
# Files of these formats are written once. They begin alike where their first records do, so their end counts.
_WRITTEN_ONCE = (b"PAR1", b"ARROW1")
_TAIL_BYTES = 4 << 10
_NAME = re.compile(r"(?P<name>.*)@(?P<digest>[0-9a-f]{12})(?:\+(?P<length>[0-9]+))?", re.DOTALL)
# A compressed file that begins with so many bytes gives HEAD_BYTES: a block of zstd has up to 128 KiB.
_PACKED_BYTES = 256 << 10
# How many digits are of the first two lines alone.
_LINES_DIGITS = 4


@dataclass(frozen=True, slots=True)
class Fingerprint:
    """The first `length` bytes of a file's content, decompressed, as 12 hex digits.

    The first four are of the first two lines, a header and a record or two records: by them a file is
    known that was cut short since.
    """

    digest: str
    length: int

    def name(self, file: str) -> str:
        """What the partition of a file is called: "days/monday.csv@0123456789ab"."""
        return f"{file}@{self.digest}" + ("" if self.length == HEAD_BYTES else f"+{self.length}")

    def fits(self, head: bytes) -> bool:
        """Whether a file with this head, as long as it is, may be the same. What nobody could read fits only
        what nobody can read.
        """
        if self.length == 0:
            return not head
        return len(head) >= self.length and Fingerprint.of(head[: self.length]) == self

    def was_cut_to(self, head: bytes) -> bool:
        """Whether a file that is no longer than this head may be what is left of the one that was known."""
        return 0 < len(head) < self.length and self.digest.startswith(_digest_of_lines(head))

    @classmethod
    def of(cls, head: bytes) -> Self:
        """That of a head, as long as it is."""
        return next(cls.of_beginnings(head, [len(head)]))

    @classmethod
    def of_beginnings(cls, head: bytes, lengths: Iterable[int]) -> Iterator[Self]:
        """Those of the first bytes of a head, for each of some lengths, in rising order, that it has."""
        hashed, at, lines_end, of_lines = (
            xxhash.xxh3_64(),
            0,
            _lines_end(head),
            _digest_of_lines(head),
        )
        for length in lengths:
            if length > len(head):
                return
            hashed.update(memoryview(head)[at:length])
            at = length
            lines = of_lines if length >= lines_end else _digest_of_lines(head[:length])
            yield cls(lines + hashed.hexdigest()[: 12 - _LINES_DIGITS], length)


@dataclass(frozen=True, slots=True)
class KnownFile(DataFile):
    """A file that is opened only while it begins as it did when it was found.

    Between the two, somebody may have renamed it and put another one in its place.
    """

    fingerprint: Fingerprint

    def open(self) -> BinaryIO:
        """Raises MovedError if it is gone, or another one has its name."""
        raw = DataFile.open(self)
        try:
            is_known = self.fingerprint.fits(_head_in(raw, self.codec))
            raw.seek(0)
        except BaseException:
            raw.close()
            raise
        if not is_known:
            raw.close()
            raise MovedError(
                self.partition,
                0,
                f"{self} holds something else than at first, and what it held is nowhere else",
            )
        return raw


def parse_name(partition: str) -> tuple[str, Fingerprint | None]:
    """The name of the file, and its fingerprint; None where the partition is named after the file alone."""
    found = _NAME.fullmatch(partition)
    if found is None:
        return partition, None
    return found["name"], Fingerprint(found["digest"], int(found["length"] or HEAD_BYTES))


def head_of(file: DataFile) -> bytes:
    """What a file begins with: up to HEAD_BYTES, decompressed; as much as can be read.

    Of a file that is written once, its length and its end come before that. Raises MovedError if it is gone.
    """
    try:
        with file.open() as raw:
            return _head_in(raw, file.codec)
    except MovedError:
        raise
    except (SourceError, *READ_ERRORS):
        return b""


def blocks_of(file: DataFile) -> Iterator[bytes]:
    """The content of a file, decompressed, in blocks that are full but for the last; as much as can be read.

    Raises MovedError if it is gone.
    """
    try:
        with file.open() as raw:
            yield from _blocks(raw, file.codec)
    except MovedError:
        raise
    except (SourceError, *READ_ERRORS):
        return


def _head_in(raw: BinaryIO, codec: Codec | None) -> bytes:
    """See head_of; the file stays open."""
    packed = raw if codec is None else BytesIO(raw.read(_PACKED_BYTES))
    head = next(_blocks(packed, codec), b"")
    if not head.startswith(_WRITTEN_ONCE):
        return head
    size = raw.seek(0, SEEK_END)
    raw.seek(max(0, size - _TAIL_BYTES))
    return (str(size).encode() + raw.read() + head).ljust(HEAD_BYTES)[:HEAD_BYTES]


def _blocks(raw: BinaryIO, codec: Codec | None) -> Iterator[bytes]:
    """Blocks of HEAD_BYTES, up to the end or a damage. A compressed file is closed with them."""
    done = 0
    stream = _decompressed(raw, codec)
    try:
        while block := _read(stream, HEAD_BYTES):
            done += len(block)
            yield block
    except READ_ERRORS:
        if codec is None:
            return
        # A file that is being compressed breaks off: what it has so far comes byte by byte.
        raw.seek(0)
        again, rest = _decompressed(raw, codec), b""
        with suppress(*READ_ERRORS):
            while done > 0:
                done -= len(again.read(min(done, HEAD_BYTES)))
            while len(rest) < HEAD_BYTES and (byte := again.read(1)):
                rest += byte
        if rest:
            yield rest


def _decompressed(raw: BinaryIO, codec: Codec | None) -> BinaryIO | pa.NativeFile:
    if codec is None:
        return raw
    return pa.CompressedInputStream(pa.PythonFile(cast("IOBase", raw), mode="r"), codec)


def _read(stream: BinaryIO | pa.NativeFile, n_bytes: int) -> bytes:
    """So many bytes, or what there is before the end."""
    block = stream.read(n_bytes)
    while 0 < len(block) < n_bytes and (more := stream.read(n_bytes - len(block))):
        block += more
    return block


def _lines_end(head: bytes) -> int:
    """Where the first two lines end, without the end of the second, which may still be missing."""
    end = head.find(b"\n", head.find(b"\n") + 1)
    return len(head) if end < 0 else end


def _digest_of_lines(head: bytes) -> str:
    return xxhash.xxh3_64_hexdigest(head[: _lines_end(head)])[:_LINES_DIGITS]
