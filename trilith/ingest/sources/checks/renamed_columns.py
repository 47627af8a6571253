"""Detection of columns that a file has under another name than the job and the other files."""

from __future__ import annotations

import difflib
import re
from typing import TYPE_CHECKING, NamedTuple

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.checks.missing_columns import find_missing_columns
from trilith.ingest.sources.file_access.constant_columns import hive_partition_values
from trilith.ingest.sources.file_access.files import DataFile
from trilith.ingest.stream.closing import close_stream

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from trilith.ingest.sources.file_access.reader import Reader

    # Returns a reader for the given columns.
    MakeReader = Callable[[list[str]], Reader]

# The difflib ratio from which two column names count as similar.
_SIMILAR = 0.75
_NO_LETTERS = re.compile(r"[\W_]+")
# Columns are compared by the values of this many first records.
_COMPARED_RECORDS = 2_000
# Two columns hold the same IDs if they share at least this many values, and this fraction of the smaller set.
_FEWEST_SHARED = 3
_SHARED_FRACTION = 0.1
# Unrelated columns often share such values.
_SMALL_NUMBER = re.compile(r"-?\d{1,2}(\.\d)?")
# The kinds of values by which a time or a label is recognized. A column has the first kind that fits all its values.
_KINDS = (
    re.compile(r"-?[01](\.0+)?|true|false|yes|no|[tfyn]"),
    re.compile(r"\d{9,19}(\.\d+)?|(19|20)\d{6}|.*\d+[-/. ]\w+[-/. ]\d+.*"),
    re.compile(r"-?\d*\.?\d+(e[-+]?\d+)?"),
)


class _Example(NamedTuple):
    """A file that has some column, and all columns of that file."""

    file: DataFile
    columns: frozenset[str]


