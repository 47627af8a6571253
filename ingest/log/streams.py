"""A folder of streams, each an embedded log, written by this process; and sinks for them."""

from __future__ import annotations

import logging
import re
import threading
from typing import TYPE_CHECKING, Self

from trilith.ingest.errors import CorruptSegmentError, SinkError, StreamNameError
from trilith.ingest.log.reader import LogReader
from trilith.ingest.log.segment import segments
from trilith.ingest.log.writer import LogWriter

if TYPE_CHECKING:
    from pathlib import Path

    import pyarrow as pa

    from trilith.base.clock import Clock
    from trilith.ingest.log.writer import LogSettings

logger = logging.getLogger(__name__)

# Nothing that leaves the folder, that shells or file systems take for something else, or that is hidden.
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}")
# Each holds four files open.
_MOST_OPEN = 200


def is_stream_name(name: str) -> bool:
    """Whether a stream can have this name: it leads nowhere out of the folder of streams."""
    return _NAME.fullmatch(name) is not None


class LogSink:
    """An EventSink: appends to a log as one producer."""

    def __init__(self, log: LogWriter, producer: str) -> None:
        """producer: the same after a restart, and nobody else's. The log's owner closes it."""
        self._log = log
        self._producer = producer

    @property
    def last_sequence(self) -> int:
        return self._log.last_sequence(self._producer)

    def append(self, records: pa.RecordBatch, sequence: int) -> None:
        self._log.append(records, self._producer, sequence)


class LogStreams:
    """Opens streams as they are asked for, and keeps them open. For any thread."""

    def __init__(self, folder: Path, clock: Clock, settings: LogSettings | None = None) -> None:
        """settings: of every stream. The folder is made with the first stream."""
        self.folder = folder
        self._clock = clock
        self._settings = settings
        self._opening = threading.Lock()
        self._open: dict[str, LogWriter] = {}
        self._is_closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def names(self) -> list[str]:
        """The streams that exist, whether they are open or not. Raises OSError."""
        if not self.folder.is_dir():
            return []
        folders = sorted(self.folder.iterdir())
        return [one.name for one in folders if is_stream_name(one.name) and segments(one)]

    def stream(self, name: str) -> LogWriter:
        """The writer of a stream, which begins to exist if it is new.

        Raises StreamNameError; SinkError where too many are open, or all were closed; what LogWriter raises.
        """
        found = self._open.get(name)
        if found is not None:
            return found
        if not is_stream_name(name):
            raise StreamNameError(name)
        with self._opening:
            if self._is_closed:
                raise SinkError(f"the streams of {self.folder} are closed")
            if name not in self._open:
                if len(self._open) >= _MOST_OPEN:
                    raise SinkError(
                        f"{_MOST_OPEN} streams are open already; use fewer, and tell records apart by a column"
                    )
                self._open[name] = LogWriter(self.folder / name, self._clock, self._settings)
            return self._open[name]

    def sink(self, name: str, producer: str) -> LogSink:
        """A sink of a stream; see LogSink. Raises what stream() raises."""
        return LogSink(self.stream(name), producer)

    def take_up(self) -> None:
        """Open the streams whose last writer gave signs of life: readers wait for the next one."""
        for name in self.names():
            try:
                if LogReader(self.folder / name).signs_of_life()[1]:
                    self.stream(name)
            except (SinkError, CorruptSegmentError, OSError) as error:
                logger.warning("stream %s is not taken up yet: %s", name, error)

    def give_signs(self) -> None:
        """Of all open streams. Raises LogWriteError."""
        for log in list(self._open.values()):
            log.give_sign()

    def remove_old(self) -> None:
        """Delete what the settings no longer keep, of all open streams. Raises LogWriteError."""
        for log in list(self._open.values()):
            log.remove_old()

    def close(self) -> None:
        """Close all streams for good; see LogWriter.close(). Idempotent."""
        with self._opening:
            self._is_closed = True
            while self._open:
                self._open.popitem()[1].close()
