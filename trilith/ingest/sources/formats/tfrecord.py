"""A reader for TFRecord files, in which each tf.train.Example has a length and two checksums."""

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.reasons import Reason, ReasonCode, reason_code
from trilith.ingest.errors import CutShortError, SourceError
from trilith.ingest.kernels.tf_example import find_records
from trilith.ingest.record_sizes import MAX_RECORD_BYTES
from trilith.ingest.sources.file_access.content import BrokenStreamError, TextContent, read_error
from trilith.ingest.sources.file_access.files import DataFile, is_tfrecord
from trilith.ingest.sources.file_source import natural_key
from trilith.ingest.sources.formats.tf_example import (
    REASONS,
    TOO_LONG,
    ExampleParser,
    feature_names,
)
from trilith.ingest.stream.events import (
    DEFAULT_CHUNK_ROWS,
    EventChunk,
    RejectedRecord,
    idle_marker_chunk,
)
from trilith.ingest.stream.source import PREVIEWED_RECORDS
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.base.arrays import I64, U8

# A chunk of long records ends early, so that memory is bounded in bytes as well.
_CHUNK_BYTES = 8 << 20
_OTHER_FORMAT = "is not a TFRecord file; change source.format, or convert it to tf.train.Example"
# A record is its 8-byte length and that length's checksum, then the message, then the message's checksum.
_HEADER_BYTES = 12
_FOOTER_BYTES = 4


class _Messages(NamedTuple):
    """The unparsed messages of one chunk, whose first record has the offset `begin`.

    spans: int64[n, 2], the range of each message in `data`.
    faults: For each message, 0 or an index into REASONS.
    """

    begin: int
    data: U8
    spans: I64
    faults: U8


class TfRecordReader(ExampleParser):
    """A Reader for plain or compressed TFRecord files. Longer records than the limit are rejected, and never held."""

    def __init__(
        self, select: Sequence[str] | None, max_record_bytes: int = MAX_RECORD_BYTES
    ) -> None:
        super().__init__(select)
        self._max_record_bytes = max_record_bytes

    def columns(self, file: DataFile) -> Sequence[str]:
        first = next(_split_records(file, 0, DEFAULT_CHUNK_ROWS, self._max_record_bytes), None)
        if first is None:
            return ()

        names = sorted(feature_names(first.data, first.spans, first.faults), key=natural_key)
        fault = first.faults.max(initial=0)
        if fault and not names:
            raise SourceError(file.partition, 0, f"{file} has no valid record: {REASONS[fault]}")
        return names

    def head(self, file: DataFile) -> EventChunk | None:
        chunk = next(self.read(file, 0, PREVIEWED_RECORDS), None)
        return None if chunk is None or chunk.is_idle_marker else chunk

    def read(
        self, file: DataFile, begin: int, rows: int = DEFAULT_CHUNK_ROWS
    ) -> Iterator[EventChunk]:
        for offset, data, spans, faults in _split_records(
            file, begin, rows, self._max_record_bytes
        ):
            span = Span(file.partition, offset, offset + len(spans))
            if len(spans):
                chunk = self.parse_spans(span, np.arange(offset, span.end), data, spans, faults)
                yield replace(chunk, rejected=[*map(self._state_limit, chunk.rejected)])
            else:
                yield idle_marker_chunk(file.partition, offset)

    def _state_limit(self, record: RejectedRecord) -> RejectedRecord:
        if reason_code(record.reason) is not ReasonCode.TOO_LONG:
            return record
        reason = Reason(f"longer than {self._max_record_bytes} bytes", ReasonCode.TOO_LONG)
        return replace(record, reason=reason)


def _split_records(
    file: DataFile, begin: int, rows: int, max_record_bytes: int
) -> Iterator[_Messages]:
    """Yield a file's messages from record `begin`, in chunks of up to `rows`. An idle file gives empty chunks."""
    # `data` starts at record number `offset`, and bounds[: count + 1] delimits its complete records.
    data = bytearray()
    bounds = np.zeros(rows + 1, np.int64)
    faults = np.empty(rows, np.uint8)
    offset = 0
    count = 0
    failure = None
    # The number of bytes that were dropped from the message of the incomplete record, because it is too long.
    dropped = 0

    with TextContent(file) as content:
        # A followed file can resume at a bookmark, unless it is compressed.
        if file.bookmarks is not None and content.byte_position() is not None:
            offset, byte = file.bookmarks.last_at_or_before(begin)
            content.seek(byte)
        blocks = content.read_bytes()

        while True:
            if not dropped:
                count = int(find_records(np.frombuffer(data, np.uint8), bounds, faults, count))
            end = int(bounds[count])
            is_full = count == rows or end >= _CHUNK_BYTES

            # Drop the message of a long record as it arrives. Its header and footer then form an empty record.
            length = 0 if is_full else _message_length(bytes(data[end : end + _HEADER_BYTES]))
            if length > max_record_bytes:
                start = end + _HEADER_BYTES
                arrived = min(length - dropped, len(data) - start)
                del data[start : start + arrived]
                dropped += arrived
                if dropped == length and len(data) >= start + _FOOTER_BYTES:
                    faults[count] = TOO_LONG
                    count += 1
                    bounds[count] = start + _FOOTER_BYTES
                    dropped = 0
                    continue

            # Unless the chunk is full, read more bytes. The block is then None at the end of the file or after a
            # failure, and empty if a followed file is idle.
            block = None
            if not is_full:
                try:
                    _check_header(file, bytes(data[end : end + _HEADER_BYTES]), offset + count)
                    block = next(blocks, None)
                except BrokenStreamError as error:
                    failure = error  # raised after the records before it
            if block:
                data += block
                continue

            # Yield the complete records, except those before `begin`, and remove them from the buffer.
            skip = max(begin - offset, 0)
            if skip < count:
                starts = bounds[skip:count] + _HEADER_BYTES
                stops = bounds[skip + 1 : count + 1] - _FOOTER_BYTES
                spans = np.column_stack([starts, stops])
                faults[skip:count][stops - starts > max_record_bytes] = TOO_LONG
                yield _Messages(
                    offset + skip, np.frombuffer(data, np.uint8), spans, faults[skip:count]
                )
            offset += count
            count = 0
            data = data[end:]

            if not is_full:
                if block is None or file.bookmarks is None:
                    break
                # The followed file is idle. Bookmark the start of its next record, whose first bytes may be in
                # `data`.
                file.bookmarks.add(offset, (content.byte_position() or 0) - len(data) - dropped)
                empty = np.empty(0, np.uint8)
                yield _Messages(max(offset, begin), empty, np.empty((0, 2), np.int64), empty)

        # Leftover bytes are an incomplete record, which is an error unless a process is still writing the file.
        if failure or (data and not content.is_being_written()):
            raise read_error(file, offset, failure or EOFError("the last record is incomplete"))
    if begin > offset:
        raise CutShortError(file.partition, begin, str(file), offset)


def _message_length(header: bytes) -> int:
    """Return the length that a record's header gives, or 0 if the header is incomplete or invalid."""
    is_valid = len(header) == _HEADER_BYTES and is_tfrecord(header)
    return int.from_bytes(header[:8], "little") if is_valid else 0


def _check_header(file: DataFile, header: bytes, offset: int) -> None:
    """Reject a complete but invalid header: with SourceError for the first record, else BrokenStreamError."""
    if len(header) < _HEADER_BYTES or is_tfrecord(header):
        return
    if offset == 0:
        raise SourceError(file.partition, 0, f"{file} {_OTHER_FORMAT}")
    raise BrokenStreamError("a record has an invalid length")
