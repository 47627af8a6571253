"""Reading files sorted by a column, for data that is stored in another order."""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from tempfile import gettempdir
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.ingest.arrow import arrow_array, concat_batches
from trilith.ingest.errors import CutShortError, SourceError
from trilith.ingest.sources.file_access.parts import PartReader, count_complete_records
from trilith.ingest.sources.file_access.reader import Reader
from trilith.ingest.stream.event_times import parsable_event_times
from trilith.ingest.stream.events import (
    DEFAULT_CHUNK_ROWS,
    EventChunk,
    RejectedRecord,
    reject_rows,
)
from trilith.ingest.stream.spill import LongRecords
from trilith.model.columns.times import ISO, parse_times
from trilith.model.columns.values import format_scalar
from trilith.model.features.rows import InputRows
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.base.arrays import I64, Bool
    from trilith.ingest.arrow import ArrowArray
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.model.assembly.event_time import EventTimeSpec

# An event time that is more than these 30 days beyond the trained ones counts as a clock error.
_NEAR_US = 30 * 86_400_000_000
_NUMBER = r"^-?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?$"


@dataclass(frozen=True)
class _SortedFile:
    """A file's sorted rows, followed by its rejected records.

    order: The offset that each record had before sorting.
    records: The total number of records, including rejected ones.
    long_records: The long records, for which `columns` has stand-ins.
    """

    columns: pa.RecordBatch
    rejected: list[RejectedRecord]
    order: I64
    records: int
    long_records: LongRecords


