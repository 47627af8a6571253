"""Skipping of unrelated files in a data folder, and rejection of data files with renamed columns."""

from __future__ import annotations

import logging
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.types as pt

from trilith.ingest.errors import CutShortError, MovedError, SourceError
from trilith.ingest.sources.checks.missing_columns import find_missing_columns
from trilith.ingest.sources.checks.renamed_columns import RenameFinder, find_similar_name
from trilith.ingest.sources.file_access.constant_columns import hive_partition_values
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.events import idle_marker_chunk
from trilith.ingest.stream.source import BEYOND

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

    from trilith.ingest.sources.checks.renamed_columns import MakeReader
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.stream.events import EventChunk

logger = logging.getLogger(__name__)

# This many skipped files are logged by name. After that, only their count is logged occasionally.
_MOST_NAMED = 10
_MOST_COLUMNS = 12
# A file has renamed columns, and is not unrelated, if this fraction has similar names.
_RENAMED_SHARE = 0.5
# The suffixes of checksum files that accompany a data file, such as day-1.csv.md5.
_CHECKSUMS = (".crc", ".md5", ".sha1", ".sha256", ".sha512", ".asc", ".sig")
# The key of the schema metadata in which head() attaches a warning.
_NOTE = b"trilith.note"


class RelatedFilesReader:
    """A reader wrapper that skips, with one warning each, the files that do not belong to the data set.

    A file is unrelated if it has neither time nor label under any name, or is unreadable and has another suffix. A
    corrupt data file is still an error, as are a folder without any data file and a file with renamed columns.

    select, keys: The columns that the inner reader reads, and those of them that every record needs.
    files: Lists the files among which to find a typical data file. Called only when needed.
    make_reader, optional: See RenameFinder.
    """

    def __init__(
        self,
        reader: Reader,
        select: Sequence[str],
        keys: Sequence[str],
        files: Callable[[], Sequence[DataFile]],
        make_reader: MakeReader | None = None,
        optional: Collection[str] = (),
    ) -> None:
        self._reader = reader
        self._select = tuple(select)
        self._keys = frozenset(keys)
        self._files = files
        self._renames = RenameFinder(reader, self._select, self._keys, files, make_reader, optional)
        self._data_suffix: str | None = None
        self._unrelated_files: set[str] = set()

    def columns(self, file: DataFile) -> Sequence[str]:
        return self._reader.columns(file)

    def head(self, file: DataFile) -> EventChunk | None:
        """Return a file's first records, with any warning about renamed columns attached (see attached_rename_warning).

        An unrelated file gives an idle marker, and an empty file None. Selected columns that the file lacks are null.
        """
        try:
            chunk = self._reader.head(file)
        except MovedError:
            raise
        except SourceError:
            if self._is_unrelated(file):
                return idle_marker_chunk(file.partition, 0)
            raise

        if chunk is None or chunk.is_idle_marker:
            return chunk
        absent = self._absent_columns(file, chunk)
        if not absent:
            return chunk
        if self._may_be_unrelated(chunk, absent) and self._is_unrelated(file):
            return idle_marker_chunk(file.partition, 0)
        if len(absent) == len(self._select):
            next(self._reader.read(file, 0), None)  # raises an explanatory error

        columns = dict(zip(chunk.columns.schema.names, chunk.columns.columns, strict=True))
        columns |= {
            name: pa.nulls(chunk.columns.num_rows) for name in absent if name not in columns
        }
        whole = pa.RecordBatch.from_pydict(columns)
        if not file.trained_records and (note := self._describe_renames(file, absent)):
            whole = whole.replace_schema_metadata({_NOTE: note.encode()})
        return replace(chunk, columns=whole)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        chunks = self._reader.read(file, begin)
        try:
            # The first records show the file's columns. A followed file may have none after `begin` yet.
            while (first := self._first_chunk(file, begin, chunks)) and first.is_idle_marker:
                yield first
            if first is None:
                return

            problem = self._describe_renames(file, self._absent_columns(file, first))
            for chunk in chain([first], chunks):
                # Records that were trained on under the old names may stay in the folder.
                if problem and chunk.span.end > file.trained_records:
                    raise SourceError(file.partition, chunk.span.begin, problem)
                yield chunk
        finally:
            close_stream(chunks)

    def _first_chunk(
        self, file: DataFile, begin: int, chunks: Iterator[EventChunk]
    ) -> EventChunk | None:
        """Return the next of `chunks`, or None if there is none or the file is skipped as unrelated."""
        try:
            first = next(chunks, None)
        except CutShortError, MovedError:
            raise
        except SourceError:
            if not self._is_unrelated(file):
                raise
            self._skip_file(file, begin)
            return None

        if first is None or first.is_idle_marker:
            return first
        absent = self._absent_columns(file, first)
        if absent and self._may_be_unrelated(first, absent) and self._is_unrelated(file):
            self._skip_file(file, begin)
            return None
        return first

    def _absent_columns(self, file: DataFile, chunk: EventChunk) -> tuple[str, ...]:
        """Return the selected columns that a chunk lacks, or that have the null type because no record has them."""
        schema = file.complete(chunk.columns.slice(0, 0)).schema
        present = {
            name
            for name, kind in zip(schema.names, schema.types, strict=True)
            if not pt.is_null(kind)
        }
        return tuple(name for name in self._select if name not in present)

    def _may_be_unrelated(self, chunk: EventChunk, absent: Sequence[str]) -> bool:
        return self._keys.issubset(absent) or not chunk.columns.num_rows

    def _is_unrelated(self, file: DataFile) -> bool:
        """Return whether a file is not part of the data set. Without a typical file to compare with, none is.

        A file belongs to the data set if it has a key column, has all of them under other names, seems to lack its
        header, or has similar names for enough of the wanted columns. A file without readable columns belongs to it
        if it has the typical suffix.
        """
        data_suffix = self._find_data_suffix()
        if data_suffix is None:
            return False

        path_columns = hive_partition_values(file.path)
        wanted = [name for name in self._select if name not in path_columns]
        # The keys are the time and label columns. If the job lacks one, any wanted column marks a data file.
        lacks_time_or_label = len(self._keys) < 2
        if lacks_time_or_label and self._has_any_column(file, wanted):
            return False  # labels may be sparse, and ruling them out in JSON takes a full read

        missing, file_columns = find_missing_columns([file], self._reader, wanted)
        if not file_columns:
            return file.format_suffix != data_suffix
        present = set(wanted).difference(missing)
        has_key = bool(present) if lacks_time_or_label else bool(present & self._keys)
        if has_key:
            return False
        if len(file_columns) >= len(wanted) and any(map(_looks_like_number, file_columns)):
            return False  # a data file without its header
        similar = [name for name in missing if find_similar_name(name, file_columns)]
        if len(similar) >= _RENAMED_SHARE * len(wanted):
            return False
        return not self._has_renamed_keys(file, missing, sorted(present))

    def _has_renamed_keys(
        self, file: DataFile, missing: Sequence[str], present: Sequence[str]
    ) -> bool:
        """Return whether a file without any key column holds events, whose keys have other names."""
        renamed = self._renames.find(file, missing).keys()
        # Many tables have a flag or a number, so one stand-in proves nothing.
        if len(renamed) < 2 or not self._keys.intersection(missing) <= renamed:
            return False
        # A table of items may have a date and a flag too.
        has_all_columns = len(present) > 1 and len(renamed) == len(missing)
        return has_all_columns or not self._renames.is_lookup_table(file, present)

    def _has_any_column(self, file: DataFile, wanted: Sequence[str]) -> bool:
        try:
            return not set(wanted).isdisjoint(self._reader.columns(file))
        except SourceError:
            return False

    def _skip_file(self, file: DataFile, begin: int) -> None:
        """Warn once that an unrelated file is skipped. Raises CutShortError to a caller that counts its records."""
        if file.path not in self._unrelated_files:
            self._unrelated_files.add(file.path)
            count = len(self._unrelated_files)
            if count <= _MOST_NAMED:
                logger.warning("%s", self._unrelated_reason(file))
            elif str(count).strip("0") == "1":  # a power of ten
                logger.warning("skipped %d files so far that are not part of the data set", count)
        if begin >= BEYOND:
            raise CutShortError(file.partition, begin, str(file), 0)

    def _unrelated_reason(self, file: DataFile) -> str:
        try:
            names = self._reader.columns(file)
        except SourceError:
            names = ()
        wanted = _format_names([name for name in self._select if name in self._keys])
        why = (
            f"it has no column {wanted}; it has {_format_names(names)}"
            if names
            else "it contains no records"
        )
        return f"{file} is not part of the data set and is skipped: {why}"

    def _describe_renames(self, file: DataFile, absent: Sequence[str]) -> str:
        """Return the problem if some absent columns appear to have been renamed, or else an empty string."""
        renames = self._renames.find(file, absent) if absent else {}
        if not renames:
            return ""
        return (
            f"{file} has no column {', '.join(renames)}; it has {', '.join(renames.values())}, which "
            "training would ignore. Use the same column names in all files. If a column was dropped on purpose, "
            "keep it without values, and if the file is not part of the data, start its name with _"
        )

    def _find_data_suffix(self) -> str | None:
        """Return the suffix of the first file that has a key column, or None if no file has one yet."""
        if self._data_suffix is None:
            for file in self._files():
                try:
                    names = self._reader.columns(file)
                except SourceError:
                    continue
                if self._keys.intersection(names):
                    self._data_suffix = file.format_suffix
                    break
        return self._data_suffix


