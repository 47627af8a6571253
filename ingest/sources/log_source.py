"""A source over the embedded log, read as it grows."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING, Literal

from trilith.base.clock import SystemClock
from trilith.ingest.errors import CorruptSegmentError, LogInUseError, SinkError, SourceError
from trilith.ingest.log.lease import NoWriter
from trilith.ingest.log.reader import LogReader, is_log
from trilith.ingest.log.retention import commit_offset
from trilith.ingest.log.watermark import NAME as WATERMARK
from trilith.ingest.log.writer import LogWriter
from trilith.ingest.sources.log_names import LogNames, log_of
from trilith.ingest.sources.log_partition import LogPartition, LogView
from trilith.ingest.sources.stored_columns import column_names, locate
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, PREVIEWED_RECORDS, quiet_chunk

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
    from pathlib import Path

    from trilith.ingest.stream.events import EventChunk

# How often a log is looked at for new records; a look takes microseconds. A stream of many logs has a reader for each,
# and they poll less often, so that together they cost about the same.
_POLL_S, _SLOWEST_POLL_S = 0.002, 0.02
# Clients try for so long to send their records (ingest.events_service.sender).
_HELD_US = 180_000_000


class WriterWatch:
    """Looks at the writer of a log, for one reader in one thread.

    A writer that never gives signs of life cannot be told to hang. A log has no more that had no writer since the watch began,
    or whose writer has gone for longer than clients try.
    """

    def __init__(self, log: LogReader) -> None:
        """Raises OSError."""
        self._log = log
        self._first = self._heard = log.signs_of_life()

    def is_silent(self) -> bool:
        """Whether its writer, or the next one, may yet take what others hold. Raises OSError."""
        found = self._log.signs_of_life()
        if not found[1] or found != self._heard:
            self._heard = found
            return False
        with NoWriter(self._log.folder) as lock:
            if not lock.is_held:
                return True
        signed_us = (self._log.folder / WATERMARK).stat().st_mtime_ns // 1_000
        return found != self._first and SystemClock().now_us() < signed_us + _HELD_US


class LogSource:
    """A stream whose partitions are the log in its folder and the logs in its numbered subfolders.

    Its partitions are called as ingest.sources.log_names says. For any thread.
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
        pause: Callable[[float], object] = time.sleep,
    ) -> None:
        """columns: to read, by name, "user.id" for members; None: all. follow: go on as the log grows; one
        that does not exist is made then. begin: where a log is begun that nothing was read of. skip_lost, is_timed:
        see LogView. pause: waits so many seconds.

        Raises SourceError if there is no log, or it cannot be opened.
        """
        self._path = path
        self._view = LogView(
            None if columns is None else tuple(columns), skip_lost, chunk_rows, is_timed
        )
        self._follow = follow
        self._begin = begin
        self._pause = pause
        # By identity: the logs, their partitions' names, and which thread read each up to where.
        self._logs: dict[str, LogReader] = {}
        self._names = LogNames()
        self._read_to: dict[str, tuple[int, int]] = {}
        self._finding = threading.Lock()
        self._find()
        if not self._logs and follow:
            self._make_empty()
            self._find()
        if not self._logs:
            raise SourceError(path.name, 0, f"{path} holds no log; check the path")

    @property
    def is_live(self) -> bool:
        """Whether it goes on as the logs grow."""
        return self._follow

    def partitions(self) -> Sequence[str]:
        """One for each log; where a folder of logs is followed, it may get more."""
        if self._follow:
            self._find()
        return self._names.in_order()

    def logs(self) -> Sequence[LogReader]:
        return list(self._logs.values())

    def recognise(self, known: Collection[str]) -> list[str]:
        self._names.keep_to(known)
        return []

    def records(self, partition: str) -> int:
        log, first = self._log(partition, 0)
        try:
            return max(0, log.present_end().end - first)
        except (CorruptSegmentError, OSError) as error:
            raise SourceError(partition, 0, str(error)) from error

    def keep(self, consumer: str, positions: Mapping[str, int]) -> None:
        for partition, offset in positions.items():
            log, first = self._log(partition, offset)
            commit_offset(log.folder, consumer, first + offset)

    def known_columns(self) -> list[str]:
        """The columns of recent records; none if there are no records yet. Raises SourceError."""
        found: dict[str, None] = {}
        for identity, log in list(self._logs.items()):
            try:
                schemas = log.schemas()
            except (CorruptSegmentError, OSError) as error:
                raise SourceError(self._names[identity], 0, str(error)) from error
            found |= dict.fromkeys(name for schema in schemas for name in column_names(schema))
            # What lies in maps and in texts that are objects, no schema tells.
            found |= dict.fromkeys(
                name
                for name in self._view.columns or ()
                if name not in found and any(locate(schema, name) for schema in schemas)
            )
        return list(found)

    def preview(self, partition: str) -> Iterator[EventChunk]:
        seen = 0
        for chunk in self._reading(partition, 0, follow=False):
            yield chunk
            seen += chunk.span.end - chunk.span.begin
            if seen >= PREVIEWED_RECORDS:
                return

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        return self._reading(partition, begin, follow=self._follow)

    def wait(self, timeout_s: float) -> None:
        """Wait for records in the logs that this thread reads, or in any log if it reads none."""
        poll_s, thread = min(_POLL_S * len(self._logs), _SLOWEST_POLL_S), threading.get_ident()
        for _ in range(max(1, round(timeout_s / poll_s))):
            read_to = list(self._read_to.items())
            own = [one for one in read_to if one[1][0] == thread] or read_to
            if any(self._logs[identity].watermark().end > end for identity, (_, end) in own):
                return
            self._pause(min(poll_s, timeout_s))

    def _reading(self, partition: str, begin: int, *, follow: bool) -> Iterator[EventChunk]:
        log, first = self._log(partition, begin)
        records = LogPartition(partition, log, first, begin, self._view)
        try:
            yield from records.read_to(log.present_end())
            writer = WriterWatch(log)
            while follow:
                self._read_to[log.identity] = (threading.get_ident(), first + records.next)
                yield quiet_chunk(partition, records.next, is_silent=writer.is_silent())
                yield from records.read_to(log.watermark())
        except (CorruptSegmentError, OSError) as error:
            raise SourceError(partition, records.next, str(error)) from error
        finally:
            records.close()
            if follow:
                self._read_to.pop(log.identity, None)

    def _log(self, partition: str, begin: int) -> tuple[LogReader, int]:
        """The log of a partition, and which of its records is the partition's first."""
        found = log_of(partition)
        if found is not None and found[0] not in self._logs:
            self._find()
        if found is None or found[0] not in self._logs:
            raise SourceError(
                partition,
                begin,
                f"{self._path} holds no log of this identity; what was left of it is lost",
            )
        identity, first = found
        return self._logs[identity], first

    def _find(self) -> None:
        """Open logs that are new here."""
        with self._finding:
            self._open_new({log.folder for log in self._logs.values()})

    def _open_new(self, known: Collection[Path]) -> None:
        try:
            inside = self._path.iterdir() if self._path.is_dir() else ()
            for folder in [self._path, *(one for one in inside if one.name.isdecimal())]:
                if folder not in known and is_log(folder):
                    log = LogReader(folder)
                    # A log that was added since this source opened holds only new records.
                    first = log.first if known else self._begin_of(log)
                    self._names.add(folder.name, log.identity, first)
                    self._logs[log.identity] = log
        except (CorruptSegmentError, OSError) as error:
            raise SourceError(self._path.name, 0, str(error)) from error

    def _begin_of(self, log: LogReader) -> int:
        return log.first if self._begin == "beginning" else log.present_end().end

    def _make_empty(self) -> None:
        """Records may come later, and the writer that brings them finds this log."""
        try:
            LogWriter(self._path, SystemClock()).close()
        except LogInUseError:
            pass  # the writer is there already
        except SinkError as error:
            raise SourceError(self._path.name, 0, str(error)) from error
