"""Splitting of a byte stream into exactly numbered text records, in bounded memory."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from itertools import chain
from typing import TYPE_CHECKING, Self

import numpy as np

from trilith.base.reasons import Reason, ReasonCode
from trilith.ingest.errors import CutShortError, SourceError
from trilith.ingest.sources.file_access.content import (
    BLOCK_BYTES,
    BrokenStreamError,
    TextContent,
    read_error,
)
from trilith.ingest.sources.text.object_lines import ObjectLines
from trilith.ingest.sources.text.quoting import find_record_ends
from trilith.ingest.stream.events import RejectedRecord

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from trilith.base.arrays import I64, U8
    from trilith.ingest.sources.file_access.files import DataFile

_NONE = np.empty(0, np.int64)
_NEWLINE = 10
_RETURN = 13
# A chunk of very long records ends early, so that memory is bounded in bytes as well.
_MAX_CHUNK_BYTES = 64 << 20
# The block size if only the first records are needed.
PREVIEW_BYTES = 4 << 10
# How many bytes of a record are shown in the dead-letter file.
REJECTED_TEXT_BYTES = 1_000


@dataclass(frozen=True, slots=True)
class RecordText:
    """The records [begin, end) of a stream partition, as text.

    data: The n non-blank, newline-terminated records. offsets: Their stream offsets, int64[n].
    rejected: The records of the range that are not in `data`.
    ended: False for a file's unterminated last record, which comes alone and may be incomplete.
    """

    begin: int
    end: int
    data: bytes
    offsets: I64
    rejected: list[RejectedRecord] = field(default_factory=list)
    ended: bool = True

    @property
    def is_idle_marker(self) -> bool:
        """Whether this only signals that a followed file has no new records."""
        return self.begin == self.end


@dataclass(frozen=True, slots=True)
class Framing:
    """The rules that determine where a record ends.

    quote: Newlines between two of these belong to the record. If None, every line is a record.
    max_record_bytes: Longer records are rejected without being held in memory.
    objects: Records are JSON objects, which need not have their own lines.
    """

    quote: str | None = None
    max_record_bytes: int = 1 << 20
    objects: bool = False
    delimiter: str = ","

    @property
    def too_long_reason(self) -> str:
        """The reason for rejecting a record above the limit."""
        return Reason(f"longer than {self.max_record_bytes} bytes", ReasonCode.TOO_LONG)


@dataclass(slots=True)
class _RecordSpans:
    """Complete records found in `data`, where record i is data[starts[i]:ends[i]], without its newline.

    rejected: If set, the reason why a single record is rejected. `data` is then that record's start.
    ended: False for a single unterminated record at the end of the file.
    is_quiet: True for a marker without records, at the current end of a followed file.
    ends_at: At the current end of a followed file, the byte position of the next record, if known.
    """

    data: bytes
    starts: I64
    ends: I64
    rejected: str | None = None
    ended: bool = True
    is_quiet: bool = False
    ends_at: int | None = None


def printable_text(record: bytes) -> str:
    """Return a record as text, cut to REJECTED_TEXT_BYTES and with undecodable bytes escaped."""
    return record[:REJECTED_TEXT_BYTES].decode("utf-8", "backslashreplace").rstrip("\r\n")


def split_records(data: bytes, framing: Framing) -> list[bytes]:
    """Split RecordText.data into records, each with its line end."""
    starts, ends, _ = _record_boundaries(data, framing, is_whole=True)
    return [
        data[start : end + 1] for start, end in zip(starts.tolist(), ends.tolist(), strict=True)
    ]


class RecordScanner:
    """A single pass over one file's records. Use it as a context manager to close the file.

    Blank lines are skipped. An unterminated last record is withheld while a local process has the file open
    for writing. Otherwise it is yielded alone (see RecordText.ended).
    """

    def __init__(
        self,
        file: DataFile,
        framing: Framing,
        encoding: str = "utf-8",
        block_bytes: int = BLOCK_BYTES,
    ) -> None:
        """Open the file. Use a small read size, `block_bytes`, if only the first records are needed."""
        self._file = file
        self._framing = framing
        self._content = TextContent(file, encoding, block_bytes)
        # Whether an unterminated last record was withheld, because the file is still being written.
        self._unfinished = False
        self._lines = ObjectLines(framing.max_record_bytes) if framing.objects else None
        # `_cuts` yields the records that are still unread. `_first` holds those that peek() has taken from it.
        self._cuts = self._split_into_records(framing)
        self._first: _RecordSpans | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._cuts.close()
        self._content.__exit__()

    @property
    def encoding(self) -> str:
        """The text's encoding, known after the first read."""
        return self._content.encoding

    def peek(self, most: int) -> list[bytes]:
        """Peek at up to `most` first records, without their line ends.

        read() returns them again unless drop() removes them. Raises SourceError if the first is unreadable.
        """
        try:
            for spans in self._cuts:
                if spans.is_quiet:
                    break
                if spans.rejected is not None:
                    raise SourceError(
                        self._file.partition, 0, f"the header of {self._file} is {spans.rejected}"
                    )
                if len(spans.starts):
                    self._first = spans
                    places = zip(
                        spans.starts[:most].tolist(), spans.ends[:most].tolist(), strict=True
                    )
                    return [spans.data[start:end].rstrip(b"\r") for start, end in places]
        except BrokenStreamError as error:
            raise read_error(self._file, 0, error) from error
        return []

    def drop(self, count: int) -> None:
        """Discard the first `count` records that peek() returned."""
        if self._first is not None:
            spans = self._first
            self._first = _RecordSpans(spans.data, spans.starts[count:], spans.ends[count:])

    def read(self, begin: int, chunk_rows: int) -> Iterator[RecordText]:
        """Yield the records from number `begin`, `chunk_rows` at a time, or fewer if they are very long.

        Dropped records are not numbered. At the current end of a followed file, yields empty RecordTexts.
        Raises SourceError if the file ends before `begin`, or after the valid records of a corrupt file.
        """
        pending = _PendingRecords(self._file.partition, begin)
        ordinal = self._seek_to_bookmark(begin)
        broken: BrokenStreamError | None = None
        first = [self._first] if self._first is not None else []

        try:
            for spans in chain(first, self._cuts):
                if spans.is_quiet:
                    if pending.count:
                        yield pending.take()
                    # Bookmark the next record. Nothing is pending now, so take() returns an idle marker.
                    if spans.ends_at is not None and self._file.bookmarks is not None:
                        self._file.bookmarks.add(ordinal, spans.ends_at)
                    yield pending.take()
                    continue

                # `ordinal` is the number of the first record in `spans`, and `index` skips those before `begin`.
                count = len(spans.starts)
                index = max(begin - ordinal, 0)
                # An unterminated record gets a chunk of its own, so flush both before and after it.
                if index < count and not spans.ended and pending.count:
                    yield pending.take()
                while index < count:
                    until = min(index + chunk_rows - pending.count, count)
                    pending.add(spans, index, until)
                    index = until
                    if pending.count == chunk_rows or pending.n_bytes >= _MAX_CHUNK_BYTES:
                        yield pending.take(ended=spans.ended)
                ordinal += count
                if pending.count and not spans.ended:
                    yield pending.take(ended=False)
        except BrokenStreamError as error:
            broken = error

        if pending.count:
            yield pending.take()
        if broken is not None:
            raise read_error(self._file, ordinal, broken) from broken
        if begin > ordinal and not self._unfinished:
            raise CutShortError(self._file.partition, begin, str(self._file), ordinal)

    def _seek_to_bookmark(self, begin: int) -> int:
        """Seek to the bookmark before record `begin` of a followed file, and return its record number."""
        if self._file.bookmarks is None or self._file.codec is not None:
            return 0
        ordinal, byte = self._file.bookmarks.last_at_or_before(begin)
        if ordinal:
            self._cuts.close()
            self._first = None
            self._content.seek(byte)
            self._lines = None  # a bookmark exists only if each object has its own line
            self._cuts = self._split_into_records(self._framing)
        return ordinal

    def _byte_position(self) -> int | None:
        """Return how far the file has been read, or None if that is unknown, as it is for rewritten JSON."""
        has_places = self._lines is None or self._lines.are_own
        return self._content.byte_position() if has_places else None

    def _split_into_records(self, framing: Framing) -> Generator[_RecordSpans]:
        """Yield the file's complete records in order, in pieces that always end with a newline."""
        rest = b""
        head: bytes | None = None  # the start of an overlong line, kept until its end is found
        blocks = self._content.blocks()
        if self._lines is not None:
            blocks = self._lines.to_json_lines(blocks)

        for block in blocks:
            if not block:
                place = None if head is not None else self._byte_position()
                ends_at = None if place is None else place - len(rest)
                yield _RecordSpans(b"", _NONE, _NONE, is_quiet=True, ends_at=ends_at)
                continue

            if head is not None:
                end = block.find(b"\n")
                if end < 0:
                    continue
                yield _rejected_span(head, framing.too_long_reason)
                head = None
                block = block[end + 1 :]

            rest = yield from _split_block(rest + block, framing, framing.max_record_bytes)
            if len(rest) > framing.max_record_bytes:
                head = rest
                rest = b""

        # The file has ended, possibly within a record.
        if head is None and not rest:
            return
        self._unfinished = self._content.is_being_written()
        if self._unfinished:
            return
        if head is not None:
            yield _rejected_span(head, framing.too_long_reason)
        elif rest.endswith(b"\n"):
            yield from _split_block(rest, framing, limit=0)
        else:
            # Supply the missing newline, and yield the last record alone, marked as unterminated.
            cuts = list(_split_block(rest + b"\n", framing, limit=0))
            if not cuts:
                return
            *earlier, last = cuts
            yield from earlier
            if len(last.starts) > 1:
                yield _RecordSpans(last.data, last.starts[:-1], last.ends[:-1])
            yield replace(last, starts=last.starts[-1:], ends=last.ends[-1:], ended=False)


