"""Writers and sinks for the event streams in a folder. Each stream is stored as an append-only log."""

from __future__ import annotations

import logging
import re
import threading
from typing import TYPE_CHECKING

from trilith.base.contexts import CloseOnExit
from trilith.ingest.arrow import split_batch
from trilith.ingest.errors import CorruptSegmentError, SinkError, StreamNameError
from trilith.ingest.log.reader import LogReader
from trilith.ingest.log.segment import list_segments
from trilith.ingest.log.writer import MOST_APPEND_BYTES, LogWriter

if TYPE_CHECKING:
    from pathlib import Path

    import pyarrow as pa

    from trilith.base.clock import Clock
    from trilith.ingest.log.writer import LogSettings

logger = logging.getLogger(__name__)

# Excludes path traversal, hidden files, and characters that are special to shells or file systems.
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")
# Each open stream holds four file descriptors.
_MOST_OPEN = 200


def is_stream_name(name: str) -> bool:
    """Return whether a name is a valid stream name, which cannot escape the streams folder."""
    return _NAME.fullmatch(name) is not None


class LogSink:
    """An EventSink that appends to an embedded log as one producer."""

    def __init__(self, log: LogWriter, producer: str) -> None:
        """`producer` must be unique and stable across restarts. The sink does not close `log`."""
        self._log = log
        self._producer = producer

    @property
    def last_sequence(self) -> int:
        return self._log.last_sequence(self._producer)

    def append(self, records: pa.RecordBatch, sequence: int) -> int:
        """Append records exactly once. If they exceed the log's size limit, readers see them in several parts.

        Return the number of records that were skipped, because each of them alone exceeds that limit.
        """
        # All parts but the last have their own producer, whose sequence number counts the records handled so far.
        # A retry after a crash thus skips the parts that are already in the log.
        parts_producer = f"{self._producer}/{sequence}"
        handled = self._log.last_sequence(parts_producer)
        skipped = 0
        rest = records.slice(handled)
        while rest.nbytes > MOST_APPEND_BYTES and sequence > self.last_sequence:
            # A part can have twice the requested size, so request well under half of the limit.
            part = next(split_batch(rest, MOST_APPEND_BYTES // 8))
            handled += len(part)
            if part.nbytes > MOST_APPEND_BYTES:
                logger.error("%s: skipping a record of %d bytes", self._log.folder, part.nbytes)
                skipped += len(part)
            else:
                self._log.append(part, parts_producer, handled)
            rest = records.slice(handled)
        self._log.append(rest, self._producer, sequence)
        return skipped


class LogStreams(CloseOnExit):
    """The writers of a folder's streams, opened on demand and kept open. Thread-safe."""

    def __init__(self, folder: Path, clock: Clock, settings: LogSettings | None = None) -> None:
        """`settings` apply to every stream. The folder is created with the first stream."""
        self.folder = folder
        self._clock = clock
        self._settings = settings
        self._open_lock = threading.Lock()
        self._writers: dict[str, LogWriter] = {}
        self._is_closed = False

    def names(self) -> list[str]:
        """Return the names of all existing streams, open or not. Raises OSError."""
        if not self.folder.is_dir():
            return []
        folders = sorted(self.folder.iterdir())
        return [
            folder.name
            for folder in folders
            if is_stream_name(folder.name) and list_segments(folder)
        ]

    def stream(self, name: str) -> LogWriter:
        """Return a stream's writer, creating the stream if it is new.

        Raises StreamNameError, SinkError if too many are open or after close(), and LogWriter's errors.
        """
        writer = self._writers.get(name)
        if writer is not None:
            return writer
        if not is_stream_name(name):
            raise StreamNameError(name)
        with self._open_lock:
            if self._is_closed:
                raise SinkError(
                    f"cannot append to the streams in {self.folder}, because their writer has been closed"
                )
            if name not in self._writers:
                if len(self._writers) >= _MOST_OPEN:
                    raise SinkError(
                        f"cannot open another stream: {_MOST_OPEN} streams are already open. Use fewer "
                        "streams, and put the event type in a column"
                    )
                self._writers[name] = LogWriter(self.folder / name, self._clock, self._settings)
            return self._writers[name]

    def sink(self, name: str, producer: str) -> LogSink:
        """Return a LogSink for a stream. Raises as stream() does."""
        return LogSink(self.stream(name), producer)

    def reopen_streams(self) -> None:
        """Reopen the streams whose previous writer sent heartbeats, so that the heartbeats resume."""
        for name in self.names():
            try:
                _, heartbeat_count = LogReader(self.folder / name).writer_heartbeat()
                if heartbeat_count:
                    self.stream(name)
            except (SinkError, CorruptSegmentError, OSError) as error:
                logger.warning("cannot open stream %s yet: %s", name, error)

    def write_heartbeats(self) -> None:
        """Write a heartbeat to every open stream. Raises LogWriteError."""
        for log in list(self._writers.values()):
            log.write_heartbeat()

    def apply_retention(self) -> None:
        """Apply retention to every open stream. Raises LogWriteError."""
        for log in list(self._writers.values()):
            log.apply_retention()

    def close(self) -> None:
        """Close all streams permanently. Idempotent. See LogWriter.close()."""
        with self._open_lock:
            self._is_closed = True
            while self._writers:
                self._writers.popitem()[1].close()
