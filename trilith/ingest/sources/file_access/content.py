"""Streaming access to a file's bytes and text, in bounded memory, with detection of concurrent changes."""

from __future__ import annotations

import codecs
import os
from contextlib import suppress
from typing import TYPE_CHECKING, BinaryIO, Self, cast

from trilith.base.system import is_open_for_writing
from trilith.ingest.errors import MovedError, SourceError
from trilith.ingest.sources.file_access.files import READ_ERRORS, is_tfrecord
from trilith.ingest.sources.file_access.fingerprint import (
    detect_codec,
    open_decompressed,
    salvage_bytes,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ingest.sources.file_access.files import DataFile

BLOCK_BYTES = 1 << 20
# How many bytes are reread to verify that the file's earlier content is unchanged.
_SAMPLE_BYTES = 4_096
_LONGEST_BYTE_ORDER_MARK = 4

# Signatures of binary formats, which are rejected whatever the file name and the job file say.
_SIGNATURES = (
    (b"\x1f\x8b\x08", "is compressed with gzip; add .gz to its name"),
    (b"\x28\xb5\x2f\xfd", "is compressed with zstd; add .zst to its name"),
    (b"\xfd7zXZ\0", "is compressed with xz; compress it with gzip or zstd instead"),
    (b"BZh91AY&SY", "is compressed with bzip2; compress it with gzip or zstd instead"),
    (b"PK\x03\x04", "is a ZIP archive or a workbook; unpack it, or save its sheet as CSV"),
    (b"PAR1\x15", "is a Parquet file; set source.format: parquet"),
    (b"ARROW1\0\0", "is an Arrow file; set source.format: arrow"),
    (b"Obj\x01", "is an Avro file; convert it to Parquet or JSON lines"),
    (b"SQLite format 3\0", "is an SQLite database; export the table as CSV"),
)


class FileChangedError(OSError):
    """Another process truncated or rewrote a file while it was being read."""


class BrokenStreamError(Exception):
    """Reading failed because a file is truncated, damaged or changed. The bytes before that point are valid."""


class WatchedFile:
    """A binary file object that raises FileChangedError if the file changes while it is read.

    If `appends`, the file may grow, but the bytes already read must stay the same. A file that is deleted or
    replaced under its name stays readable to its end. Remote files are not watched.
    """

    def __init__(self, file: DataFile, *, appends: bool) -> None:
        self._raw = file.open()
        self._appends = appends
        self._fd: int | None = None
        with suppress(OSError, AttributeError):
            self._fd = self._raw.fileno()
        # The size and modification time at the last check, and the end of the furthest read.
        self._stamp = self._stat()
        self._end = 0
        # The first bytes, and the last ones of the latest two reads, with their positions.
        self._byte_samples: dict[str, tuple[int, bytes]] = {}

    @property
    def closed(self) -> bool:
        return self._raw.closed

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def read(self, n_bytes: int = -1) -> bytes:
        position = self._raw.tell()
        data = self._raw.read(n_bytes)
        self._end = max(self._end, position + len(data))

        if data and self._appends:
            if position == 0:
                self._byte_samples["head"] = (0, data[:_SAMPLE_BYTES])
            # New bytes always match the file, so only the end of the read before them can show a rewrite.
            if "tail" in self._byte_samples:
                self._byte_samples["earlier tail"] = self._byte_samples["tail"]
            tail = data[-_SAMPLE_BYTES:]
            self._byte_samples["tail"] = (position + len(data) - len(tail), tail)
        self.check_unchanged()
        return data

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return self._raw.seek(offset, whence)

    def tell(self) -> int:
        return self._raw.tell()

    def close(self) -> None:
        self._raw.close()

    def size_bytes(self) -> int:
        position = self.tell()
        size = self.seek(0, os.SEEK_END)
        self.seek(position)
        return size

    def check_unchanged(self) -> None:
        """Raise FileChangedError if the bytes already read have changed."""
        stamp = self._stat()
        if self._fd is None or stamp == self._stamp:
            return
        if not self._appends:
            raise FileChangedError("another process changed the file while it was being read")

        size_bytes, _ = stamp
        if size_bytes < self._end:
            raise FileChangedError("another process truncated the file while it was being read")
        for position, sample in self._byte_samples.values():
            if os.pread(self._fd, len(sample), position) != sample:
                raise FileChangedError("another process rewrote the file while it was being read")
        self._stamp = stamp

    def is_being_written(self) -> bool:
        """Return whether a local process is known to have the file open for writing."""
        return self._fd is not None and is_open_for_writing(self._fd)

    def is_deleted(self) -> bool:
        """Return whether the open file has been deleted from the file system."""
        return self._fd is not None and os.fstat(self._fd).st_nlink == 0

    def _stat(self) -> tuple[int, int]:
        """Return the file's size and modification time, or zeros for a remote file."""
        if self._fd is None:
            return (0, 0)
        stat = os.fstat(self._fd)
        return (stat.st_size, stat.st_mtime_ns)


class TextContent:
    """A file's decompressed text, in blocks. Use it as a context manager to close the file.

    Carriage-return line ends become newlines, and UTF-16 or UTF-32 becomes UTF-8. `encoding` is the blocks'
    ASCII-compatible encoding, and is known once the first block has been read.
    """

    def __init__(
        self, file: DataFile, encoding: str = "utf-8", block_bytes: int = BLOCK_BYTES
    ) -> None:
        self.encoding = encoding
        self._block_bytes = block_bytes
        self._file = file
        self._raw = WatchedFile(file, appends=True)
        self._codec = detect_codec(cast("BinaryIO", self._raw), file.codec)
        # A compressed file is complete, so it is never followed.
        self._follows = file.bookmarks is not None and self._codec is None
        self._is_wide = False  # whether the text is transcoded, as UTF-16 is
        self._stream = open_decompressed(cast("BinaryIO", self._raw), self._codec)
        # The position of the next block in the decompressed bytes.
        self._position = 0
        if file.digest is not None:
            file.digest.has_reader = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._raw.close()

    def is_being_written(self) -> bool:
        return self._raw.is_being_written()

    def byte_position(self) -> int | None:
        """Return the byte position read so far, or None if the text is decompressed or transcoded."""
        return None if self._is_wide or self._codec is not None else self._raw.tell()

    def seek(self, byte: int) -> None:
        """Make blocks() start at a position that byte_position() returned."""
        digest = self._file.digest
        if digest is not None:
            # The digest needs the skipped bytes too. It usually has them from an earlier read.
            position = self._raw.seek(digest.position)
            with suppress(*READ_ERRORS):  # the next block raises the error again
                while position < byte and (block := self._raw.read(self._block_bytes)):
                    digest.add(position, block)
                    position += len(block)
        self._position = self._raw.seek(byte)

    def blocks(self) -> Iterator[bytes]:
        """Yield the text in blocks of about `block_bytes`. The same file always yields the same blocks.

        At the current end of a followed file, yields empty blocks until the file grows or is deleted. A
        truncated, corrupt or changed file yields every byte before the damage and then raises
        BrokenStreamError. Raises SourceError for a known binary format.
        """
        wide_decoder: codecs.IncrementalDecoder | None = None
        has_cr_line_ends = False
        for i, block in enumerate(self.read_bytes()):
            if i == 0:
                block, wide_decoder = self._detect_encoding(block)
                self._is_wide = wide_decoder is not None
            if wide_decoder is not None:
                block = _as_utf8(wide_decoder, block)
            if i == 0:
                # A carriage return in the last byte proves nothing, because its newline may be in the next block.
                has_cr_line_ends = b"\r" in block[:-1] and b"\n" not in block
            yield block.replace(b"\r", b"\n") if has_cr_line_ends else block
        if wide_decoder is not None:
            _as_utf8(wide_decoder, b"", final=True)  # raises if the text ends within a character

    def _detect_encoding(self, block: bytes) -> tuple[bytes, codecs.IncrementalDecoder | None]:
        """Return the first block without a UTF-8 BOM, and any UTF-16/32 decoder. Raises SourceError."""
        for signature, description in _SIGNATURES:
            if block.startswith(signature):
                raise SourceError(self._file.partition, 0, f"{self._file} {description}")
        if is_tfrecord(block):
            raise SourceError(self._file.partition, 0, f"{self._file} needs format: tfrecord")

        marked = _encoding_of_mark(block[:_LONGEST_BYTE_ORDER_MARK])
        if marked == "utf-8-sig":
            self.encoding = "utf-8"
            return block.removeprefix(codecs.BOM_UTF8), None
        if marked is None and is_ascii_compatible(self.encoding):
            return block, None

        encoding = marked or self.encoding
        self.encoding = "utf-8"
        return block, codecs.getincrementaldecoder(encoding)("surrogatepass")

    def read_bytes(self) -> Iterator[bytes]:
        """Yield the decompressed bytes like blocks(), but without treating them as text."""
        while True:
            try:
                block = self._stream.read(self._block_bytes)
                self._raw.check_unchanged()
            except READ_ERRORS as error:
                failure = error
                break
            if not block and (not self._follows or self._raw.is_deleted()):
                return
            yield self._count_block(block)

        # A decompressor drops the valid start of the block in which it fails.
        if self._codec is not None and not isinstance(failure, FileChangedError):
            raw = cast("BinaryIO", self._raw)
            if rest := salvage_bytes(raw, self._codec, self._position, BLOCK_BYTES):
                yield self._count_block(rest)
        raise BrokenStreamError(str(failure)) from failure

    def _count_block(self, block: bytes) -> bytes:
        if self._file.digest is not None:
            self._file.digest.add(self._position, block)
        self._position += len(block)
        return block


def _encoding_of_mark(start: bytes) -> str | None:
    """Return the encoding that a file's first bytes declare, or None if they are no byte order mark."""
    if start.isascii():  # most files need not wait for the import
        return None
    import chardet

    with_marks = ("utf-8-sig", "utf-16", "utf-32")
    return chardet.detect(
        start, include_encodings=with_marks, no_match_encoding=None, compat_names=False
    )["encoding"]


def is_ascii_compatible(encoding: str) -> bool:
    """Return whether an encoding is ASCII-compatible. Raises LookupError if it is unknown."""
    return "a,\n".encode(encoding) == b"a,\n"


def read_error(file: DataFile, at: int, error: Exception) -> SourceError:
    """Return the error to raise for a file that cannot be read from record `at` on."""
    is_changed = isinstance(error, FileChangedError) or isinstance(
        error.__cause__, FileChangedError
    )
    if is_changed and file.bookmarks is not None:
        return MovedError(
            file.partition, at, f"{file} was overwritten; its unread records are lost"
        )

    if is_changed:
        problem = f"cannot be read to its end: {error}"
        advice = "Restart the job to read the file's current content"
    else:
        problem = f"is truncated or damaged from here on ({error})"
        advice = "Copy the file again"
    return SourceError(
        file.partition, at, f"{file} {problem}; the earlier records are valid. {advice}"
    )


def _as_utf8(decoder: codecs.IncrementalDecoder, data: bytes, *, final: bool = False) -> bytes:
    try:
        return decoder.decode(data, final).encode("utf-8", "surrogatepass")
    except UnicodeError as error:
        raise BrokenStreamError(str(error)) from error
