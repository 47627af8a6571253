"""Detection of already trained rows in table files that were rewritten, as by compaction (docs/design/sources.md#lakehouse).

A commit rewrites files by removing them and adding others. Commits are numbered from the newest (0) to the oldest,
and `removed_at` is the number of the commit that removed a file. A row is old if it was trained on, and otherwise
new. The added rows are classified in the first of these ways that applies:

1. The log alone shows that all are old, or that all are new.
2. All files involved are still in storage, so the hashes of their rows are compared.
3. The logged minimums and maximums of the removed files identify the old rows, as far as they can.

If a commit only updates rows, the hashes cover only the columns that the job reads. A change to another column then
does not make a row new.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.sources.tables.history import CommitHistory
from trilith.ingest.sources.tables.row_values import combined_bounds, in_bounds, multiset_match_mask

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from trilith.base.arrays import U64, Bool
    from trilith.ingest.sources.tables.lake_table import LakeTable, TableFile
    from trilith.ingest.sources.tables.reader import LakeRowReader

    # One flag for each row of a file, or one for all of them.
    Mask = Bool | bool


@dataclass(slots=True)
class _Ancestry:
    """The commits (by index, oldest first) and the source files from which a rewritten file's rows came.

    `old` lists the source files that were already trained on, and `new` lists the others.
    """

    commits: list[int] = field(default_factory=list)
    old: list[TableFile] = field(default_factory=list)
    new: list[TableFile] = field(default_factory=list)


class RewriteTracker:
    """A tracker of which rows were already trained on when a table's files are rewritten. Not thread-safe.

    A partly read file that was replaced counts as trained on, because the rest of it is read first.

    position: A function that returns how many records of a file were trained on, or None if it was never
        read.
    """

    def __init__(
        self, table: LakeTable, rows: LakeRowReader, position: Callable[[str], int | None]
    ) -> None:
        self.history = CommitHistory(table, position)
        self._live_files = {file.partition: file for file in table.files}
        self._deleted = table.deleted
        self._rows = rows
        self._position = position
        self._exists: dict[str, bool] = {}
        # By commit: True if the log shows that all added rows were trained on, False if it shows that none were, and
        # None if the rows must be compared.
        self._uniform: dict[int, bool | None] = {}
        # For the commits whose rows were compared: each added file's mask of trained rows, by file name.
        self._masks: dict[int, Mapping[str, Bool]] = {}

    def already_trained_mask(self, name: str, after: int = -1) -> Mask:
        """Return a mask of a file's rows that were already trained on in the files that it replaced.

        after: Only commits older than this one may have added the file. -1 allows all commits.
        """
        index = self.history.find_adding_commit(name, after)
        if index is None:
            return False
        self._classify_commit(index)
        uniform = self._uniform[index]
        if uniform is not None:
            return uniform

        if index not in self._masks:
            ancestry = self._trace_ancestry(index)
            if self._is_in_storage(ancestry):
                for ancestor in ancestry.commits:
                    if not self._masks.get(ancestor):
                        self._masks[ancestor] = self._trained_mask_by_hashes(ancestor)
            else:
                self._masks[index] = self._trained_mask_by_stats(index, ancestry)
        return self._masks[index].get(name, False)

    def deleted_row_mask(self, file: TableFile, removed_at: int) -> Bool:
        """Mark the rows of a replaced file that the table no longer holds."""
        # Follow the file's rows through the later commits, which have lower indexes.
        names = {file.partition}
        is_updated = False
        for index in range(removed_at, -1, -1):
            commit = self.history[index]
            removed = names.intersection(other.partition for other in commit.removed)
            if removed:
                names = (names - removed) | {other.partition for other in commit.added}
                is_updated |= commit.is_update_only

        kept = _concat_hashes(
            np.delete(
                self._rows.hash_rows(self._live_files[name], only_selected=is_updated),
                self._deleted.get(name, []),
            )
            for name in names & self._live_files.keys()
        )
        return ~np.isin(self._rows.hash_rows(file, only_selected=is_updated), kept)

    def unfinished_files(self) -> Iterator[tuple[TableFile, int]]:
        """Yield each replaced file that was only partly trained on, with its removal commit's index."""
        for index in self.history.commit_indexes():
            for removed in self.history[index].removed:
                position = self._position(removed.partition)
                if position is None or removed.partition in self._live_files:
                    continue
                file = self.history.with_stats(removed, index)
                if file.records is None and not self.exists(file):
                    continue
                if position < self._rows.count_records(file):
                    yield file, index

    def untraceable_files(self, name: str, *, has_lost_files: bool) -> set[str] | None:
        """Return the trained files that were rewritten into file `name`, if their rows cannot be traced.

        Returns None if the file's already trained rows can be identified exactly. The set is empty if only lost
        files, whose names the log lacks, may have been rewritten into it.

        has_lost_files: Whether some files that were trained on are neither in the table's log nor in storage.
        """
        index = self.history.find_adding_commit(name)
        if index is None:
            return None
        self._classify_commit(index)
        if self._uniform[index]:
            return None

        commits = self._upstream_commits(index, follow=lambda _: True)
        read_files = set()
        for ancestor in commits:
            sources = (file.partition for file in self.history[ancestor].removed)
            read_files |= {source for source in sources if self._position(source) is not None}

        # An expired commit may have rewritten the lost files into this one.
        oldest_commit = commits[0]
        if has_lost_files and self.history.is_expired_summary(oldest_commit):
            return read_files

        is_exact = self._is_in_storage(self._trace_ancestry(index)) and all(
            self._is_trained(file, ancestor)
            for ancestor in commits
            for file in self.history[ancestor].removed
            if file.partition in read_files
        )
        return read_files if read_files and not is_exact else None

    def exists(self, file: TableFile) -> bool:
        """Return whether a file is still in storage."""
        if file.partition not in self._exists:
            is_live = file.partition in self._live_files
            self._exists[file.partition] = is_live or file.filesystem.isfile(file.path)
        return self._exists[file.partition]

    def _is_trained(self, file: TableFile, removed_at: int) -> bool:
        """Return whether a removed file was read to its end, or still can be."""
        position = self._position(file.partition)
        if position is None:
            return False
        records = self.history.with_stats(file, removed_at).records
        if (records is not None and position >= records) or self.exists(file):
            return True
        commit = self.history[removed_at]
        if records is not None or not commit.is_compaction:
            return False

        # The file's size is unknown, but a compaction adds as many records as it removes.
        read = sum(self._position(removed.partition) or 0 for removed in commit.removed)
        # An added file of unknown size counts negatively, so that the totals differ.
        written = sum(added.records or -read for added in commit.added)
        return read == written

    def _file_origin(self, file: TableFile, removed_at: int) -> bool | int:
        """Return True if a removed file was trained on, else the index of the commit that added it.

        Returns False for an untrained file if that commit is unknown.
        """
        if self._is_trained(file, removed_at):
            return True
        index = self.history.find_adding_commit(file.partition, removed_at)
        return False if index is None else index

    def _upstream_commits(self, index: int, follow: Callable[[int], bool]) -> list[int]:
        """List a commit and the earlier commits that wrote the files that it rewrote, oldest first.

        The search passes only through files that were not trained on, and through commits that `follow` accepts.
        """
        commits = {index}
        stack = [index]
        while stack:
            current = stack.pop()
            for file in self.history[current].removed:
                source = self._file_origin(file, current)
                if not isinstance(source, bool) and source not in commits and follow(source):
                    commits.add(source)
                    stack.append(source)
        return sorted(commits, reverse=True)

    def _trained_status(self, file: TableFile, removed_at: int) -> bool | None:
        """Return True if all rows of a removed file were trained on, False if none were, and None if some were."""
        source = self._file_origin(file, removed_at)
        return source if isinstance(source, bool) else self._uniform[source]

    def _classify_commit(self, index: int) -> None:
        """Use the table's log to find commits whose added rows are either all trained on or all new.

        This fills `_uniform` for the commit and its upstream commits. The oldest comes first, because each result
        depends on those of the commits that wrote the removed files.
        """
        if index in self._uniform:
            return
        for ancestor in self._upstream_commits(index, lambda other: other not in self._uniform):
            commit = self.history[ancestor]
            states = {self._trained_status(file, ancestor) for file in commit.removed}
            if states <= {False}:  # it removes only untrained files, or none at all
                self._uniform[ancestor] = False
            elif states == {True} and commit.is_copy_only:
                self._uniform[ancestor] = True
            else:
                self._uniform[ancestor] = None

    def _trace_ancestry(self, index: int) -> _Ancestry:
        """Follow a classified commit back to source files that are either wholly trained on or wholly new."""
        ancestry = _Ancestry(
            self._upstream_commits(index, lambda ancestor: self._uniform[ancestor] is None)
        )
        for ancestor in ancestry.commits:
            for file in self.history[ancestor].removed:
                state = self._trained_status(file, ancestor)
                if state is not None:
                    files = ancestry.old if state else ancestry.new
                    files.append(self.history.with_stats(file, ancestor))
        return ancestry

    def _is_in_storage(self, ancestry: _Ancestry) -> bool:
        commits = [self.history[index] for index in ancestry.commits]
        return all(
            self.exists(file) for commit in commits for file in (*commit.removed, *commit.added)
        )

    def _trained_mask_by_hashes(self, index: int) -> Mapping[str, Bool]:
        """Compare row hashes to mask the already trained rows in each file that a commit added."""
        commit = self.history[index]
        old = []
        new = []
        for file in commit.removed:
            hashes = self._rows.hash_rows(
                self.history.with_stats(file, index), commit.is_update_only
            )
            state = self._trained_status(file, index)
            mask = self.already_trained_mask(file.partition, index) if state is None else state
            trained = np.broadcast_to(mask, len(hashes))
            old.append(hashes[trained])
            new.append(hashes[~trained])

        per_file = [self._rows.hash_rows(file, commit.is_update_only) for file in commit.added]
        added = _concat_hashes(per_file)
        # Match the untrained rows first, so that a row with a trained duplicate is not lost.
        is_unmatched = ~multiset_match_mask(added, _concat_hashes(new))
        is_old = np.zeros_like(is_unmatched)
        is_old[is_unmatched] = multiset_match_mask(added[is_unmatched], _concat_hashes(old))

        file_ends = np.cumsum([len(hashes) for hashes in per_file])
        masks = np.split(is_old, file_ends[:-1])
        return {file.partition: mask for file, mask in zip(commit.added, masks, strict=True)}

    def _trained_mask_by_stats(self, index: int, ancestry: _Ancestry) -> Mapping[str, Bool]:
        """Use row counts and min/max values to mask the already trained rows in each added file."""
        commits = [self.history[ancestor] for ancestor in ancestry.commits]
        inserted = _sum_if_known([commit.inserted for commit in commits])
        new_rows = _sum_if_known([inserted, *(file.records for file in ancestry.new)])
        # An update can move a row out of the old bounds, where it looks like a new one.
        most_outside = _sum_if_known([new_rows, *(commit.updated for commit in commits)])

        only_copies = all(commit.is_copy_only for commit in commits)
        old_bounds = combined_bounds(ancestry.old)
        # Inserted and updated rows can have any values, so the new rows have bounds only if all commits just copy.
        new_bounds = combined_bounds(ancestry.new) if only_copies else {}
        may_be_old = {}
        may_be_new = {}
        for file in filter(self.exists, self.history[index].added):
            names = sorted({*old_bounds, *new_bounds}) or None  # None reads all columns
            pairs = [
                (in_bounds(rows, old_bounds), in_bounds(rows, new_bounds))
                for rows in self._rows.read(file, names)
            ]
            if pairs:
                may_be_old[file.partition] = np.concatenate([mask for mask, _ in pairs])
                may_be_new[file.partition] = np.concatenate([mask for _, mask in pairs])

        # The old bounds suffice if the rows outside them account for all new rows.
        outside = sum(int((~mask).sum()) for mask in may_be_old.values())
        if new_rows == 0 or outside == most_outside:
            return may_be_old
        # Otherwise a row counts as old only if it cannot be new. Empty bounds admit every row.
        return {name: mask & ~may_be_new[name] for name, mask in may_be_old.items()}


def _sum_if_known(counts: Sequence[int | None]) -> int | None:
    return None if None in counts else sum(filter(None, counts))


def _concat_hashes(hashes: Iterable[U64]) -> U64:
    return np.concatenate([np.empty(0, np.uint64), *hashes])
