"""The bytes and the text of one file, read once, in bounded memory, while others may change it."""

from __future__ import annotations

import codecs
import os
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, BinaryIO, Self, cast

import pyarrow as pa

from trilith.ingest.errors import MovedError, SourceError
from trilith.ingest.sources.files import READ_ERRORS

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

if TYPE_CHECKING:
    from collections.abc import Iterator
    from io import IOBase

    from trilith.ingest.sources.files import DataFile

BLOCK_BYTES = 1 << 20
# How much of what has been read is read again, to see whether it is still there.
_WITNESS_BYTES = 4_096
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, None),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark it begins with
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)

# What begins like this is no text, whatever its name and the job say.
_SIGNATURES = (
    (b"\x1f\x8b\x08", "is compressed with gzip; give it a name that ends with .gz"),
    (b"\x28\xb5\x2f\xfd", "is compressed with zstd; give it a name that ends with .zst"),
    (b"\xfd7zXZ\0", "is compressed with xz; compress it with gzip or zstd instead"),
    (b"BZh91AY&SY", "is compressed with bzip2; compress it with gzip or zstd instead"),
    (b"PK\x03\x04", "is a ZIP archive or a workbook; unpack it, or save its sheet as CSV"),
    (b"PAR1\x15", "is a Parquet file; set source.format: parquet"),
    (b"ARROW1\0\0", "is an Arrow file; set source.format: arrow"),
    (b"Obj\x01", "is an Avro file; convert it to Parquet or JSON lines"),
    (b"SQLite format 3\0", "is an SQLite database; export the table as CSV"),
)


class FileChangedError(OSError):
    """Another process cut a file short or rewrote it while it was read."""


class BrokenStreamError(Exception):
    """A file is truncated, damaged or changed; all bytes before the damage have been yielded."""


