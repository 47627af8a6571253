"""The active segment of a log, which is the only segment that is written to."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Self

from trilith.base.crash_points import crash_point
from trilith.base.private_files import PRIVATE_FILE
from trilith.base.system import sync_file, sync_folder
from trilith.ingest.log.frame import FrameKind, encode_frame
from trilith.ingest.log.producers import encode_appends
from trilith.ingest.log.records import encode_records, encode_schema
from trilith.ingest.log.segment import (
    INDEXED_BYTES,
    NEW_SUFFIX,
    encode_index_entry,
    encode_segment_header,
    segment_at,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    import pyarrow as pa

    from trilith.ingest.log.producers import AppendId, Producer
    from trilith.ingest.log.segment import Segment

    # The records of one frame, with the identities of their appends.
    Merged = tuple[pa.RecordBatch, Sequence[AppendId]]


class ActiveSegment:
    """A writer that appends frames to a segment. Not thread-safe.

    `position` is the end of the last complete frame, and `durable` the end of the synced frames. After an
    error, any bytes beyond `position` are truncated before the next write.
    """

    def __init__(self, segment: Segment, fd: int, position: int, indexed_at: int) -> None:
        """Take ownership of `fd` and resume at `position`, before which all data must be durable.

        indexed_at: The position of the last frame that has an index entry.
        """
        self.segment = segment
        self.position = self.durable = position
        self._fd = fd
        self._index_fd = os.open(segment.index, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE)
        self._indexed_at = indexed_at
        # The position of each schema. Comparing with the latest schema is faster than a lookup.
        self._schemas: dict[pa.Schema, int] = {}
        self._latest_schema: tuple[pa.Schema, int] | None = None
        # Whether the file may have bytes beyond `position`, because truncating them failed.
        self._has_torn_tail = False

    @classmethod
    def create(
        cls,
        folder: Path,
        identity: str,
        producers: Mapping[str, Producer],
        offset: int,
        now_us: int,
    ) -> Self:
        """Create a log's next segment, starting at `offset`. Raises OSError.

        1. Write its first frame to a temporary file.
        2. Sync the file.
        3. Rename the file, which makes it the newest segment.
        4. Sync the folder, before any record becomes durable.

        A crash before step 3 leaves a file that the next writer deletes.
        """
        segment = segment_at(folder, offset)
        draft = segment.path.with_suffix(NEW_SUFFIX)
        header = encode_segment_header(identity, producers, offset, now_us)
        fd = os.open(draft, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, PRIVATE_FILE)

        try:
            crash_point("segment.write")
            _pwrite_all(fd, header, 0)
            crash_point("segment.sync")
            sync_file(fd)
            segment.index.unlink(missing_ok=True)
            crash_point("segment.rename")
            draft.rename(segment.path)
            crash_point("segment.sync_folder")
            sync_folder(folder)
            return cls(segment, fd, position=len(header), indexed_at=0)
        except BaseException:
            os.close(fd)
            raise

    def write(self, parts: Sequence[Merged], offset: int, now_us: int) -> int:
        """Append one frame per part, starting at `offset`, and return the next offset.

        The frames are not durable until sync(). Raises OSError or RecordsError.
        """
        if self._has_torn_tail:
            os.ftruncate(self._fd, self.position)
            self._has_torn_tail = False
        try:
            return self._append_frames(parts, offset, now_us)
        except BaseException:
            self.truncate(self.position)
            raise

    def _append_frames(self, parts: Sequence[Merged], offset: int, now_us: int) -> int:
        frames: list[bytes] = []
        position = self.position
        index_entry = b""
        for records, appends in parts:
            schema_at = self._schema_position(records.schema)
            if schema_at is None:
                schema_at = position
                self._schemas[records.schema] = position
                body = encode_schema(records.schema)
                frames.append(self._make_frame(FrameKind.SCHEMA, offset, now_us, body=body))
                position += len(frames[-1])
            self._latest_schema = (records.schema, schema_at)

            # One write adds at most one index entry.
            if not index_entry and position - self._indexed_at >= INDEXED_BYTES:
                index_entry = encode_index_entry(offset, position)
                self._indexed_at = position
            frame = self._make_frame(
                FrameKind.RECORDS,
                offset,
                now_us,
                note=encode_appends(appends),
                records=records.num_rows,
                schema_at=schema_at,
                body=encode_records(records),
            )
            frames.append(frame)
            position += len(frame)
            offset += records.num_rows

        _pwrite_all(self._fd, b"".join(frames), self.position)
        self.position = position
        if index_entry:
            # The index is only a hint. Readers cope if it is missing or wrong.
            with suppress(OSError):
                _pwrite_all(self._index_fd, index_entry, os.fstat(self._index_fd).st_size)
        return offset

    def _schema_position(self, schema: pa.Schema) -> int | None:
        if self._latest_schema is not None and self._latest_schema[0].equals(schema):
            return self._latest_schema[1]
        return self._schemas.get(schema)

    def truncate(self, position: int) -> None:
        """Discard the frames from `position` on. They are not durable, so no reader has seen them."""
        self.position = position
        self._has_torn_tail = True
        self._schemas = {schema: at for schema, at in self._schemas.items() if at < position}
        self._latest_schema = None
        with suppress(OSError):  # on failure, the next write truncates first
            os.ftruncate(self._fd, position)
            self._has_torn_tail = False

    def sync(self) -> None:
        """Make all frames durable. Raises OSError."""
        if self.durable < self.position:
            sync_file(self._fd, data_only=True)
            self.durable = self.position

    def close(self) -> None:
        os.close(self._fd)
        os.close(self._index_fd)

    def _make_frame(
        self,
        kind: FrameKind,
        offset: int,
        now_us: int,
        *,
        body: memoryview,
        note: bytes = b"",
        records: int = 0,
        schema_at: int = 0,
    ) -> bytes:
        return encode_frame(
            kind,
            offset=offset,
            durable=self.durable,
            written_us=now_us,
            note=note,
            records=records,
            schema_at=schema_at,
            body=body,
        )


def _pwrite_all(fd: int, data: bytes, position: int) -> None:
    view = memoryview(data)
    while view:
        count = os.pwrite(fd, view, position)
        view = view[count:]
        position = position + count
