"""A source that reads an event log from local files as the log grows."""

from __future__ import annotations

import socket
import threading
import time
from typing import TYPE_CHECKING, Literal

from trilith.base.clock import SystemClock
from trilith.ingest.errors import CorruptSegmentError, LogInUseError, SinkError, SourceError
from trilith.ingest.log import local_writers
from trilith.ingest.log.lease import WriterExclusionLock
from trilith.ingest.log.reader import LogReader, is_log_folder
from trilith.ingest.log.retention import commit_offset
from trilith.ingest.log.watermark import NAME as WATERMARK
from trilith.ingest.log.writer import LogWriter
from trilith.ingest.sources.log_names import EventLogSource, parse_log_partition
from trilith.ingest.sources.log_partition import LogPartition, LogReadSettings
from trilith.ingest.sources.nested.stored_columns import column_names, find_column
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, idle_marker_chunk
from trilith.ps.store.removals.board import LocalLogBoard
from trilith.ps.store.removals.links import LogLink

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
    from pathlib import Path

    from trilith.ingest.stream.events import EventChunk

# Logs that another process writes must be polled. The interval is _POLL_S times the number of logs, so that the total
# cost stays constant, but at most _SLOWEST_POLL_S. After _IDLE_POLLS empty polls, it is always _SLOWEST_POLL_S.
_POLL_S = 0.002
_SLOWEST_POLL_S = 0.02
_IDLE_POLLS = 1_000
# How long clients retry sending their records (ingest.events_service.sender).
_HELD_US = 180_000_000


class WriterStallDetector:
    """A monitor that uses a log writer's heartbeats to detect that the writer has stalled. Not thread-safe.

    A writer that never sends heartbeats is assumed healthy. A writer that exited during monitoring counts as
    stalled for as long as clients retry (_HELD_US), because their records may still arrive.
    """

    def __init__(self, log: LogReader) -> None:
        self._log = log
        self._first_heartbeat = self._last_heartbeat = log.writer_heartbeat()

    def is_stalled(self) -> bool:
        """Return whether the writer has stalled or recently exited. In both cases, more records may still arrive."""
        heartbeat = self._log.writer_heartbeat()
        _process_id, count = heartbeat
        sends_heartbeats = count != 0
        if not sends_heartbeats or heartbeat != self._last_heartbeat:
            self._last_heartbeat = heartbeat
            return False

        # The heartbeat has not changed. A writer that still holds the log has stalled.
        if local_writers.has_local_writer(self._log.identity):
            return True
        with WriterExclusionLock(self._log.folder) as lock:
            if not lock.is_held:
                return True

        # The writer has exited. It ran during monitoring if its heartbeat has changed since the first check.
        # Heartbeats are written to the watermark file, so the file's time shows when the writer was last active.
        last_active_us = (self._log.folder / WATERMARK).stat().st_mtime_ns // 1_000
        return (
            heartbeat != self._first_heartbeat
            and SystemClock().now_us() < last_active_us + _HELD_US
        )