class WatchedFile:
    """A file opened once, as a binary file object that raises FileChangedError.

    appends: more bytes at the end are no change; what has been read must still be there. Otherwise
    the file must stay as it was opened. A file that is deleted or replaced under its name stays
    readable to its end. Files of other machines are not watched.
    """

    def __init__(self, file: DataFile, *, appends: bool) -> None:
        self._raw = file.open()
        self._appends = appends
        self._fd: int | None = None
        with suppress(OSError, AttributeError):
            self._fd = self._raw.fileno()
        self._stamp = self._stat()
        self._end = 0
        # The first and the latest bytes that were read, with their places.
        self._witnesses: dict[str, tuple[int, bytes]] = {}

    @property
    def closed(self) -> bool:
        return self._raw.closed

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def read(self, n_bytes: int = -1) -> bytes:
        """The next bytes; empty at the end."""
        at = self._raw.tell()
        data = self._raw.read(n_bytes)
        self._end = max(self._end, at + len(data))
        if data and self._appends:
            if at == 0:
                self._witnesses["head"] = (0, data[:_WITNESS_BYTES])
            tail = data[-_WITNESS_BYTES:]
            self._witnesses["tail"] = (at + len(data) - len(tail), tail)
        self.check()
        return data

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return self._raw.seek(offset, whence)

    def tell(self) -> int:
        return self._raw.tell()

    def close(self) -> None:
        self._raw.close()

    def size_bytes(self) -> int:
        at = self.tell()
        size = self.seek(0, os.SEEK_END)
        self.seek(at)
        return size

    def check(self) -> None:
        """Raise FileChangedError if what has been read is no longer what the file holds."""
        stamp = self._stat()
        if self._fd is None or stamp == self._stamp:
            return
        if not self._appends:
            raise FileChangedError("another process changed it while it was read")
        if stamp[0] < self._end:
            raise FileChangedError("another process cut it short while it was read")
        for at, seen in self._witnesses.values():
            if os.pread(self._fd, len(seen), at) != seen:
                raise FileChangedError("another process rewrote it while it was read")
        self._stamp = stamp

    def is_being_written(self) -> bool:
        """True if a process of this machine has the file open for writing; False if none is known.

        The kernel grants a read lease only while nobody writes. SIGURG is what it would send should
        a writer come in between, and does nothing.
        """
        if self._fd is None or not hasattr(fcntl, "F_SETLEASE"):
            return False
        try:
            fcntl.fcntl(self._fd, getattr(fcntl, "F_SETSIG", 10), signal.SIGURG)
            fcntl.fcntl(self._fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            fcntl.fcntl(self._fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        except BlockingIOError:
            return True
        except OSError:  # another user's file, or a file system without leases
            return False
        return False

    def is_deleted(self) -> bool:
        """Whether the file is under no name any more, so that nobody can find it again."""
        return self._fd is not None and os.fstat(self._fd).st_nlink == 0

    def _stat(self) -> tuple[int, int]:
        if self._fd is None:
            return (0, 0)
        stat = os.fstat(self._fd)
        return (stat.st_size, stat.st_mtime_ns)


class TextContent:
    """The text of a file in blocks, decompressed; a context manager that closes the file.

    Lines end with a newline, also those of a file that ends them with carriage returns. encoding:
    that of the blocks, which extends ASCII; it is known once the first block has been read. Text in
    UTF-16 or UTF-32, as its byte order mark or the given encoding says, comes as UTF-8.
    """

    def __init__(
        self, file: DataFile, encoding: str = "utf-8", block_bytes: int = BLOCK_BYTES
    ) -> None:
        self.encoding = encoding
        self._block_bytes = block_bytes
        self._file = file
        self._codec = file.codec
        # What is compressed is complete.
        self._follows = file.bookmarks is not None and file.codec is None
        self._is_wide = False
        self._raw = WatchedFile(file, appends=True)
        self._stream = self._opened()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._raw.close()

    def is_being_written(self) -> bool:
        return self._raw.is_being_written()

    def place(self) -> int | None:
        """Up to which byte of the file blocks have come; None: bytes of the text are others."""
        return None if self._is_wide or self._codec is not None else self._raw.tell()

    def go_to(self, byte: int) -> None:
        """Have blocks() begin at a byte where place() stood."""
        self._raw.seek(byte)

    def blocks(self) -> Iterator[bytes]:
        """The text in blocks of about block_bytes; the same file always yields the same blocks.

        At the present end of a file that is followed, an empty block comes each time one asks, until
        the file is deleted. A truncated, damaged or changed file yields every byte before the damage; then
        BrokenStreamError is raised. Raises SourceError for what is known to be no text.
        """
        wide: codecs.IncrementalDecoder | None = None
        old_mac = False
        for i, block in enumerate(self._decompressed()):
            if i == 0:
                block, wide = self._detected(block)
                self._is_wide = wide is not None
            if wide is not None:
                block = _as_utf8(wide, block)
            if i == 0:
                old_mac = b"\r" in block[:-1] and b"\n" not in block
            yield block.replace(b"\r", b"\n") if old_mac else block
        if wide is not None:
            _as_utf8(wide, b"", final=True)

    def _detected(self, block: bytes) -> tuple[bytes, codecs.IncrementalDecoder | None]:
        """The first block without a mark of UTF-8, and what decodes wide characters. Raises SourceError."""
        for signature, what in _SIGNATURES:
            if block.startswith(signature):
                raise SourceError(self._file.partition, 0, f"{self._file} {what}")
        encoding = None if extends_ascii(self.encoding) else self.encoding
        for mark, marked in _BYTE_ORDER_MARKS:
            if block.startswith(mark):
                encoding = marked
                block = block.removeprefix(codecs.BOM_UTF8)
                break
        if encoding is None:
            return block, None
        self.encoding = "utf-8"
        return block, codecs.getincrementaldecoder(encoding)("surrogatepass")

    def _decompressed(self) -> Iterator[bytes]:
        delivered = 0
        while True:
            try:
                block = self._stream.read(self._block_bytes)
                self._raw.check()
            except READ_ERRORS as error:
                failure = error
                break
            if not block and (not self._follows or self._raw.is_deleted()):
                return
            delivered += len(block)
            yield block
        if self._codec is not None and not isinstance(failure, FileChangedError):
            rest = self._salvaged(delivered)
            if rest:
                yield rest
        raise BrokenStreamError(str(failure)) from failure

    def _salvaged(self, skip: int) -> bytes:
        """What follows the first skip bytes, at most a block, read one by one until that fails."""
        found = bytearray()
        with suppress(*READ_ERRORS):
            self._raw.seek(0)
            stream = self._opened()
            while skip > 0:
                skip -= len(stream.read(min(skip, BLOCK_BYTES)))
            while len(found) < BLOCK_BYTES and (byte := stream.read(1)):
                found += byte
        return bytes(found)

    def _opened(self) -> BinaryIO | pa.NativeFile:
        raw = cast("IOBase", self._raw)
        if self._codec is None:
            return cast("BinaryIO", raw)
        return pa.CompressedInputStream(pa.PythonFile(raw, mode="r"), self._codec)


def extends_ascii(encoding: str) -> bool:
    """Whether ASCII text is the same bytes in this encoding. Raises LookupError if there is none."""
    return "a,\n".encode(encoding) == b"a,\n"


def unreadable(file: DataFile, at: int, error: Exception) -> SourceError:
    """What to raise where a file cannot be read from record `at` on."""
    is_changed = isinstance(error, FileChangedError) or isinstance(
        error.__cause__, FileChangedError
    )
    if is_changed and file.bookmarks is not None:
        return MovedError(
            file.partition, at, f"{file} holds something else by now; what was left of it is lost"
        )
    if is_changed:
        what, advice = (
            f"cannot be read to its end: {error}",
            "Start again to read what it holds now",
        )
    else:
        what, advice = f"is truncated or damaged from here on ({error})", "Fetch the file again"
    return SourceError(
        file.partition, at, f"{file} {what}; the records before this are good. {advice}"
    )


def _as_utf8(decoder: codecs.IncrementalDecoder, data: bytes, *, final: bool = False) -> bytes:
    """Wide characters as UTF-8; halves of surrogates stay as bytes that no UTF-8 text has."""
    try:
        return decoder.decode(data, final).encode("utf-8", "surrogatepass")
    except UnicodeDecodeError as error:
        raise BrokenStreamError(str(error)) from error
