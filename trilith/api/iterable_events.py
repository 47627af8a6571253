"""Write events from a Python iterable to a temporary log, so that a job reads them like any stream."""

from __future__ import annotations

import threading
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, Any

import xxhash

from trilith.ingest.events_service.arrival import fill_missing_times
from trilith.ingest.events_service.payload import dicts_to_batch
from trilith.ingest.events_service.python_records import to_plain_record
from trilith.ingest.log.writer import LogSettings, LogWriter
from trilith.ingest.stream.source import WrappedSource

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from pathlib import Path

    from trilith.base.clock import Clock
    from trilith.ingest.stream.source import Source
    from trilith.job.plan import Plan
    from trilith.ps.store.removals.board import EventLogBoard

# The maximum number of records per write. A live iterable is written one record at a time.
_AT_ONCE = 1_000
# The interval between flushes to disk. It can be long, because a crash would lose the iterable's records anyway.
_SYNC_EVERY_S = 1.0


class IterableEvents:
    """Writes an iterable of records to a log, stamping those without event_ts_us with the current time."""

    def __init__(self, events: Iterable[Mapping[str, Any]], folder: Path, clock: Clock) -> None:
        """Open the log. Raises LogInUseError, or SinkError if the folder is not writable."""
        self._events = iter(events)
        self._clock = clock
        self._log = LogWriter(folder, clock, LogSettings(sync_every_s=_SYNC_EVERY_S))
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self.error: Exception | None = None
        self.records = 0
        self._digest = xxhash.xxh3_64()

    def write(self, at_once: int = _AT_ONCE) -> None:
        """Write all remaining records. Raises RecordsError, or any error from the iterable."""
        while not self._stopping.is_set() and (records := list(islice(self._events, at_once))):
            batch = dicts_to_batch([to_plain_record(record) for record in records])
            self.records += batch.num_rows
            self._digest.update(memoryview(batch.serialize()))
            self._log.append(fill_missing_times(batch, self._clock.now_us()))

    def with_stable_name(self, source: Source) -> Source:
        """Name the finished log's partition after a hash of its records, so that equal records get the same name."""
        return _RenamedSource(source, f"events-{self._digest.hexdigest()}")

    def write_in_background(self) -> None:
        """Write records in a background thread as they arrive. A failure is stored in `error`."""
        self._thread = threading.Thread(target=self._write_loop, name="given-events", daemon=True)
        self._thread.start()

    def close(self, timeout_s: float = 1.0) -> None:
        """Stop writing. The thread is abandoned if the iterable blocks for longer than timeout_s."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join(timeout_s)
        self._log.close()

    def _write_loop(self) -> None:
        try:
            self.write(at_once=1)
        except Exception as error:  # noqa: BLE001  # re-raised in the thread that runs the loop
            self.error = error


def without_log_link(plan: Plan) -> Plan:
    """Keep a store from recording a temporary log, with which later commands would try to share their removals."""
    return plan if plan.store is None else replace(plan, source=_UnsharedSource(plan.source))


class _UnsharedSource(WrappedSource):
    """A log that no other job reads."""

    def removal_boards(self) -> Sequence[EventLogBoard]:
        return ()


class _RenamedSource(WrappedSource):
    """A source with one partition, under another name."""

    def __init__(self, source: Source, name: str) -> None:
        super().__init__(source)
        # The log is complete, and is deleted after training.
        self.may_grow = self.has_retention = False
        self._name = name

    def partitions(self) -> Sequence[str]:
        return [self._name]

    def _locate(self, partition: str) -> tuple[Source, str]:
        original = self._source.partitions()[0] if partition == self._name else partition
        return self._source, original
