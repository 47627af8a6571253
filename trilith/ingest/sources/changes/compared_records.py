"""The reading of files for the search for repeated records (docs/design/sources.md#changed-files)."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass, replace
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
from trilith.ingest.sources.file_access.stamps import read_stamp
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS
from trilith.ingest.stream.source import count_records
from trilith.model.features.rows import InputRows

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.sources.file_access.stamps import FileStamp
    from trilith.ingest.stream.events import EventChunk
    from trilith.model.assembly.event_time import EventTimeSpec

# A full comparison takes about 60 bytes for each record of one file, so it covers only this many first records.
_MOST_COMPARED_RECORDS = 1 << 22
# Daily files with one row for each user are equal on days without a click, but hardly ever have this many equal clicks.
_LEAST_UNUSUAL_LABELS = 8
# Up to 128 parsed files wait for training, so each may take only this much memory.
_MOST_KEPT_BYTES = 512 << 10


class ParsedFile(NamedTuple):
    """All chunks of a short file, and its stamp before they were read."""

    chunks: Sequence[EventChunk]
    stamp: FileStamp


@dataclass(slots=True)
class FileStart:
    """A file's first records.

    head: The sample, which is the very first records.
    parsed: The whole file, if training can use it instead of parsing the file again.
    """

    head: HashedRecords
    records: HashedRecords
    is_whole_file: bool
    parsed: ParsedFile | None = None


class ComparedColumns(NamedTuple):
    """The columns by which a new file is found to repeat the records of another.

    names: The columns, the most telling first. Without any, a new file may repeat records.
    time: The event time, if a column has it.
    unique_within_s: If training drops duplicates, how long it remembers an event.
    unique_within_records: The same window, if the number of records serves as time. The first column is then the ID.
    labels: The label columns.
    """

    names: Sequence[str] = ()
    time: EventTimeSpec | None = None
    unique_within_s: float | None = None
    unique_within_records: float | None = None
    labels: Sequence[str] = ()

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
        with _stop_at_damage(self._read(file, first, end)) as chunks:
            for chunk in chunks:
                yield chunk.columns

    def _read(self, file: DataFile, first: int, end: int | None) -> Iterator[EventChunk]:
        part = FilePart(FilePart.from_name(file.partition).file, first, end)
        return self._reader.read(replace(file, partition=part.name, skim=None, bookmarks=None), 0)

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

    def start(self, file: DataFile) -> FileStart:
        """Return about one chunk of a file's first records, hashed like a sample."""
        columns = self._compared.sampled
        if isinstance(self._reader, SortingReader):
            head = self._hash(self.rows(file, end=SAMPLED_RECORDS), columns)
            records = self._hash(self.rows(file, end=DEFAULT_CHUNK_ROWS), columns)
            return FileStart(head, records, is_whole_file=False)

        stamp = read_stamp(file)
        chunks = []
        is_whole_file = False
        with _stop_at_damage(self._read(file, 0, None)) as stream:
            for chunk in stream:
                chunks.append(chunk)
                if chunk.span.end >= DEFAULT_CHUNK_ROWS:
                    break
            else:
                is_whole_file = True

        records = self._hash((chunk.columns for chunk in chunks), columns)
        # The head is a copy, because it is kept longer than the records.
        head = HashedRecords(
            records.hashes[:SAMPLED_RECORDS].copy(), records.times_us[:SAMPLED_RECORDS].copy()
        )
        size_bytes = sum(chunk.columns.get_total_buffer_size() for chunk in chunks)
        is_kept = is_whole_file and max(size_bytes, stamp.size_bytes) <= _MOST_KEPT_BYTES
        return FileStart(
            head, records, is_whole_file, ParsedFile(chunks, stamp) if is_kept else None
        )

    def tail(self, file: DataFile) -> HashedRecords:
        """Return the sample of a file's last records."""
        count = self.count(file)
        rows = self.rows(file, max(count - SAMPLED_RECORDS, 0), count)
        return self._hash(rows, self._compared.sampled)

    def in_full(self, file: DataFile) -> HashedRecords:
        """Return a file's records for a full comparison, which covers all of the job's columns."""
        return self._hash(self.rows(file, end=_MOST_COMPARED_RECORDS), self._compared.names)

    def may_be_equal_by_chance(self, file: DataFile) -> bool:
        """Return whether a file's events have no identity, and almost all of them have the same label."""
        compared = self._compared
        if compared.identifying is not None or not compared.labels:
            return False
        labels = self._hash(self.rows(file, end=_MOST_COMPARED_RECORDS), compared.labels).hashes
        _, counts = np.unique(labels, return_counts=True)
        return len(labels) - int(counts.max(initial=0)) < _LEAST_UNUSUAL_LABELS

    def _hash(self, batches: Iterable[pa.RecordBatch], columns: Sequence[str]) -> HashedRecords:
        hashes = [np.empty(0, HASH)]
        times_us = [np.empty(0, np.int64)]
        for rows in batches:
            hashes.append(record_hashes(rows, columns))
            times_us.append(self.times_us(rows))
        return HashedRecords(np.concatenate(hashes), np.concatenate(times_us))


@contextmanager
def _stop_at_damage(chunks: Iterator[EventChunk]) -> Iterator[Iterator[EventChunk]]:
    """Close the chunks after the block, which a damaged file ends without an error."""
    try:
        yield chunks
    except MovedError:
        raise
    except SourceError:
        return
    finally:
        close_stream(chunks)
