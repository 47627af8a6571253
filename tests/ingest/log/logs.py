"""Logs for tests: records by number, and what a reader finds."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pyarrow as pa

from trilith.base.clock import ManualClock
from trilith.ingest.log.reader import LogCursor, LogReader
from trilith.ingest.log.writer import LogSettings, LogWriter

if TYPE_CHECKING:
    from pathlib import Path

SMALL = LogSettings(segment_bytes=2_000)


def numbered(begin: int, count: int = 1) -> pa.RecordBatch:
    """Records with a number and a text, from `begin` on."""
    numbers = range(begin, begin + count)
    return pa.record_batch(
        {"n": pa.array(numbers), "text": pa.array([f"record {n}" for n in numbers])}
    )


def writer(folder: Path, settings: LogSettings = SMALL, time_us: int = 0) -> LogWriter:
    """A writer with a clock that stands still."""
    return LogWriter(folder, ManualClock(time_us), settings)


def read(folder: Path, begin: int = 0) -> list[Any]:
    """The numbers of the records from an offset on; offsets follow one another."""
    log = LogReader(folder)
    found: list[Any] = []
    cursor = LogCursor(log, begin)
    for offset, records in cursor.batches(log.durable_end()):
        assert offset == begin + len(found)
        found += records["n"].to_pylist()
    cursor.close()
    return found