class DataFileFinder:
    """A callable that lists a path's files without their checksum files, which it warns about once.

    companions: The suffixes of the files that a reader opens together with a data file, which are not listed either.
    """

    def __init__(self, url: str, companions: tuple[str, ...] = ()) -> None:
        self._url = url
        self._companions = companions
        self._has_reported = False

    def __call__(self) -> Sequence[DataFile]:
        files = self._without_companions(find_files(self._url))
        suspects = [file for file in files if file.path.endswith(_CHECKSUMS)]
        if not suspects:
            return files
        present = {file.path for file in files}
        checksums = {file.path for file in suspects if file.path.rpartition(".")[0] in present}
        if checksums and not self._has_reported:
            self._has_reported = True
            logger.warning(
                "skipping %d checksum files, such as %s",
                len(checksums),
                next(file for file in suspects if file.path in checksums),
            )
        return [file for file in files if file.path not in checksums]

    def _without_companions(self, files: Sequence[DataFile]) -> Sequence[DataFile]:
        if not self._companions:
            return files

        # Both a.txt.query and a.txt.gz.query belong to a.txt.gz.
        owners = {file.path for file in files} | {_uncompressed_path(file) for file in files}
        companions = {owner + suffix for owner in owners for suffix in self._companions}
        return [file for file in files if _uncompressed_path(file) not in companions]


def _uncompressed_path(file: DataFile) -> str:
    """Return a file's path without the suffix of its compression, such as a.txt for a.txt.gz."""
    return file.path.rpartition(".")[0] if file.codec else file.path


def attached_rename_warning(head: EventChunk) -> str | None:
    """Return the warning about renamed columns that is attached to a chunk, if any, for the caller to show."""
    encoded = (head.columns.schema.metadata or {}).get(_NOTE)
    return None if encoded is None else encoded.decode()


def _looks_like_number(name: str) -> bool:
    """Return whether a supposed column name is a number, which suggests that the file has no header."""
    try:
        float(name)
    except ValueError:
        return False
    return True


def _format_names(names: Sequence[str]) -> str:
    shown = ", ".join(names[:_MOST_COLUMNS])
    return shown if len(names) <= _MOST_COLUMNS else f"{shown}, …"
