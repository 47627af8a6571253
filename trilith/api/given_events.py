"""Events that a program gives: kept in a log of their own, so that a job reads them as it reads any stream."""

from __future__ import annotations

import threading
from itertools import islice
from typing import TYPE_CHECKING, Any

from trilith.ingest.events_service.arrival import with_times
from trilith.ingest.events_service.payload import columns_of
from trilith.ingest.events_service.python_records import plain_record
from trilith.ingest.log.writer import LogSettings, LogWriter

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from trilith.base.clock import Clock

# Records that are written together at most. A slow source is not waited for longer than it takes for one.
_AT_ONCE = 1_000
# What is given is not durable anyway before it is written.
_SYNC_EVERY_S = 1.0


class GivenEvents:
    """Writes an iterable of records into a log. Without event_ts_us they get the time at which they are taken."""

    def __init__(self, events: Iterable[Mapping[str, Any]], folder: Path, clock: Clock) -> None:
        """Raises ingest.errors.LogInUseError, and SinkError where the folder cannot be written."""
        self._events = iter(events)
        self._clock = clock
        self._log = LogWriter(folder, clock, LogSettings(sync_every_s=_SYNC_EVERY_S))
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self.error: Exception | None = None

    def write(self, at_once: int = _AT_ONCE) -> None:
        """Take all there are. Raises ingest.errors.RecordsError, and what the iterable raises."""
        while not self._stopping.is_set() and (records := list(islice(self._events, at_once))):
            batch = columns_of([plain_record(record) for record in records])
            self._log.append(with_times(batch, self._clock.now_us()))

    def write_beside(self) -> None:
        """Take them one by one in a thread, as they come. `error` is what it ends with."""
        self._thread = threading.Thread(target=self._run, name="given-events", daemon=True)
        self._thread.start()

    def close(self, timeout_s: float = 1.0) -> None:
        """Take no more. Whoever waits in the iterable for longer than timeout_s is left behind."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join(timeout_s)
        self._log.close()

    def _run(self) -> None:
        try:
            self.write(at_once=1)
        except Exception as error:  # noqa: BLE001  # raised to whoever runs the loop
            self.error = error
