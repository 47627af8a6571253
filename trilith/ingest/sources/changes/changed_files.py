"""The rule that no file may change or repeat the records that were trained on (docs/design/sources.md#changed-files)."""

from __future__ import annotations

import logging
import threading
from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from trilith.ingest.errors import MovedError, SourceError
from trilith.ingest.sources.changes.read_progress import ReadProgress
from trilith.ingest.sources.changes.remembered_events import RememberedEvents
from trilith.ingest.sources.changes.repeated_records import (
    MOST_SAMPLED_COLUMNS,
    Repeat,
    TrainedSamples,
)
from trilith.ingest.sources.file_access.constant_columns import (
    hive_partition_values,
    hive_values_differ,
)
from trilith.ingest.sources.file_access.fingerprint import parse_partition_name
from trilith.ingest.sources.file_access.parts import FilePart, in_file_order
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.file_marks import furthest_marks, hash_path
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    import pyarrow as pa

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.stream.file_marks import FileMark
    from trilith.model.assembly.event_time import EventTimeSpec

logger = logging.getLogger(__name__)

# Searching reads records a second time. While all trained files still exist, a new file is rarely an export of one of
# them, so only this many of its records are searched.
_SEARCHED_RECORDS = 1 << 15


class ComparedColumns(NamedTuple):
    """The columns by which a new file is found to repeat trained records.

    names: The columns, the most telling first. Without any, a new file may repeat records.
    time: The event time, if a column has it.
    unique_within_s: If training drops duplicates, how long it remembers an event.
    """

    names: Sequence[str] = ()
    time: EventTimeSpec | None = None
    unique_within_s: float | None = None


NOT_COMPARED = ComparedColumns()