class OrderedReader(Reader):
    """A reader wrapper that sorts each partition by one column, with a stable sort.

    Offsets are positions in the sorted order, so a growing file is read in parts (ingest.sources.file_access.parts).
    Rejected records come last, including those with an empty or null sort value.

    The event time column is sorted by its parsed time. Any other string column is sorted as numbers if at least
    half of its values are numbers, and likewise for times. Values of another type are then rejected. If neither
    applies, the column is sorted as strings.

    Concurrent reads share one sorted copy of the whole file, which is kept in memory. That takes about 45 bytes
    per MovieLens rating, and twice as much during the sort. Long records wait in a temporary file. Thread-safe.
    """

    def __init__(
        self,
        reader: Reader,
        by: str,
        event_time: EventTimeSpec | None = None,
        *,
        chunk_rows: int = DEFAULT_CHUNK_ROWS,
    ) -> None:
        """Wrap `reader` to sort by the column `by`. `event_time` parses that column if it is the event time."""
        self._reader = PartReader(reader)
        self._by = by
        self._event_time = event_time
        self._chunk_rows = chunk_rows
        # A sorted copy stays here only while a read() refers to it. Its partition's lock guards its creation.
        self._in_use: WeakValueDictionary[str, _SortedFile] = WeakValueDictionary()
        self._partition_locks: dict[str, threading.Lock] = {}

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        """Yield chunks of `chunk_rows` records from the sorted position `begin`.

        Yields nothing if the file cannot be read to its end, because a partial file cannot be sorted.
        """
        with self._partition_locks.setdefault(file.partition, threading.Lock()):
            sorted_file = self._in_use.get(file.partition)
            if sorted_file is None:
                long_records = LongRecords()
                chunks = self._read_unsorted(file, begin, long_records)
                if chunks:
                    sorted_file = self._sort_records(file, chunks, long_records)
                    self._in_use[file.partition] = sorted_file
                del chunks  # free the unsorted copy while this generator runs

        if sorted_file is None:  # the file gave no records
            if begin:
                raise CutShortError(file.partition, begin, str(file), 0)
            return
        n_valid = sorted_file.columns.num_rows
        total = sorted_file.records
        if begin > total:
            raise CutShortError(file.partition, begin, str(file), total)

        # Positions below n_valid are rows. The rejected records follow them, and then the skipped ones.
        for start in range(begin, total, self._chunk_rows):
            end = min(start + self._chunk_rows, total)
            first_row = min(start, n_valid)
            end_row = min(end, n_valid)
            rows = sorted_file.columns.slice(first_row, end_row - first_row)
            first_rejected = max(start - n_valid, 0)
            end_rejected = max(end - n_valid, 0)
            rejected = sorted_file.rejected[first_rejected:end_rejected]
            chunk = EventChunk(
                Span(file.partition, start, end),
                np.arange(start, start + rows.num_rows),
                rows,
                rejected,
                skipped=end - start - rows.num_rows - len(rejected),
                order=sorted_file.order,
            )
            yield from sorted_file.long_records.restore(chunk)

    def count_records(self, file: DataFile) -> int:
        return count_complete_records(self._reader, file)

    def was_trained_unsorted(self, file: DataFile, records: int, until_us: int) -> bool:
        """Infer whether an earlier run trained on the first `records` records without sorting them.

        It did not if one of them is later than `until_us`, the latest event time that was trained on.
        """
        if self._event_time is None:
            return False
        for chunk in self._reader.read(file, 0):
            times = np.array(parsable_event_times(chunk, self._event_time, records), np.int64)
            # Ignore times far in the future, which training corrects (ingest.stream.event_times).
            if ((times > until_us) & (times < until_us + _NEAR_US)).any():
                return False
            if chunk.span.end >= records:
                break
        return True

    def _read_unsorted(
        self, file: DataFile, begin: int, long_records: LongRecords
    ) -> list[EventChunk]:
        """Read a whole file, and set its long records aside. `begin` is only for the error."""
        chunks = []
        for chunk in self._reader.read(replace(file, skim=None), 0):
            try:
                rows = long_records.set_aside(chunk.columns, kept=[self._by])
            except OSError as error:
                raise SourceError(
                    file.partition,
                    begin,
                    f"cannot sort through a temporary file in {gettempdir()}: {error.strerror or error}; "
                    "set TMPDIR to a folder with more free space",
                ) from error
            chunks.append(replace(chunk, columns=rows))
        return chunks

    def _sort_records(
        self, file: DataFile, chunks: list[EventChunk], long_records: LongRecords
    ) -> _SortedFile:
        whole = EventChunk(
            Span(file.partition, 0, chunks[-1].span.end),
            np.concatenate([chunk.offsets for chunk in chunks]),
            concat_batches([chunk.columns for chunk in chunks]),
            [record for chunk in chunks for record in chunk.rejected],
        )
        if self._by not in whole.columns.schema.names:
            names = ", ".join(whole.columns.schema.names)
            raise SourceError(
                file.partition, 0, f"no column {self._by!r} to order by; there are {names}"
            )

        keys, unusable = self._sort_keys(whole.columns)
        values = {row: format_scalar(whole.columns[self._by][row]) for row in unusable}
        usable_only = reject_rows(whole, unusable, values)
        usable = np.ones(len(keys), np.bool_)
        usable[list(unusable)] = False
        try:
            order = pc.sort_indices(keys.filter(arrow_array(usable)))
        except (pa.ArrowNotImplementedError, TypeError) as error:
            raise SourceError(
                file.partition,
                0,
                f"cannot sort by {self._by} of type {keys.type}; choose a column of numbers, times "
                "or strings",
            ) from error

        n_valid = len(order)
        rejected = [
            replace(record, offset=n_valid + i) for i, record in enumerate(usable_only.rejected)
        ]
        rejected_offsets = np.array([record.offset for record in usable_only.rejected], np.int64)
        unsorted_offsets = np.append(usable_only.offsets[order.to_numpy()], rejected_offsets)
        return _SortedFile(
            usable_only.columns.take(order),
            rejected,
            unsorted_offsets,
            whole.span.end,
            long_records,
        )

    def _sort_keys(self, columns: pa.RecordBatch) -> tuple[ArrowArray, Mapping[int, str]]:
        """Return each row's sort key, and the rejection reason of each row that has none."""
        if self._event_time is None:
            keys, usable = _to_sortable(columns[self._by])
            reason = f"{self._by} has no value to order by"
            return keys, dict.fromkeys(np.flatnonzero(~usable).tolist(), reason)

        rows = InputRows(columns, np.empty(0, np.int64))
        times = self._event_time.extract(rows)
        return arrow_array(times), {
            row: rejection.reason for row, rejection in rows.rejections.items()
        }

    def columns(self, file: DataFile) -> Sequence[str]:
        return self._reader.columns(file)


def _to_sortable(column: ArrowArray) -> tuple[ArrowArray, Bool]:
    """Return the column in a type that sorts correctly, and a mask of its usable values."""
    kind = column.type
    if pa.types.is_string(kind) or pa.types.is_large_string(kind):
        return _text_to_sortable(column)
    usable = _as_mask(pc.is_valid(column))
    if pa.types.is_floating(kind):
        usable &= ~_as_mask(pc.is_nan(column))
    return column, usable


def _text_to_sortable(column: ArrowArray) -> tuple[ArrowArray, Bool]:
    """Parse strings as numbers if at least half of them are, or else likewise as times. Otherwise keep them."""
    numeric: Any = pc.match_substring_regex(column, _NUMBER)
    are_numbers = _as_mask(numeric)
    if 2 * are_numbers.sum() < len(column):
        times = parse_times(column, ISO)
        are_times = times >= 0
        if 2 * are_times.sum() >= len(column):
            return arrow_array(times), are_times
        return column, _as_mask(pc.not_equal(column, pa.scalar("")))

    numbers: Any = pc.if_else(numeric.fill_null(False), column, "0")
    try:
        return numbers.cast(pa.int64()), are_numbers
    except pa.ArrowInvalid:  # fractions, or beyond 64 bits
        return numbers.cast(pa.float64()), are_numbers


def _as_mask(values: ArrowArray) -> Bool:
    return np.asarray(values.fill_null(False).to_numpy(zero_copy_only=False), np.bool_)