class _PendingRecords:
    """The records that have been collected for the next RecordText. `count` includes rejected ones."""

    def __init__(self, partition: str, begin: int) -> None:
        self._partition = partition
        self._begin = begin
        self._reset()

    def _reset(self) -> None:
        self.count = 0
        self.n_bytes = 0
        self._pieces: list[bytes | memoryview] = []
        self._offsets: list[I64] = []
        self._rejected: list[RejectedRecord] = []

    def add(self, spans: _RecordSpans, first: int, until: int) -> None:
        """Append the records [first, until) of `spans`."""
        offset = self._begin + self.count
        self.count += until - first
        if spans.rejected is not None:
            text = printable_text(spans.data)
            self._rejected.append(RejectedRecord(self._partition, offset, spans.rejected, text))
            return

        starts = spans.starts[first:until]
        ends = spans.ends[first:until]
        if np.array_equal(starts[1:], ends[:-1] + 1):
            piece: bytes | memoryview = memoryview(spans.data)[starts[0] : ends[-1] + 1]
        else:  # blank lines in between
            piece = b"".join(
                spans.data[start : end + 1] for start, end in zip(starts, ends, strict=True)
            )
        self._pieces.append(piece)
        self._offsets.append(np.arange(offset, offset + until - first))
        self.n_bytes += len(piece)

    def take(self, *, ended: bool = True) -> RecordText:
        """Return the collected records, and start the next chunk after them."""
        end = self._begin + self.count
        offsets = np.concatenate(self._offsets) if self._offsets else np.empty(0, np.int64)
        chunk = RecordText(self._begin, end, b"".join(self._pieces), offsets, self._rejected, ended)
        self._begin = end
        self._reset()
        return chunk