class ChangeCheck:
    """The checks of a source's files against the marks of training. Thread-safe.

    Files are named by the partition of the whole file (FilePart.file).
    """

    def __init__(self, reader: Reader, compared: ComparedColumns) -> None:
        self._reader = reader
        self._columns = tuple(compared.names[:MOST_SAMPLED_COLUMNS])
        self._time = compared.time
        self._unique_within_s = compared.unique_within_s
        # The latest event time that was trained on.
        self._event_ts_us = 0
        # The marks of the trained files, or None if the source is not read for training.
        self._trained: Mapping[str, FileMark] | None = None
        self._samples: TrainedSamples | None = None
        self._progress: dict[str, ReadProgress] = {}
        # The partitions that have been opened.
        self._parts: dict[str, FilePart] = {}
        # The names of the trained files that have no mark, by the name without its fingerprint.
        self._unmarked: Mapping[str, Sequence[str]] = {}
        self._lock = threading.Lock()

    def adopt(
        self,
        marks: Mapping[str, FileMark],
        trained_files: Collection[str],
        existing: Collection[str],
        event_ts_us: int,
    ) -> None:
        """Start checking against the marks of these partitions.

        trained_files, existing: The files that have offsets, and those that the source has now.
        """
        trained = furthest_marks(
            {FilePart.from_name(partition).file: mark} for partition, mark in marks.items()
        )
        unmarked = defaultdict(list)
        for name in set(trained_files).difference(trained):
            unmarked[parse_partition_name(name)[0]].append(name)

        with self._lock:
            self._trained = trained
            self._unmarked = unmarked
            self._event_ts_us = event_ts_us
            self._samples = None
            for name, progress in list(self._progress.items()):
                is_read_further_elsewhere = (
                    name in trained and progress.records < trained[name].records
                )
                if is_read_further_elsewhere or (name not in trained and name not in existing):
                    del self._progress[name]
            self._parts = {
                name: part for name, part in self._parts.items() if part.file in self._progress
            }

    def marks_at(self, positions: Mapping[str, int]) -> dict[str, FileMark]:
        """Return the marks of the partitions that were opened here and trained on up to these offsets."""
        with self._lock:
            opened = [
                (partition, part, self._progress.get(part.file))
                for partition, part in self._parts.items()
                if positions.get(partition)
            ]
        marks = {}
        for partition, part, progress in opened:
            if progress and (mark := progress.mark_at(part.records_read(positions[partition]))):
                marks[partition] = mark
        return marks

    def open(self, file: DataFile, begin: int, existing: Collection[str]) -> ReadProgress | None:
        """Check a partition's file, and return the progress through which to read it, or None outside training.

        existing: The files that the source has now.
        Raises SourceError if the part that was read has changed, or if a new file repeats trained records.
        """
        trained = self._trained
        if trained is None:
            return None

        part = FilePart.from_name(file.partition)
        is_begun = begin or file.trained_records or part.file in trained
        if not is_begun and part.file not in self._progress:
            self._check_records_are_new(file, trained, existing)

        with self._lock:
            self._parts[file.partition] = part
            if part.file not in self._progress:
                self._progress[part.file] = ReadProgress(self._columns, trained.get(part.file))
            progress = self._progress[part.file]
        progress.check_unchanged(file)
        return progress

    def _check_records_are_new(
        self, file: DataFile, trained: Mapping[str, FileMark], existing: Collection[str]
    ) -> None:
        if not self._columns:
            return

        title, _ = parse_partition_name(FilePart.from_name(file.partition).file)
        if any(name not in existing for name in self._unmarked.get(title, ())):
            logger.warning(
                "%s has replaced a file whose records the checkpoint cannot recognize, and is read from its start",
                file,
            )

        gone = trained.keys() - existing
        if self._time is None and not gone:
            return

        with self._lock:
            if self._samples is None:
                self._samples = TrainedSamples(self._trained or {})
            samples = self._samples
        if not samples:
            return

        for repeat in sorted(
            self._find_repeats(file, samples, None if gone else _SEARCHED_RECORDS)
        ):
            mark = samples.marks[repeat.name]
            trained_title, _ = parse_partition_name(repeat.name)
            if hive_values_differ(trained_title, file.path):
                continue

            problem = (
                f"{file} repeats records that the model was trained on from {display_name(repeat.name)}, and "
                "none of it was read. Keep only the new records in it, or train a new model in another store"
            )
            if self._time is not None and self._time.column in mark.columns:
                if self._unique_within_s is not None:
                    problem += ". The records are too old for source.unique.within"
                raise SourceError(file.partition, 0, problem)

            # Without event times, equal records may be new events, as in daily files with one row for each user.
            is_same_partition = hive_partition_values(title) == hive_partition_values(trained_title)
            is_export = mark.path == hash_path(file.path) or (repeat.is_whole and is_same_partition)
            if repeat.name in gone and is_export:
                problem += ". If they are new events, put the file into a subfolder of the source such as day=2"
                raise SourceError(file.partition, 0, problem)

    def _find_repeats(
        self, file: DataFile, samples: TrainedSamples, most: int | None
    ) -> set[Repeat]:
        """Return the trained files that a new one repeats, unless training would drop all its duplicates."""
        rows = self._read_rows(file, most)
        if self._time is None or self._unique_within_s is None:
            return samples.repeated_by(rows)

        # Only sorting closes the part of a new file with event times.
        is_sorted = FilePart.from_name(file.partition).end is not None
        events = RememberedEvents(
            self._time, self._unique_within_s, self._event_ts_us, is_sorted=is_sorted
        )
        repeats = samples.repeated_by(events.watch(rows))
        return repeats if events.has_forgotten else set()

    def _read_rows(self, file: DataFile, most: int | None) -> Iterator[pa.RecordBatch]:
        """Yield the rows that a file has now, or those of about its first `most` records."""
        unskimmed = replace(file, partition=in_file_order(file.partition), skim=None)
        chunks = self._reader.read(unskimmed, 0)
        try:
            for chunk in chunks:
                if chunk.is_idle_marker:
                    return
                yield chunk.columns
                if most is not None and chunk.span.end >= most:
                    return
        except MovedError:
            raise
        except SourceError:
            return  # training reads the records before the damage, and reports it
        finally:
            close_stream(chunks)
