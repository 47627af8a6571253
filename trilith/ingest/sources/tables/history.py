"""The commit history of a Delta or Iceberg table, loaded on demand and indexed by data file."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from functools import cached_property
from itertools import count
from typing import TYPE_CHECKING

from trilith.base.redaction import redact_text
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.tables.lake_table import Commit

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence

    from trilith.ingest.sources.tables.lake_table import LakeTable, TableFile


class CommitHistory:
    """A Delta or Iceberg table's commits by index, with 0 as the newest. Not thread-safe.

    The last entry is a synthetic commit that summarizes all commits that have expired from the table's log.
    `position` returns how many records of a file were trained on, or None if the file was never read.
    """

    def __init__(self, table: LakeTable, position: Callable[[str], int | None]) -> None:
        self._table = table
        self._position = position
        self._reset()

    def __getitem__(self, index: int) -> Commit:
        return self._commits[index]

    def commit_indexes(self) -> Iterator[int]:
        """Yield the index of every commit, newest first. Raises SourceError if the table's log is unreadable."""
        for index in count():
            if index == len(self._commits) and not self._load_next_commit():
                return
            yield index

    def is_expired_summary(self, index: int) -> bool:
        """Return whether `index` is the synthetic commit that summarizes all expired commits."""
        return self._is_complete and index == len(self._commits) - 1

    def find_adding_commit(self, name: str, after: int = -1) -> int | None:
        """Find the commit that added a file, among those older than commit `after`.

        The default of -1 searches all commits. Returns None if no commit added the file.
        """
        return self._next_commit_index(lambda: self._added.get(name, {}), after)

    def find_removal(self, name: str) -> tuple[int, TableFile] | None:
        """Return the index of the newest commit that removed a file, and the file's metadata, or None."""
        index = self._next_commit_index(lambda: self._removed.get(name, {}), after=-1)
        if index is None:
            return None
        return index, self.with_stats(self._removed[name][index], index)

    def with_stats(self, file: TableFile, removed_at: int) -> TableFile:
        """Return a removed file with the statistics that were logged when it was added."""
        if file.records is not None or self.is_expired_summary(removed_at):
            return file
        index = self.find_adding_commit(file.partition, removed_at)
        if index is None or self.is_expired_summary(index):
            return self._oldest_files_by_name.get(file.partition, file)
        return self._added[file.partition][index]

    @cached_property
    def _oldest_files_by_name(self) -> Mapping[str, TableFile]:
        try:
            return {file.partition: file for file in self._table.oldest_files()}
        except Exception as error:
            raise _unreadable_log_error(error) from error

    def _next_commit_index(
        self, known: Callable[[], Mapping[int, TableFile]], after: int
    ) -> int | None:
        """Load older commits until `known` has an index above `after`, and return that index or None."""
        while True:
            index = next((version for version in known() if version > after), None)
            if index is not None or not self._load_next_commit():
                return index

    def _reset(self) -> None:
        self._commits: list[Commit] = []
        # Both map a file name to the indexes of the commits that added or removed it, ascending, and its metadata.
        self._added: dict[str, dict[int, TableFile]] = defaultdict(dict)
        self._removed: dict[str, dict[int, TableFile]] = defaultdict(dict)
        # The table's files before the oldest loaded commit.
        self._earlier_files = {file.partition: file for file in self._table.files}
        self._remaining_commits = self._table.commits()
        self._is_complete = False

    def _load_next_commit(self) -> bool:
        """Index the next older commit, which may be split into several. Return False if none is left."""
        if self._is_complete:
            return False
        try:
            commit = next(self._remaining_commits, None)
            if commit is None:
                commit = self._expired_commits_summary()
                self._is_complete = True
        except Exception as error:  # the libraries raise errors of many kinds
            self._reset()
            raise _unreadable_log_error(error) from error

        for part in _split_by_partition(commit):
            index = len(self._commits)
            for file in part.added:
                self._added[file.partition][index] = file
                self._earlier_files.pop(file.partition, None)
            for file in part.removed:
                self._removed[file.partition][index] = file
                self._earlier_files[file.partition] = file
            self._commits.append(part)
        return True

    def _expired_commits_summary(self) -> Commit:
        """Return one commit in place of all expired ones.

        It adds the files that existed before the oldest retained commit. It removes the files that were read and
        are still in storage, but that the log no longer mentions.
        """
        mentioned = {*self._added, *self._earlier_files}
        stored = self._table.stored_files() if self._earlier_files else ()
        removed = [
            file
            for file in stored
            if file.partition not in mentioned and self._position(file.partition) is not None
        ]

        # Files that were already read take their share of repeated rows first.
        added = sorted(
            self._earlier_files.values(),
            key=lambda file: (self._position(file.partition) is None, file.partition),
        )
        return Commit(added, removed)


def _split_by_partition(commit: Commit) -> Sequence[Commit]:
    """Split a commit that only rewrites existing rows into one commit per table partition, if possible.

    A table partition consists of the files with the same partition values (`constants`). It is unrelated to
    `file.partition`, which is the file's name. The commit stays whole if its files have different layouts, or if
    it adds files to a table partition from which it removes none.
    """
    layouts = {file.layout for file in (*commit.added, *commit.removed)}
    if not commit.is_copy_only or len(layouts) != 1:
        return [commit]

    groups: dict[Hashable, tuple[list[TableFile], list[TableFile]]] = defaultdict(lambda: ([], []))
    for file in commit.added:
        added, _ = groups[frozenset(file.constants.items())]
        added.append(file)
    for file in commit.removed:
        _, removed = groups[frozenset(file.constants.items())]
        removed.append(file)

    if not all(removed for _, removed in groups.values()):
        return [commit]
    return [replace(commit, added=added, removed=removed) for added, removed in groups.values()]


def _unreadable_log_error(error: Exception) -> SourceError:
    return SourceError(
        "the table's log",
        0,
        f"cannot read the earlier commits that identify the new rows: {redact_text(str(error))}. Check the "
        "storage and run the job again",
    )