class RenameFinder:
    """Finds the columns that stand in for those that a file lacks.

    A stand-in is a column that the job does not read, and that a file with the lacking column does not have. It has a
    similar name or the same IDs, or for a time or a label, the same kind of values. A column that was only added or
    dropped has no stand-in.

    select, keys: The columns that `reader` reads, and those of them that every record needs.
    files: Lists the source's files.
    make_reader: Reads further columns. Without it, only names are compared.
    optional: The columns that a source need not have in any file.
    """

    def __init__(
        self,
        reader: Reader,
        select: Sequence[str],
        keys: Collection[str],
        files: Callable[[], Sequence[DataFile]],
        make_reader: MakeReader | None = None,
        optional: Collection[str] = (),
    ) -> None:
        self._reader = reader
        self._select = select
        self._keys = keys
        self._files = files
        self._make_reader = make_reader
        self._optional = optional
        # An example for each column that was searched for, and the result of _is_lacking_everywhere().
        self._examples: dict[str, _Example | None] = {}
        self._lacking_everywhere: dict[str, bool] = {}
        # The results for each list of lacking columns and header, which thousands of files may share.
        self._stand_ins: dict[tuple[tuple[str, ...], tuple[str, ...]], dict[str, str]] = {}

    def find(self, file: DataFile, absent: Sequence[str]) -> dict[str, str]:
        """Return the stand-in of each of the `absent` columns that the file has under another name."""
        try:
            columns = tuple(self._reader.columns(file))
        except SourceError:  # reported when the file is read
            return {}
        present = {*columns, *hive_partition_values(file.path)}
        lacking = tuple(name for name in absent if name not in present)
        unused = [name for name in columns if name not in self._select]
        if not lacking or not unused:
            return {}

        if (lacking, columns) not in self._stand_ins:
            self._stand_ins[lacking, columns] = self._match(file, lacking, unused)
        stand_ins = self._stand_ins[lacking, columns]
        if not stand_ins:
            return {}
        # In JSON and TFRecord, a column may first appear in a later record.
        missing, _ = find_missing_columns([file], self._reader, stand_ins)
        return {name: stand_ins[name] for name in missing}

    def is_lookup_table(self, file: DataFile, shared: Sequence[str]) -> bool:
        """Return whether a file has one record for each value of a column in which the data's values recur."""
        for name, values in self._read_values(file, shared).items():
            example = self._find_example(name)
            if example is not None and len(set(values)) == len(values):
                usual = self._read_values(example.file, [name]).get(name, [])
                if len(set(usual)) < len(usual):
                    return True
        return False

    def _match(
        self, file: DataFile, lacking: Sequence[str], unused: Sequence[str]
    ) -> dict[str, str]:
        stand_ins: dict[str, str] = {}
        for name in lacking:
            example = self._find_example(name)
            beside = frozenset() if example is None else example.columns
            taken = beside.union(stand_ins.values())
            candidates = [column for column in unused if column not in taken]
            stand_in = find_similar_name(name, candidates)
            if stand_in is None and candidates and example is not None:
                stand_in = self._match_values(name, example.file, file, candidates)
            if stand_in is not None and (example or self._is_lacking_everywhere(name)):
                stand_ins[name] = stand_in
        return stand_ins

    def _is_lacking_everywhere(self, name: str) -> bool:
        """Return whether no file has a required column, as can happen if a followed folder was empty at first.

        Otherwise, a column without an example is too rare to tell which others accompany it.
        """
        if name in self._optional:
            return False
        if name not in self._lacking_everywhere:
            missing, _ = find_missing_columns(self._files(), self._reader, [name])
            self._lacking_everywhere[name] = bool(missing)
        return self._lacking_everywhere[name]

    def _match_values(
        self, name: str, example: DataFile, file: DataFile, candidates: Sequence[str]
    ) -> str | None:
        """Return the candidate whose values in `file` resemble those of the column `name` in `example`."""
        usual = self._read_values(example, [name]).get(name, [])
        kind = _kind_of(usual) if name in self._keys else None
        for candidate, values in self._read_values(file, candidates).items():
            if _share_ids(usual, values) or (kind is not None and kind == _kind_of(values)):
                return candidate
        return None

    def _find_example(self, name: str) -> _Example | None:
        """Return a file that has a column. The last file is tried early, as it has the columns that were added."""
        if self._examples.get(name) is None:
            files = self._files()
            # After a search of all files, only a new one can have the column.
            searched = files[-1:] if name in self._examples else [*files[:1], *reversed(files[1:])]
            self._examples[name] = None
            for file in searched:
                try:
                    columns = frozenset(self._reader.columns(file))
                except SourceError:
                    continue
                if name in columns:
                    self._examples[name] = _Example(file, columns)
                    break
        return self._examples[name]

    def _read_values(self, file: DataFile, names: Sequence[str]) -> Mapping[str, list[str]]:
        """Return the first values of some columns in lower case, without missing ones and unreadable columns."""
        if self._make_reader is None or not names:
            return {}
        plain = DataFile(file.partition, file.path, file.filesystem)
        chunks = self._make_reader(list(names)).read(plain, 0)
        try:
            chunk = next(chunks, None)
        except SourceError:
            return {}
        finally:
            close_stream(chunks)
        if chunk is None:
            return {}

        rows = chunk.columns.slice(0, _COMPARED_RECORDS)
        columns = {
            name: [
                str(value).lower() for value in rows[name].to_pylist() if value not in (None, "")
            ]
            for name in names
            if name in rows.schema.names
        }
        return {name: values for name, values in columns.items() if values}


def _kind_of(values: Sequence[str]) -> re.Pattern[str] | None:
    return next((kind for kind in _KINDS if values and all(map(kind.fullmatch, values))), None)


def _share_ids(first: Sequence[str], other: Sequence[str]) -> bool:
    shared = [value for value in set(first) & set(other) if not _SMALL_NUMBER.fullmatch(value)]
    fewest_distinct = min(len(set(first)), len(set(other)))
    return len(shared) >= max(_FEWEST_SHARED, _SHARED_FRACTION * fewest_distinct)


def find_similar_name(name: str, others: Sequence[str]) -> str | None:
    """Return the name in `others` that probably means `name`, such as userId or user_id for user."""
    normalized = _normalize_name(name)
    by_letters = {_normalize_name(other): other for other in reversed(others)}
    # Prefer an equal name, then the shortest that shares a start or end, and then the most similar one.
    if normalized in by_letters:
        return by_letters[normalized]

    overlapping = [
        letters
        for letters in by_letters
        if _starts_or_ends_with(letters, normalized) or _starts_or_ends_with(normalized, letters)
    ]
    nearest = overlapping or difflib.get_close_matches(normalized, by_letters, 1, _SIMILAR)
    return by_letters[min(nearest, key=len)] if nearest else None


def _starts_or_ends_with(name: str, short: str) -> bool:
    return len(short) > 2 and (name.startswith(short) or name.endswith(short))


def _normalize_name(name: str) -> str:
    return _NO_LETTERS.sub("", name).casefold()
