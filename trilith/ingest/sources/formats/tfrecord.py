"""A reader for TFRecord files, in which each tf.train.Example has a length and two checksums."""

from collections.abc import Iterator, Sequence

import numpy as np

from trilith.base.arrays import I64, U8
from trilith.ingest.errors import CutShortError, SourceError
from trilith.ingest.kernels.tf_example import find_records
from trilith.ingest.sources.file_access.content import BrokenStreamError, TextContent, read_error
from trilith.ingest.sources.file_access.files import DataFile, is_tfrecord
from trilith.ingest.sources.file_source import natural_key
from trilith.ingest.sources.formats.tf_example import REASONS, ExampleParser, feature_names
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, EventChunk, idle_marker_chunk
from trilith.ingest.stream.source import PREVIEWED_RECORDS
from trilith.ps.stream import Span

# A chunk of long records ends early, so that memory is bounded in bytes as well.
_CHUNK_BYTES = 8 << 20
_OTHER_FORMAT = "is not a TFRecord file; change source.format, or convert it to tf.train.Example"


class TfRecordReader(ExampleParser):
    """A Reader for plain or compressed TFRecord files."""

    def columns(self, file: DataFile) -> Sequence[str]:
        first = next(_split_records(file, 0, DEFAULT_CHUNK_ROWS), None)
        names = () if first is None else sorted(feature_names(*first[1:]), key=natural_key)
        if first and not names and (fault := first[3].max(initial=0)):
            raise SourceError(file.partition, 0, f"{file} has no valid record: {REASONS[fault]}")
        return names

    def head(self, file: DataFile) -> EventChunk | None:
        chunk = next(self.read(file, 0, PREVIEWED_RECORDS), None)
        return None if chunk is None or chunk.is_idle_marker else chunk

    def read(
        self, file: DataFile, begin: int, rows: int = DEFAULT_CHUNK_ROWS
    ) -> Iterator[EventChunk]:
        for at, data, spans, faults in _split_records(file, begin, rows):
            span = Span(file.partition, at, at + len(spans))
            if len(spans):
                yield self.parse_spans(span, np.arange(at, span.end), data, spans, faults)
            else:
                yield idle_marker_chunk(file.partition, at)


def _split_records(file: DataFile, begin: int, rows: int) -> Iterator[tuple[int, U8, I64, U8]]:
    """Yield each chunk's first offset, bytes, message ranges and faults. An idle file gives empty chunks."""
    # `data` starts at record number `at`, and bounds[: count + 1] delimits its complete records.
    data = bytearray()
    bounds = np.zeros(rows + 1, np.int64)
    faults = np.empty(rows, np.uint8)
    at = 0
    count = 0
    failure = None
    with TextContent(file) as content:
        if file.bookmarks is not None and content.byte_position() is not None:
            at, byte = file.bookmarks.last_at_or_before(begin)
            content.seek(byte)
        blocks = content.read_bytes()
        while True:
            count = int(find_records(np.frombuffer(data, np.uint8), bounds, faults, count))
            end = int(bounds[count])
            if not (is_full := count == rows or end >= _CHUNK_BYTES):
                try:
                    if len(data) >= end + 12 and not is_tfrecord(bytes(data[end : end + 12])):
                        if not at + count:
                            raise SourceError(file.partition, 0, f"{file} {_OTHER_FORMAT}")
                        block, failure = None, BrokenStreamError("a record has an invalid length")
                    elif block := next(blocks, None):
                        data += block
                        continue
                except BrokenStreamError as error:
                    block = None
                    failure = error
            if (skip := max(begin - at, 0)) < count:
                spans = np.column_stack([bounds[skip:count] + 12, bounds[skip + 1 : count + 1] - 4])
                yield at + skip, np.frombuffer(data, np.uint8), spans, faults[skip:count]
            at = at + count
            count = 0
            data = data[end:]
            if not is_full:
                if block is None or file.bookmarks is None:
                    break
                file.bookmarks.add(at, (content.byte_position() or 0) - len(data))
                yield max(at, begin), faults[:0], np.empty((0, 2), np.int64), faults[:0]
        if failure or (data and not content.is_being_written()):
            raise read_error(file, at, failure or EOFError("the last record is incomplete"))
    if begin > at:
        raise CutShortError(file.partition, begin, str(file), at)