class LogSource(EventLogSource):
    """A source whose partitions are the log in a folder and the logs in its numbered subfolders.

    Thread-safe. See ingest.sources.log_names for the partition names.
    """

    def __init__(
        self,
        path: Path,
        columns: Sequence[str] | None = None,
        *,
        follow: bool = True,
        begin: Literal["beginning", "end"] = "beginning",
        skip_lost: bool = False,
        chunk_rows: int = DEFAULT_CHUNK_ROWS,
        is_timed: bool = False,
        owns_all_streams: bool = False,
        pause: Callable[[float], object] = time.sleep,
    ) -> None:
        """Open the logs. Raises SourceError if there is none or one cannot be opened.

        columns: The columns to read, such as "user.id", or None for all. For further options, see LogReadSettings.
        follow: Wait for new records, and create the log if it does not exist.
        begin: Where to start in a log that has not been read before.
        owns_all_streams: Whether the reading job receives the events of all streams in the parent folder.
        """
        self._path = path
        self._owns_all_streams = owns_all_streams
        self._view = LogReadSettings(
            None if columns is None else tuple(columns), skip_lost, chunk_rows, is_timed
        )
        super().__init__(follow=follow)
        self._begin = begin
        self._pause = pause

        # Both are keyed by log ID. `_read_to` holds (ID of the reading thread, offset at which it waits for records).
        self._logs: dict[str, LogReader] = {}
        self._read_to: dict[str, tuple[int, int]] = {}
        self._discovery_lock = threading.Lock()
        self._empty_polls = 0

        self._discover_logs()
        if not self._logs and follow:
            self._create_empty_log()
            self._discover_logs()
        if not self._logs:
            raise SourceError(path.name, 0, f"{path} holds no log; check the path")

    def partitions(self) -> Sequence[str]:
        """Return one partition per log. A followed folder may gain more logs."""
        if self.is_live:
            self._discover_logs()
        return super().partitions()

    def logs(self) -> Sequence[LogReader]:
        return list(self._logs.values())

    def count_records(self, partition: str) -> int:
        log, first = self._locate_partition(partition, 0)
        try:
            return max(0, log.durable_end().end - first)
        except (CorruptSegmentError, OSError) as error:
            raise SourceError(partition, 0, str(error)) from error

    def retain_from(self, consumer: str, positions: Mapping[str, int]) -> None:
        for partition, offset in positions.items():
            log, first = self._locate_partition(partition, offset)
            commit_offset(log.folder, consumer, first + offset)

    def removal_boards(self) -> Sequence[LocalLogBoard]:
        link = LogLink(self._path.resolve(), socket.gethostname(), self._owns_all_streams)
        return [LocalLogBoard(link)]

    def known_columns(self) -> list[str]:
        """Return the columns of recent records, if there are any. Raises SourceError."""
        columns: dict[str, None] = {}
        for identity, log in list(self._logs.items()):
            try:
                schemas = log.schemas()
            except (CorruptSegmentError, OSError) as error:
                raise SourceError(self._names[identity], 0, str(error)) from error
            columns |= dict.fromkeys(name for schema in schemas for name in column_names(schema))
            # Schemas do not list the keys inside maps and JSON strings.
            columns |= dict.fromkeys(
                name
                for name in self._view.columns or ()
                if name not in columns and any(find_column(schema, name) for schema in schemas)
            )
        return list(columns)

    def wait(self, timeout_s: float) -> None:
        """Wait for records in the logs that this thread reads, or in any log if it reads none."""
        poll_s = min(_POLL_S * len(self._logs), _SLOWEST_POLL_S)
        thread = threading.get_ident()
        if self._empty_polls >= _IDLE_POLLS:
            poll_s = _SLOWEST_POLL_S

        with local_writers.subscribe_to_appends(self._awaited_offsets(thread)) as grown:
            for _ in range(max(1, round(timeout_s / poll_s))):
                ends = self._awaited_offsets(thread).items()
                if any(self._logs[identity].watermark().end > end for identity, end in ends):
                    self._empty_polls = 0
                    return
                # The event exists only if this process writes all the awaited logs. Otherwise they are polled.
                if grown is not None:
                    grown.wait(timeout_s)
                    return
                self._empty_polls += 1
                self._pause(min(poll_s, timeout_s))

    def _awaited_offsets(self, thread: int) -> dict[str, int]:
        """Return the read offsets of the logs that `thread` reads, or of all logs if it reads none, by log ID."""
        read_to = list(self._read_to.items())
        of_thread = {identity: end for identity, (reader, end) in read_to if reader == thread}
        return of_thread or {identity: end for identity, (_, end) in read_to}

    def _read_chunks(self, partition: str, begin: int, *, follow: bool) -> Iterator[EventChunk]:
        log, first = self._locate_partition(partition, begin)
        reader = LogPartition(partition, log, first, begin, self._view)
        try:
            yield from reader.read_to(log.durable_end())
            stall_detector = WriterStallDetector(log)
            while follow:
                self._read_to[log.identity] = (threading.get_ident(), first + reader.next_offset)
                yield idle_marker_chunk(
                    partition, reader.next_offset, is_silent=stall_detector.is_stalled()
                )
                yield from reader.read_to(log.watermark())
        except (CorruptSegmentError, OSError) as error:
            raise SourceError(partition, reader.next_offset, str(error)) from error
        finally:
            reader.close()
            if follow:
                self._read_to.pop(log.identity, None)

    def _locate_partition(self, partition: str, begin: int) -> tuple[LogReader, int]:
        """Return a partition's log, and the log offset of the partition's first record."""
        parsed = parse_log_partition(partition)
        if parsed is not None and parsed[0] not in self._logs:
            self._discover_logs()
        if parsed is None or parsed[0] not in self._logs:
            raise SourceError(
                partition,
                begin,
                f"{self._path} no longer holds this log; its unread records are lost",
            )
        identity, first = parsed
        return self._logs[identity], first

    def _discover_logs(self) -> None:
        with self._discovery_lock:
            self._open_new_logs({log.folder for log in self._logs.values()})

    def _open_new_logs(self, known: Collection[Path]) -> None:
        try:
            inside = self._path.iterdir() if self._path.is_dir() else ()
            for folder in [self._path, *(path for path in inside if path.name.isdecimal())]:
                if folder not in known and is_log_folder(folder):
                    log = LogReader(folder)
                    # A log that was added since this source opened holds only new records.
                    first = log.first_offset if known else self._start_offset(log)
                    self._add_partition(folder.name, log.identity, first)
                    self._logs[log.identity] = log
        except (CorruptSegmentError, OSError) as error:
            raise SourceError(self._path.name, 0, str(error)) from error

    def _start_offset(self, log: LogReader) -> int:
        return log.first_offset if self._begin == "beginning" else log.durable_end().end

    def _create_empty_log(self) -> None:
        """Create an empty log, which a later writer will append to."""
        try:
            LogWriter(self._path, SystemClock()).close()
        except LogInUseError:
            pass  # a writer has already opened it
        except SinkError as error:
            raise SourceError(self._path.name, 0, str(error)) from error
