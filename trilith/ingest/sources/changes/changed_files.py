"""The rule that no file may change or repeat the records that were trained on (docs/design/sources.md#changed-files)."""

from __future__ import annotations

import logging
import threading
from collections import defaultdict
from typing import TYPE_CHECKING

from trilith.ingest.sources.changes.compared_records import ComparedColumns
from trilith.ingest.sources.changes.new_files import NewFileCheck
from trilith.ingest.sources.changes.read_progress import ReadProgress
from trilith.ingest.sources.file_access.fingerprint import parse_partition_name
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.stream.file_marks import furthest_marks

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.stream.file_marks import FileMark

__all__ = ["NOT_COMPARED", "ChangeCheck", "ComparedColumns"]

logger = logging.getLogger(__name__)

NOT_COMPARED = ComparedColumns()


class ChangeCheck:
    """The checks of a source's files against the marks of training. Thread-safe.

    Files are named by the partition of the whole file (FilePart.file).
    """

    def __init__(self, reader: Reader, compared: ComparedColumns) -> None:
        self._reader = reader
        self._compared = compared
        # The marks of the trained files, or None if the source is not read for training.
        self._trained: Mapping[str, FileMark] | None = None
        self._new_files = NewFileCheck(reader, compared, {}, 0)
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
            self._new_files = NewFileCheck(self._reader, self._compared, trained, event_ts_us)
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

    def open(
        self, file: DataFile, begin: int, existing: Mapping[str, DataFile]
    ) -> ReadProgress | None:
        """Check a partition's file, and return the progress through which to read it, or None outside training.

        existing: The files that the source has now, in natural order.
        Raises SourceError if the part that was read has changed, or if a new file repeats the records of another.
        """
        trained = self._trained
        if trained is None:
            return None

        part = FilePart.from_name(file.partition)
        is_begun = begin or file.trained_records or part.file in trained
        if self._compared.names and not is_begun and part.file not in self._progress:
            self._warn_if_unmarked_file_is_replaced(file, existing)
            self._new_files.check(file, existing)

        with self._lock:
            self._parts[file.partition] = part
            if part.file not in self._progress:
                self._progress[part.file] = ReadProgress(
                    self._compared.sampled,
                    trained.get(part.file),
                    self._new_files.take_parsed(part.file),
                )
            progress = self._progress[part.file]
        progress.check_unchanged(file)
        return progress

    def _warn_if_unmarked_file_is_replaced(self, file: DataFile, existing: Collection[str]) -> None:
        title, _ = parse_partition_name(FilePart.from_name(file.partition).file)
        if any(name not in existing for name in self._unmarked.get(title, ())):
            logger.warning(
                "%s has replaced a file whose records the checkpoint cannot recognize, and is read from its start",
                file,
            )