def _split_block(data: bytes, framing: Framing, limit: int) -> Generator[_RecordSpans, None, bytes]:
    """Yield the complete records in `data`, and return the incomplete text that remains.

    limit: How many bytes may wait for a closing quote. It is 0 at the end of the file, where none can follow.
    """
    while True:
        starts, ends, rest_at = _record_boundaries(data, framing)
        yield from _separate_oversized(data, starts, ends, framing)
        data = data[rest_at:]
        line_end = data.find(b"\n")
        if len(data) <= limit or line_end < 0:
            return data
        # An unclosed quote has swallowed whole lines: reject its line, keep the others.
        yield _rejected_span(
            data[:line_end], Reason("quote that is never closed", ReasonCode.QUOTING)
        )
        data = data[line_end + 1 :]


def _find_newlines(text: U8) -> I64:
    # Previews and small files have no full block, so they never wait for the kernel to compile.
    if BLOCK_BYTES <= len(text) <= _MAX_CHUNK_BYTES:
        from trilith.ingest.kernels.fields import LANES, find_field_ends

        # The buffer has room for one line per 16 bytes. If it is too small, the count is negative and NumPy takes over.
        ends = np.empty(len(text) // 16 + LANES, np.int32)
        count = find_field_ends(text, _NEWLINE, 0, ends)
        if count >= 0:
            return ends[:count].astype(np.int64)
    return np.flatnonzero(text == _NEWLINE)


def _record_boundaries(
    data: bytes, framing: Framing, *, is_whole: bool = False
) -> tuple[I64, I64, int]:
    """Return the start and end offsets of the complete non-blank records, and where leftover bytes begin."""
    raw = np.frombuffer(data, np.uint8)
    ends = _find_newlines(raw)
    if framing.quote is not None and framing.quote.encode() in data:
        ends = find_record_ends(data, ends, framing.quote, framing.delimiter, is_whole=is_whole)
    if not len(ends):
        return ends, ends, 0

    rest_at = int(ends[-1]) + 1
    starts = np.concatenate([np.zeros(1, np.int64), ends[:-1] + 1])
    lengths = ends - starts
    if lengths.min() > 1:
        return starts, ends, rest_at
    blank = (lengths == 0) | ((lengths == 1) & (raw[starts] == _RETURN))
    return starts[~blank], ends[~blank], rest_at


def _separate_oversized(
    data: bytes, starts: I64, ends: I64, framing: Framing
) -> Iterator[_RecordSpans]:
    """Yield the records in order, with each one above the size limit as a rejected span of its own."""
    done = 0
    for i in (ends - starts > framing.max_record_bytes).nonzero()[0]:
        if i > done:
            yield _RecordSpans(data, starts[done:i], ends[done:i])
        yield _rejected_span(data[starts[i] : ends[i]], framing.too_long_reason)
        done = int(i) + 1
    if done < len(starts):
        yield _RecordSpans(data, starts[done:], ends[done:])


def _rejected_span(record: bytes, why: str) -> _RecordSpans:
    """Return one rejected record. Its start and end are placeholders, which make it count as one record."""
    return _RecordSpans(
        record[:REJECTED_TEXT_BYTES], np.zeros(1, np.int64), np.ones(1, np.int64), why
    )
