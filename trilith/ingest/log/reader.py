"""Reading a log from any process, with or without an active writer. Only durable records are visible.

An offset counts records in the log, and a position counts bytes in a segment file. A segment is identified by its
first offset. A Watermark holds the newest `segment`, the `position` up to which that file is durable, and the
offset `end` after the last durable record.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import pyarrow as pa

from trilith.base.contexts import CloseOnExit
from trilith.base.system import sync_file
from trilith.ingest.arrow import table_to_batch
from trilith.ingest.errors import CorruptSegmentError, NewerSegmentError, RecordsGoneError
from trilith.ingest.log.frame import FrameKind, next_valid_frame, read_frames
from trilith.ingest.log.lease import WriterExclusionLock
from trilith.ingest.log.records import decode_records, decode_schema
from trilith.ingest.log.recovery import find_valid_tail
from trilith.ingest.log.segment import find_indexed_position, list_segments, read_header
from trilith.ingest.log.watermark import Watermark, WatermarkFile

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.ingest.log.frame import Frame
    from trilith.ingest.log.segment import Segment

# Appends are merged until they reach this size, which bounds the memory for a backlog of wide records.
MOST_MERGED_BYTES = 16 << 20


def is_log_folder(folder: Path) -> bool:
    return bool(list_segments(folder))


class LogReader:
    """A thread-safe, read-only view of an on-disk event log."""

    def __init__(self, folder: Path) -> None:
        """Open a log. Raises FileNotFoundError if there is none, CorruptSegmentError or OSError."""
        self.folder = folder
        self.identity = read_header(self._require_segments()[-1]).identity
        self._watermark_file: WatermarkFile | None = None
        # A writer that opens a log for the first time sets the watermark last.
        self._last_watermark = Watermark(0, 0, 0)

    @property
    def first_offset(self) -> int:
        """The offset of the oldest remaining record. Raises OSError."""
        return self._require_segments()[0].first

    def watermark(self) -> Watermark:
        """Return the log's high watermark, up to which records are durable and may be read. Raises OSError."""
        if self._watermark_file is None:
            try:
                self._watermark_file = WatermarkFile(self.folder)
            except FileNotFoundError:  # only the segments were copied
                return self._last_watermark
        latest = self._watermark_file.read()
        if latest is not None and latest.end >= self._last_watermark.end:
            self._last_watermark = latest
        return self._last_watermark

    def writer_heartbeat(self) -> tuple[int, int]:
        """Return the process ID and heartbeat count of the log's writer. Raises OSError."""
        self.watermark()
        return (0, 0) if self._watermark_file is None else self._watermark_file.writer_heartbeat()

    def durable_end(self) -> Watermark:
        """Return the end of the event log's durable records, even if the writer has crashed.

        A killed writer may leave complete appends that it never made visible. This method syncs and includes
        them, and the next writer keeps them too. Raises CorruptSegmentError or OSError.
        """
        mark = self.watermark()
        newest = self._require_segments()[-1]
        if mark.segment == newest.first and mark.position == newest.path.stat().st_size:
            return mark

        with WriterExclusionLock(self.folder) as lock:
            if not lock.is_held:  # a writer is running, and keeps the watermark current
                return self.watermark()
            newest = self._require_segments()[-1]
            fd = os.open(newest.path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                tail = find_valid_tail(fd, newest, os.fstat(fd).st_size, self.watermark())
                sync_file(fd)
            finally:
                os.close(fd)
            self._last_watermark = Watermark(newest.first, tail.position, tail.end)
        return self._last_watermark

    def _require_segments(self) -> list[Segment]:
        segments = list_segments(self.folder)
        if not segments:
            raise FileNotFoundError(f"{self.folder} holds no log")
        return segments

    def schemas(self) -> list[pa.Schema]:
        """Return the schemas of the newest non-empty segment. Raises CorruptSegmentError or OSError.

        Corrupt frames are passed over. A cursor that reaches one reports it.
        """
        end = self.durable_end()
        for segment in reversed(self._require_segments()):
            if segment.first > end.segment:
                continue
            with _open_segment(segment) as file:
                # Beyond the end, the writer may be in the middle of a frame.
                limit = end.position if segment.first == end.segment else file.size()
                schemas = [
                    decode_schema(frame.body)
                    for frame in file.valid_frames(limit)
                    if frame.kind == FrameKind.SCHEMA
                ]
            if schemas:
                return schemas
        return []


class LogCursor:
    """A cursor that reads a growing log from an offset. Not thread-safe.

    `offset` is the next record's offset. If `is_timed`, the cursor adds each append's end offset and write
    time to `written`, which the caller clears. Otherwise `written` is None.
    """

    def __init__(self, log: LogReader, offset: int, *, is_timed: bool = False) -> None:
        self.offset = offset
        self.written: list[tuple[int, int]] | None = [] if is_timed else None
        self._log = log
        # The open segment, and the position of the next frame to read in it.
        self._file: _SegmentFile | None = None
        self._position = 0

    def batches(self, end: Watermark, most_rows: int = 0) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Yield the record batches up to `end`, each with the offset of its first record.

        Consecutive appends with the same schema are merged, up to `most_rows` rows. After yielding all
        readable records, raises RecordsGoneError for deleted ones, CorruptSegmentError or OSError.
        """
        while self.offset < end.end:
            file = self._file or self._seek()
            is_newest = file.segment.first == end.segment
            yield from self._read_from_segment(
                file, end.position if is_newest else file.size(), max(1, most_rows)
            )

            # The segment ended before `end`, so the next segment must start at exactly this offset.
            if self.offset < end.end:
                first = self._log.first_offset
                if first > self.offset:
                    raise RecordsGoneError(str(self._log.folder), self.offset, first)
                if is_newest or self._next_segment(file.segment) != self.offset:
                    raise CorruptSegmentError(
                        str(file.segment.path),
                        self._position,
                        f"record {self.offset} is missing from the event log",
                    )
                self.close()

    def _read_from_segment(
        self, file: _SegmentFile, limit: int, most_rows: int
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Yield merged batches up to byte `limit`. An error is raised only after the records before it."""
        # `held` has the unyielded records from offset `begin` to `self.offset`. Their schema is at `schema_at`.
        held: list[pa.RecordBatch] = []
        begin = self.offset
        schema_at = 0
        failure = None
        held_bytes = 0

        try:
            for frame in file.frames(self._position, limit):
                if frame.kind == FrameKind.RECORDS and frame.end_offset > self.offset:
                    has_other_schema = frame.schema_at != schema_at
                    is_full = (
                        frame.end_offset - begin > most_rows or held_bytes >= MOST_MERGED_BYTES
                    )
                    if held and (has_other_schema or is_full):
                        yield begin, _combine_batches(held)
                        held = []
                        held_bytes = 0
                        begin = self.offset

                    schema_at = frame.schema_at
                    held.append(self._next_records(file, frame))
                    held_bytes += held[-1].get_total_buffer_size()
                    if self.written is not None:
                        self.written.append((frame.end_offset, frame.written_us))
                self._position = frame.position + frame.size
                self.offset = max(self.offset, frame.end_offset)
        except (CorruptSegmentError, OSError) as error:
            failure = error

        if held:
            yield begin, _combine_batches(held)
        if failure is not None:
            raise failure

    def _next_records(self, file: _SegmentFile, frame: Frame) -> pa.RecordBatch:
        """Return a frame's records from the cursor's offset on."""
        skipped = self.offset - frame.offset
        if skipped < 0:
            raise CorruptSegmentError(
                str(file.segment.path),
                frame.position,
                f"{-skipped} records before this point are missing from the event log",
            )
        records = file.decode_records(frame)
        return records.slice(skipped) if skipped else records

    def skip_lost(self) -> int | None:
        """Skip to the next readable record after an error in batches(), or to the end of the log.

        Return the number of lost records, which is 0 if the damage holds none, or None if nothing can be skipped.
        """
        before = self.offset
        first = self._log.first_offset
        # Read the end before the search, so that records which are appended meanwhile do not count as lost.
        log_end = self._log.watermark().end
        if self.offset < first:
            # Retention has deleted the records.
            self.offset = first
        elif self._file is not None:
            # The segment is corrupt. Find its next frame with readable records, or else move to the next segment.
            file = self._file
            frame = next_valid_frame(file.fd, str(file.segment.path), self._position, file.size())
            while frame is not None and (
                frame.kind != FrameKind.RECORDS or not file.can_read(frame)
            ):
                # The search starts after the given byte, so pass this frame's last byte.
                last = frame.position + frame.size - 1
                frame = next_valid_frame(file.fd, str(file.segment.path), last, file.size())

            if frame is not None:
                self._position = frame.position
                self.offset = max(frame.offset, self.offset)
                return self.offset - before
            resumed = self._next_segment(file.segment)
            self.offset = max(self.offset, log_end if resumed is None else resumed)
        self.close()
        return self.offset - before or None

    def close(self) -> None:
        """Close the current segment. batches() reopens it."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _seek(self) -> _SegmentFile:
        """Open the segment that holds the cursor's offset, at the nearest earlier frame that the index knows."""
        segments = list_segments(self._log.folder)
        not_later = [segment for segment in segments if segment.first <= self.offset]
        if not not_later:
            first = segments[0].first if segments else self.offset
            raise RecordsGoneError(str(self._log.folder), self.offset, first)

        file = self._file = _open_segment(not_later[-1])
        offset, self._position = find_indexed_position(not_later[-1], self.offset)
        if self._position and not file.has_record_at(offset, self._position):
            self._position = 0
        return file

    def _next_segment(self, segment: Segment) -> int | None:
        """Return the first offset of the segment after this one, or None if there is none."""
        later = [
            other.first for other in list_segments(self._log.folder) if other.first > segment.first
        ]
        return min(later, default=None)


class _SegmentFile(CloseOnExit):
    def __init__(self, segment: Segment, fd: int) -> None:
        self.segment = segment
        self.fd = fd
        self._schemas: dict[int, pa.Schema] = {}

    def close(self) -> None:
        os.close(self.fd)

    def size(self) -> int:
        return os.fstat(self.fd).st_size

    def frames(self, position: int, limit: int) -> Iterator[Frame]:
        return read_frames(self.fd, str(self.segment.path), position, limit)

    def valid_frames(self, limit: int) -> Iterator[Frame]:
        """Yield the frames before byte `limit`, without the corrupt ones."""
        position = 0
        while position < limit:
            try:
                yield from self.frames(position, limit)
                position = limit
            except NewerSegmentError:
                raise
            except CorruptSegmentError as error:
                following = next_valid_frame(self.fd, str(self.segment.path), error.position, limit)
                position = limit if following is None else following.position

    def has_record_at(self, offset: int, position: int) -> bool:
        """Verify an index entry: check that the data at byte `position` starts with record `offset`."""
        try:
            frame = next(self.frames(position, self.size()), None)
        except CorruptSegmentError:
            return False
        return frame is not None and frame.offset == offset

    def decode_records(self, frame: Frame) -> pa.RecordBatch:
        schema = self._schemas.get(frame.schema_at)
        if schema is None:
            schema_frame = next(self.frames(frame.schema_at, frame.position), None)
            if schema_frame is None or schema_frame.kind != FrameKind.SCHEMA:
                raise CorruptSegmentError(
                    str(self.segment.path),
                    frame.schema_at,
                    "the Arrow schema that later records refer to is missing",
                )
            schema = self._schemas[frame.schema_at] = decode_schema(schema_frame.body)
        return decode_records(frame.body, schema)

    def can_read(self, frame: Frame) -> bool:
        try:
            self.decode_records(frame)
        except CorruptSegmentError:
            return False
        return True


def _open_segment(segment: Segment) -> _SegmentFile:
    return _SegmentFile(segment, os.open(segment.path, os.O_RDONLY | os.O_CLOEXEC))


def _combine_batches(held: list[pa.RecordBatch]) -> pa.RecordBatch:
    return held[0] if len(held) == 1 else table_to_batch(pa.Table.from_batches(held))
