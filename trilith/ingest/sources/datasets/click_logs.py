"""Readers for the Criteo and Avazu click logs in their published formats."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import pyarrow as pa

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.csv.delimited_text import DelimitedFormat
from trilith.ingest.sources.file_access.reader import Reader
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, reject_rows

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.stream.events import EventChunk


CRITEO_COLUMNS = (
    "label",
    *(f"I{i}" for i in range(1, 14)),
    *(f"C{i}" for i in range(1, 27)),
)


def criteo_reader(*, chunk_rows: int = DEFAULT_CHUNK_ROWS) -> DelimitedReader:
    """Return a reader for the Criteo display advertising data: label, I1 to I13 and C1 to C26, as strings.

    The files are tab-separated and have no header. Missing values are empty. The log has no timestamps, but
    its records are in time order.
    """
    criteo = DelimitedFormat("\t", columns=CRITEO_COLUMNS, header=False, quote=None)
    return DelimitedReader(criteo, chunk_rows=chunk_rows)


class AvazuReader(Reader):
    """A reader for the Avazu click log, with string columns and an int64 event_ts_us derived from `hour`.

    A record is rejected if `hour` is not YYMMDDHH (UTC).
    """

    def __init__(self, *, chunk_rows: int = DEFAULT_CHUNK_ROWS) -> None:
        self._reader = DelimitedReader(chunk_rows=chunk_rows)

    def columns(self, file: DataFile) -> Sequence[str]:
        return [*self._reader.columns(file), "event_ts_us"]

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        hour_to_us: dict[str, int | None] = {}
        for chunk in self._reader.read(file, begin):
            if missing := {"click", "hour"} - set(chunk.columns.schema.names):
                raise SourceError(
                    file.partition,
                    0,
                    f"this is not an Avazu log: it has no column {', '.join(sorted(missing))}",
                )

            hours = [str(hour) for hour in chunk.columns["hour"].to_pylist()]
            for hour in set(hours) - hour_to_us.keys():
                hour_to_us[hour] = _parse_hour_us(hour)
            rejections = {
                row: "hour is not YYMMDDHH"
                for row, hour in enumerate(hours)
                if hour_to_us[hour] is None
            }
            for row in rejections:  # do not cache invalid values, whose number is unbounded
                hour_to_us.pop(hours[row], None)

            accepted = reject_rows(chunk, rejections)
            columns = {name: accepted.columns[name] for name in accepted.columns.schema.names}
            times = [hour_to_us[str(hour)] for hour in accepted.columns["hour"].to_pylist()]
            columns["event_ts_us"] = pa.array(times, pa.int64())
            yield replace(accepted, columns=pa.RecordBatch.from_pydict(columns))


def _parse_hour_us(hour: str) -> int | None:
    if len(hour) != 8 or not (hour.isascii() and hour.isdigit()):
        return None
    try:
        instant = datetime.strptime(hour, "%y%m%d%H").replace(tzinfo=UTC)
    except ValueError:
        return None
    return int(instant.timestamp()) * 1_000_000
