"""The Criteo and Avazu click logs, read in the form in which they are published."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import pyarrow as pa

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.delimited import DelimitedReader
from trilith.ingest.sources.delimited_text import DelimitedFormat
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, reject_rows

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.stream.events import EventChunk


CRITEO_COLUMNS = (
    "label",
    *(f"I{i}" for i in range(1, 14)),
    *(f"C{i}" for i in range(1, 27)),
)


def criteo_reader(*, chunk_rows: int = DEFAULT_CHUNK_ROWS) -> DelimitedReader:
    """Reads the Criteo display advertising challenge: columns label, I1 to I13, C1 to C26, as text.

    The files are tab-separated, without a header; a missing value is empty. The log has no
    timestamps: its order is its time.
    """
    criteo = DelimitedFormat("\t", columns=CRITEO_COLUMNS, header=False, quote=None)
    return DelimitedReader(criteo, chunk_rows=chunk_rows)


class AvazuReader:
    """Reads the Avazu click log: its columns as text, and event_ts_us (int64) computed from `hour`.

    hour is YYMMDDHH in UTC; a record whose hour is not of this form is rejected.
    """

    def __init__(self, *, chunk_rows: int = DEFAULT_CHUNK_ROWS) -> None:
        self._reader = DelimitedReader(chunk_rows=chunk_rows)

    def columns(self, file: DataFile) -> Sequence[str]:
        return [*self._reader.columns(file), "event_ts_us"]

    def head(self, file: DataFile) -> EventChunk | None:
        return next(self.read(file, 0), None)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        """Chunks from ordinal begin; see ingest.sources.reader.Reader."""
        instants: dict[str, int | None] = {}
        for chunk in self._reader.read(file, begin):
            if missing := {"click", "hour"} - set(chunk.columns.schema.names):
                raise SourceError(
                    file.partition,
                    0,
                    f"no column {', '.join(sorted(missing))}: this is not an Avazu log",
                )
            hours = [str(hour) for hour in chunk.columns["hour"].to_pylist()]
            for hour in set(hours) - instants.keys():
                instants[hour] = _hour_us(hour)
            wrong = {
                row: "hour is not YYMMDDHH"
                for row, hour in enumerate(hours)
                if instants[hour] is None
            }
            for row in wrong:  # there may be any number of wrong values, so they are not cached
                instants.pop(hours[row], None)
            good = reject_rows(chunk, wrong)
            columns = {name: good.columns[name] for name in good.columns.schema.names}
            times = [instants[str(hour)] for hour in good.columns["hour"].to_pylist()]
            columns["event_ts_us"] = pa.array(times, pa.int64())
            yield replace(good, columns=pa.RecordBatch.from_pydict(columns))


def _hour_us(hour: str) -> int | None:
    if len(hour) != 8 or not (hour.isascii() and hour.isdigit()):
        return None
    try:
        instant = datetime.strptime(hour, "%y%m%d%H").replace(tzinfo=UTC)
    except ValueError:
        return None
    return int(instant.timestamp()) * 1_000_000
