"""A source that reads a Delta or Iceberg table and yields each row once, even if files are rewritten.

A live file belongs to the current version of the table. A Mask has one flag per row of a file, or is a single True
or False for all rows.

A file's name is its path in the table, which TableFile calls `partition`. A partition name, under which training
progress is saved, may add a fingerprint, a shuffled range or the suffix _AFTER to it. See _file_names().
"""

from __future__ import annotations

import re
import threading
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.record_sizes import MAX_RECORD_BYTES
from trilith.ingest.sources.file_access.fingerprint import parse_partition_name
from trilith.ingest.sources.file_access.parts import FilePart, in_file_order
from trilith.ingest.sources.file_access.table_logs import ICEBERG_DATA
from trilith.ingest.sources.formats.columnar import ParquetTable
from trilith.ingest.sources.ordering.shuffled import Shuffler
from trilith.ingest.sources.tables.reader import (
    LakeRowReader,
    LakeTableReader,
    MaskedFile,
    drop_skipped_rows,
)
from trilith.ingest.sources.tables.rewrites import RewriteTracker
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.events import chunks_for_lost_range
from trilith.ingest.stream.source import Source

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from trilith.base.arrays import I64
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.sources.ordering.shuffled import ShuffleRule
    from trilith.ingest.sources.tables.columns import Opener
    from trilith.ingest.sources.tables.lake_table import LakeTable, TableFile
    from trilith.ingest.sources.tables.rewrites import Mask
    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.skimming import Skim
    from trilith.model.assembly.event_time import EventTimeSpec

# A partition with this suffix skips the rows of its file up to an event time, in microseconds.
_AFTER = re.compile(r"~after-([0-9]+)$")


