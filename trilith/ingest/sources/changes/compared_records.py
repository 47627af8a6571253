"""The reading of files for the search for repeated records (docs/design/sources.md#changed-files)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.errors import MovedError, SourceError
from trilith.ingest.sources.changes.repeated_records import (
    HASH,
    MOST_SAMPLED_COLUMNS,
    SAMPLED_RECORDS,
    record_hashes,
)
from trilith.ingest.sources.changes.shared_records import HashedRecords
from trilith.ingest.sources.file_access.parts import FilePart, SortingReader
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.source import count_records
from trilith.model.features.rows import InputRows

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.model.assembly.event_time import EventTimeSpec

# A full comparison takes about 60 bytes for each record of one file, so it covers only this many first records.
_MOST_COMPARED_RECORDS = 1 << 22


class ComparedColumns(NamedTuple):
    """The columns by which a new file is found to repeat the records of another.

    names: The columns, the most telling first. Without any, a new file may repeat records.
    time: The event time, if a column has it.
    unique_within_s: If training drops duplicates, how long it remembers an event.
    unique_within_records: The same window, if the number of records serves as time. The first column is then the ID.
    """

    names: Sequence[str] = ()
    time: EventTimeSpec | None = None
    unique_within_s: float | None = None
    unique_within_records: float | None = None

    @property
    def sampled(self) -> tuple[str, ...]:
        """The columns that a sample covers."""
        return tuple(self.names[:MOST_SAMPLED_COLUMNS])

    @property
    def identifying(self) -> str | None:
        """The column which shows that equal records are the same event, if there is one."""
        if self.unique_within_records is not None:
            return self.names[0]
        return None if self.time is None else self.time.column


class ComparedRecords:
    """Reads the records that files have now. Thread-safe.

    All methods raise MovedError. They stop at any damage, which training reports.
    """

    def __init__(self, reader: Reader, compared: ComparedColumns) -> None:
        self._reader = reader
        self._compared = compared

    def rows(
        self, file: DataFile, first: int = 0, end: int | None = None
    ) -> Iterator[pa.RecordBatch]:
        """Yield the rows of a range of a file's records. A job that sorts its files sorts only this range."""
        part = FilePart(FilePart.from_name(file.partition).file, first, end)
        chunks = self._reader.read(replace(file, partition=part.name, skim=None, bookmarks=None), 0)
        try:
            for chunk in chunks:
                yield chunk.columns
        except MovedError:
            raise
        except SourceError:
            return
        finally:
            close_stream(chunks)

    def count(self, file: DataFile) -> int:
        """Return a file's number of records, without parsing them if the format allows that."""
        name = FilePart.from_name(file.partition).file
        whole = replace(file, partition=name, skim=None, bookmarks=None)
        try:
            if isinstance(self._reader, SortingReader):
                return self._reader.count_records(whole)
            return count_records(lambda begin: self._reader.read(whole, begin), default=0)
        except MovedError:
            raise
        except SourceError:
            return 0

    def times_us(self, rows: pa.RecordBatch) -> I64:
        """Return each row's event time, or 0 if it has none."""
        time = self._compared.time
        if time is None or not rows.num_rows or time.column not in rows.schema.names:
            return np.zeros(rows.num_rows, np.int64)
        return time.extract(InputRows(rows, np.empty(0, np.int64)))

    def head(self, file: DataFile) -> HashedRecords:
        """Return the sample of a file's first records."""
        return self._hash(self.rows(file, end=SAMPLED_RECORDS), self._compared.sampled)

    def tail(self, file: DataFile) -> HashedRecords:
        """Return the sample of a file's last records."""
        count = self.count(file)
        rows = self.rows(file, max(count - SAMPLED_RECORDS, 0), count)
        return self._hash(rows, self._compared.sampled)

    def in_full(self, file: DataFile) -> HashedRecords:
        """Return a file's records for a full comparison, which covers all of the job's columns."""
        return self._hash(self.rows(file, end=_MOST_COMPARED_RECORDS), self._compared.names)

    def _hash(self, batches: Iterable[pa.RecordBatch], columns: Sequence[str]) -> HashedRecords:
        hashes = [np.empty(0, HASH)]
        times_us = [np.empty(0, np.int64)]
        for rows in batches:
            hashes.append(record_hashes(rows, columns))
            times_us.append(self.times_us(rows))
        return HashedRecords(np.concatenate(hashes), np.concatenate(times_us))