class TableSource(Source):
    """A source with one partition per data file of a Delta or Iceberg table. Thread-safe.

    select, opener: The columns to read, and the decoder of a Parquet file.
    ordered: A function that wraps the reader if files must be sorted.
    reopen: A function that reloads the table, called if a requested file is newer than `table`.
    """

    def __init__(
        self,
        table: LakeTable,
        select: Sequence[str],
        *,
        opener: Opener = ParquetTable,
        max_record_bytes: int = MAX_RECORD_BYTES,
        ordered: Callable[[Reader], Reader] = lambda reader: reader,
        event_time: EventTimeSpec | None = None,
        reopen: Callable[[], LakeTable | None] = lambda: None,
        shuffle: ShuffleRule | None = None,
    ) -> None:
        self._shuffler = Shuffler(shuffle)
        self._select = select
        self._opener = opener
        self._max_record_bytes = max_record_bytes
        self._ordered = ordered
        self._event_time = event_time
        self._reopen = reopen
        self._lock = threading.RLock()
        # Maps a file's name in the table to the partition name that earlier reads used for it.
        self._names: dict[str, str] = {}
        # The partitions of the replaced files that an earlier run read only in part.
        self._unfinished: list[str] = []
        # Notices for the user, which the next match_partitions() returns.
        self._notes: list[str] = []
        self._set_table(table, {})

    def partitions(self) -> Sequence[str]:
        """List the table's files, preceded by any replaced files that an earlier run did not finish reading."""
        names = self._names
        files = self._live_files
        unread = [name for name in files if name not in names]
        order = self._shuffler.choose_order(unread, names.values(), self._read_in_order)
        if order is not None:
            parts = (FilePart(name, 0, self._rows.count_records(files[name])) for name in unread)
            names = names | {
                part.file: self._shuffler.name_part(part, order).name for part in parts
            }
        return [*self._unfinished, *(names.get(name, name) for name in files)]

    def match_partitions(self, known: Collection[str]) -> list[str]:
        self._names = {**self._names, **{self._live_file_name(name): name for name in known}}
        notes = self._notes
        self._notes = []
        return notes

    def drifting_columns(self) -> Sequence[str]:
        return self._shuffler.drifting_columns(self.partitions(), self._read_in_order)

    def resume(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        """Record the trained offsets. With an event time, also plan how to read files that were rewritten since.

        Workers pass None as the time, because their partition names already say which records to read.
        """
        with self._lock:
            gone = {name for name in learned if self._live_file_name(name) not in self._live_files}
            if event_ts_us is None and gone == self._removed_partitions:
                return

            self._set_table(self._table, learned)
            if event_ts_us is not None:
                self._names = {self._live_file_name(name): name for name in learned}
                self._unfinished = self._find_unfinished_files() if gone else []
                if gone:
                    self._handle_lost_lineage(event_ts_us)

    def preview(self, partition: str) -> Iterator[EventChunk]:
        chunks = self._read_in_order(partition, 0)
        head = next(chunks, None)
        close_stream(chunks)
        if head is not None:
            yield head

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        return self.skim(partition, begin, None)

    def skim(self, partition: str, begin: int, skim: Skim | None) -> Iterator[EventChunk]:
        if in_file_order(partition) == partition:
            return self._read_in_order(partition, begin, skim)
        return self._shuffler.read(partition, begin, lambda: self._read_in_order(partition, 0))

    def _read_in_order(
        self, partition: str, begin: int, skim: Skim | None = None
    ) -> Iterator[EventChunk]:
        with self._lock:
            file, removed_at = self._resolve_file(partition, begin)
            is_read = file.records is not None and begin >= file.records
            if begin == file.records:
                return
            mask = False if is_read else self._skip_mask(partition, file, removed_at)
            skipped: I64 = self._table.deleted.get(file.partition, np.empty(0, np.int64))

        if mask is True:  # all rows are skipped, so only the offset advances
            yield from chunks_for_lost_range(
                partition, begin, self._rows.count_records(file), self._select
            )
            return
        if mask is not False:
            skipped = np.union1d(skipped, np.flatnonzero(mask))

        masked = MaskedFile(
            file.partition, file.path, file.filesystem, replace(file, skim=skim), skipped
        )
        chunks = self.reader.read(masked, begin)
        try:
            for chunk in map(drop_skipped_rows, chunks):
                yield chunk.with_partition_name(partition)
        finally:
            close_stream(chunks)

    def _set_table(self, table: LakeTable, learned: Mapping[str, int]) -> None:
        self._table = table
        self._trained_offsets = dict(learned)
        self._live_files = {file.partition: file for file in table.files}
        self._removed_partitions = {
            name for name in learned if self._live_file_name(name) not in self._live_files
        }

        # Maps a file's name in the table to the partition name under which its training progress was saved.
        self._trained_names = {
            file_name: name for name in self._removed_partitions for file_name in _file_names(name)
        }
        self._trained_names |= {self._live_file_name(name): name for name in learned}

        reader = LakeTableReader(table, self._select, self._opener, self._max_record_bytes)
        self.reader: Reader = self._ordered(reader)
        self._rows = LakeRowReader(table, self._select)
        self._rewrites = RewriteTracker(table, self._rows, self._trained_offset)

    def _trained_offset(self, name: str) -> int | None:
        """Return how many records of a file were trained on, or None if it was never read."""
        if name not in self._trained_names:
            return None
        return self._trained_offsets[self._trained_names[name]]

    def _live_file_name(self, partition: str) -> str:
        """Return the name of a partition's live file, or its first possible name if no live file matches."""
        names = _file_names(partition)
        return next((name for name in names if name in self._live_files), names[0])

    def _resolve_file(self, partition: str, begin: int) -> tuple[TableFile, int | None]:
        """Return a partition's file, and the index of the commit that removed the file from the table, or None."""
        located = self._find_file(partition)
        if located is None:  # the file may be newer than this version of the table
            try:
                self._set_table(self._reopen() or self._table, self._trained_offsets)
            except SourceSpecError as error:
                raise SourceError(partition, begin, str(error)) from error
            located = self._find_file(partition)

        if located is None:
            raise SourceError(
                partition, begin, "the table no longer has this file; its unread records are lost"
            )
        return located

    def _find_file(self, partition: str) -> tuple[TableFile, int | None] | None:
        file = self._live_files.get(self._live_file_name(partition))
        if file is not None:
            return file, None
        for name in _file_names(partition):
            removal = self._rewrites.history.find_removal(name)
            if removal is not None:
                removed_at, file = removal
                return file, removed_at
        return None

    def _skip_mask(self, partition: str, file: TableFile, removed_at: int | None) -> Mask:
        """Mark the rows to skip: those already trained on and, in a replaced file, those deleted from the table."""
        mask: Mask = False
        after = _AFTER.search(partition)
        if after and self._event_time is not None:
            mask = self._rows.event_time_mask(file, self._event_time, int(after[1]))
        elif self._removed_partitions:
            mask = self._rewrites.already_trained_mask(
                file.partition, -1 if removed_at is None else removed_at
            )
        if removed_at is None or mask is True:
            return mask
        return self._rewrites.deleted_row_mask(file, removed_at) | mask

    def _find_unfinished_files(self) -> list[str]:
        """Return the partitions of the partly read files that were replaced, but are still in storage.

        If such a file has left storage, add a notice if training has begun on a file that replaced it, unless that
        file skips rows by event time.
        """
        unfinished = set()
        for file, index in self._rewrites.unfinished_files():
            successors = (
                self._trained_names.get(added.partition)
                for added in self._rewrites.history[index].added
            )
            if self._rewrites.exists(file):
                unfinished.add(self._trained_names[file.partition])
            elif any(name and not _AFTER.search(name) for name in successors):
                self._notes.append(
                    f"{file} was deleted from storage after {self._trained_offset(file.partition)} of its {file.records} "
                    "records were trained on. The model may lack the others"
                )
        return sorted(unfinished)

    def _handle_lost_lineage(self, newest_us: int) -> None:
        """Avoid training twice on the rows of rewritten files whose originals are no longer in storage to compare with.

        Count the rows in these files up to the event time `newest_us`. If training read exactly that many rows from
        the originals, skip the counted rows. Otherwise, warn that rows may be trained on twice.
        """
        history = self._rewrites.history
        # These partitions were trained on, but no commit in the table's history removed their files, which are gone.
        lost = {
            name
            for name in self._removed_partitions
            if not any(map(history.find_removal, _file_names(name)))
        }

        files = []
        sources = set[str]()
        # Collect the unread files whose rows cannot be traced, and the trained partitions that they replaced. The
        # result is the same for all files of a commit, and is None if their rows can be traced.
        by_commit: dict[int | None, set[str] | None] = {}
        for name, file in self._live_files.items():
            if name in self._trained_names:
                continue
            index = history.find_adding_commit(name)
            if index not in by_commit:
                by_commit[index] = self._rewrites.untraceable_files(name, has_lost_files=bool(lost))
            replaced_files = by_commit[index]
            if replaced_files is not None:
                files.append(file)
                sources |= {self._trained_names[replaced] for replaced in replaced_files}
        if not files:
            return

        if self._event_time is not None:
            old_rows = sum(
                int(self._rows.event_time_mask(file, self._event_time, newest_us).sum())
                for file in files
            )
            if not old_rows:
                return
            trained_rows = sum(self._trained_offsets[name] for name in sources or lost)
            if old_rows == trained_rows:
                self._names |= {
                    file.partition: f"{file.partition}~after-{newest_us}" for file in files
                }
                self._notes.append(
                    f"Skipping {old_rows} rows in {len(files)} rewritten files of the table. The files that they replaced are no "
                    "longer in storage, but event times and row counts show that these rows were already trained on"
                )
                return

        self._notes.append(
            f"{len(files)} files of the table may hold rows that were already trained on, and the files that they replaced "
            "are no longer in storage. Rows that the table's statistics do not identify as old are trained on again. "
            "Train more often than the table is vacuumed or its snapshots expire, or set source.unique"
        )


def _file_names(partition: str) -> Sequence[str]:
    """List the names that a partition's file can have in the table.

    There are several, because an earlier run may have named the file differently. It may have read the table's
    folder or its subfolder `data` as plain files, or read the table at another location.
    """
    part = FilePart.from_name(_AFTER.sub("", partition))
    name, _fingerprint = parse_partition_name(part.file)
    within = name.rpartition(f"/{ICEBERG_DATA}/")[2]
    return name, f"{ICEBERG_DATA}/{name}", f"{ICEBERG_DATA}/{within}"
