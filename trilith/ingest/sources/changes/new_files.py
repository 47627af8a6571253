"""The rule that a new file must not repeat the records of another file (docs/design/sources.md#changed-files)."""

from __future__ import annotations

import math
import threading
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain, dropwhile
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.errors import MovedError, SourceError
from trilith.ingest.sources.changes.compared_records import ComparedRecords
from trilith.ingest.sources.changes.remembered_events import has_forgotten_events
from trilith.ingest.sources.changes.repeated_records import TrainedSamples
from trilith.ingest.sources.changes.shared_records import are_exports_of_one_log
from trilith.ingest.sources.file_access.constant_columns import (
    hive_partition_values,
    hive_values_differ,
)
from trilith.ingest.sources.file_access.fingerprint import parse_partition_name
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.stream.file_marks import FileMark, hash_path
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64, Bool
    from trilith.ingest.sources.changes.compared_records import (
        ComparedColumns,
        FileStart,
        ParsedFile,
    )
    from trilith.ingest.sources.changes.repeated_records import Repeat
    from trilith.ingest.sources.changes.shared_records import HashedRecords
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader

# Exports of one log have similar names. A file is compared with this many untrained files on each side of it, so that
# the time is linear in the number of files.
_NEIGHBORS = 32
# Files are usually opened in name order, so the first records of this many files serve both their own checks and
# those of their neighbors.
_MOST_STARTS = 4 * _NEIGHBORS
# Searching all of each file would parse the data of a first run twice. So the search for untrained files covers this
# many first records, and goes on only if event times show that another file begins later within this one.
_SEARCHED_RECORDS = 1 << 15
# Daily files with one row for each user may all match each other's samples, so only this many are compared in full.
_MOST_FULL_COMPARISONS = 2

_TOO_OLD = ". The records are too old for source.unique.within"
_MAY_BE_NEW = ". If they are new events, put the file into a subfolder of the source such as day=2"


class _Untrained(NamedTuple):
    """The names of the untrained files among the `existing` ones, and the index of each name."""

    existing: Mapping[str, DataFile]
    names: Sequence[str]
    indices: Mapping[str, int]


class NewFileCheck:
    """The comparison of new files with the trained files, and with each other. Thread-safe.

    Files are named by the partition of the whole file (FilePart.file).
    """

    def __init__(
        self,
        reader: Reader,
        compared: ComparedColumns,
        trained: Mapping[str, FileMark],
        event_ts_us: int,
    ) -> None:
        """Compare with the marks of the `trained` files. `event_ts_us` is the latest event time that was trained on."""
        self._records = ComparedRecords(reader, compared)
        self._compared = compared
        self._trained = trained
        self._event_ts_us = event_ts_us
        self._samples: TrainedSamples | None = None
        self._untrained = _Untrained({}, [], {})
        # The first records of the latest files that were compared, oldest first.
        self._starts: dict[str, FileStart] = {}
        self._starts_lock = threading.Lock()
        # The sample of every file that was compared, because files that overlap in time are opened in any order.
        self._heads: dict[str, HashedRecords] = {}

    def check(self, file: DataFile, existing: Mapping[str, DataFile]) -> None:
        """Raise SourceError if a file repeats records. `existing` has the source's files, in natural order."""
        self._check_against_trained(file, existing)
        self._check_against_untrained(file, existing)

    def take_parsed(self, name: str) -> ParsedFile | None:
        """Return a file's chunks once, if a check has parsed all of them."""
        start = self._starts.get(name)
        if start is None:
            return None
        parsed, start.parsed = start.parsed, None
        return parsed

    def _trained_samples(self, existing: Mapping[str, DataFile]) -> TrainedSamples:
        """Return the samples of the trained files. An unfinished file's last records are sampled now."""
        if self._samples is None:
            marks = dict(self._trained)
            for name, mark in self._trained.items():
                if name in existing and not mark.tail and mark.columns == self._compared.sampled:
                    with suppress(MovedError):
                        tail = self._records.tail(existing[name])
                        marks[name] = mark._replace(tail=tail.hashes.tobytes())
            self._samples = TrainedSamples(marks)
        return self._samples

    def _check_against_trained(self, file: DataFile, existing: Mapping[str, DataFile]) -> None:
        samples = self._trained_samples(existing)
        if not samples:
            return
        repeats = [
            repeat
            for repeat in sorted(samples.repeated_by(self._records.rows(file)))
            if not hive_values_differ(parse_partition_name(repeat.name)[0], file.path)
        ]
        if not repeats or self._drops_trained_duplicates(file, repeats):
            return

        for repeat in repeats:
            if self._compared.identifying in self._trained[repeat.name].columns:
                raise _trained_error(file, repeat.name, self._advice())

        # Without event times, equal records may be new events, as in daily files with one row for each user.
        for repeat in repeats:
            if repeat.name not in existing and self._takes_place_of(file, repeat):
                raise _trained_error(file, repeat.name, _MAY_BE_NEW)
        if original := self._find_original(file, repeats, existing):
            raise _trained_error(file, original, _MAY_BE_NEW)

    def _takes_place_of(self, file: DataFile, repeat: Repeat) -> bool:
        """Return whether a file has the path of a deleted one, or all its sampled records."""
        if self._trained[repeat.name].path == hash_path(file.path):
            return True
        return repeat.is_whole and _is_same_partition(file, repeat.name)

    def _drops_trained_duplicates(self, file: DataFile, repeats: Iterable[Repeat]) -> bool:
        """Return whether source.unique still remembers every trained record that the file may repeat."""
        if self._compared.unique_within_records is None:
            return self._is_within_window(file, repeated_until_us=self._event_ts_us)

        # The marks are in the order in which their files were begun.
        repeated = {repeat.name for repeat in repeats}
        since_first = dropwhile(lambda name: name not in repeated, self._trained)
        distance = sum(self._trained[name].records for name in since_first)
        return distance + self._records.count(file) <= self._compared.unique_within_records

    def _check_against_untrained(self, file: DataFile, existing: Mapping[str, DataFile]) -> None:
        heads = self._neighbor_heads(file, existing)
        if not heads:
            return
        start = self._start_of(_name_of(file), file)
        if start.is_whole_file and not _may_contain(start.records, list(heads.values())):
            return

        rows = self._rows_up_to_heads(file, start, heads.values())
        if (first_rows := next(rows, None)) is None:
            return

        columns = self._compared.sampled
        samples = TrainedSamples(
            {
                name: FileMark(0, 0, 0, 0, columns, head.hashes.tobytes())
                for name, head in heads.items()
            }
        )
        repeats = samples.repeated_by(chain([first_rows], rows))
        original = self._find_original(file, sorted(repeats), existing)
        if original is None or self._drops_untrained_duplicates(file, original, existing):
            return
        raise SourceError(
            file.partition,
            0,
            f"{file} repeats records of {existing[original]}, and none of it was read. Remove one of the two files, "
            f"or the records that they share{self._advice()}",
        )

    def _drops_untrained_duplicates(
        self, file: DataFile, original: str, existing: Mapping[str, DataFile]
    ) -> bool:
        """Return whether source.unique will remember the records of one file until training reaches the other."""
        if self._compared.unique_within_records is None:
            # The merge brings equal times together, so only a file's own disorder can separate duplicates.
            return self._is_within_window(file, repeated_until_us=None)

        names = list(existing)
        first, last = sorted(map(names.index, (_name_of(file), original)))
        distance = sum(self._records.count(existing[name]) for name in names[first : last + 1])
        return distance <= self._compared.unique_within_records

    def _is_within_window(self, file: DataFile, *, repeated_until_us: int | None) -> bool:
        within_s = self._compared.unique_within_s
        if within_s is None:
            return False
        times_us = map(self._records.times_us, self._records.rows(file))
        return not has_forgotten_events(
            times_us, within_s, self._event_ts_us, repeated_until_us=repeated_until_us
        )

    def _start_of(self, name: str, file: DataFile) -> FileStart:
        """Return a file's first records, which are parsed once for its own check and those of its neighbors."""
        if (start := self._starts.get(name)) is not None:
            return start

        start = self._records.start(replace(file, partition=name))
        with self._starts_lock:
            self._heads[name] = start.head
            self._starts[name] = start
            if len(self._starts) > _MOST_STARTS:
                del self._starts[next(iter(self._starts))]
        return start

    def _neighbors(self, name: str, existing: Mapping[str, DataFile]) -> list[str]:
        """Return the untrained files whose names are next to this one, in the same subfolders such as day=2."""
        untrained = self._untrained
        if untrained.existing is not existing:
            names = [other for other in existing if other not in self._trained]
            indices = {other: index for index, other in enumerate(names)}
            untrained = self._untrained = _Untrained(existing, names, indices)
            with self._starts_lock:
                self._heads = {other: self._heads[other] for other in self._heads.keys() & indices}

        index = untrained.indices.get(name)
        if index is None:
            return []
        nearby = untrained.names[max(index - _NEIGHBORS, 0) : index + _NEIGHBORS + 1]
        partition = _hive_values(name)
        return [other for other in nearby if other != name and _hive_values(other) == partition]

    def _neighbor_heads(
        self, file: DataFile, existing: Mapping[str, DataFile]
    ) -> dict[str, HashedRecords]:
        """Return the samples of the first records of a file's neighbors."""
        heads = {}
        for other in self._neighbors(_name_of(file), existing):
            try:
                head = self._heads.get(other) or self._start_of(other, existing[other]).head
            except MovedError:
                continue  # it is compared with this file when it is found again
            if len(head.hashes):
                heads[other] = head
        return heads

    def _rows_up_to_heads(
        self, file: DataFile, start: FileStart, heads: Iterable[HashedRecords]
    ) -> Iterator[pa.RecordBatch]:
        """Yield a file's first rows, and further ones until it has passed the event times of the heads within it.

        Yields nothing if all heads are outside the period from the file's first records to its last ones.
        """
        wanted_us = np.concatenate([head.times_us for head in heads])
        wanted_us = wanted_us[wanted_us > 0]
        if len(wanted_us) and not start.is_whole_file:
            whole_period = _Period()
            whole_period.add(start.records.times_us)
            whole_period.add(self._records.tail(file).times_us)
            wanted_us = wanted_us[whole_period.covers(wanted_us)]
            if not len(wanted_us):
                return

        period = _Period()
        for rows in self._records.rows(file, end=_SEARCHED_RECORDS):
            period.add(self._records.times_us(rows))
            yield rows

        wanted_us = wanted_us[~period.covers(wanted_us)]
        if start.is_whole_file or not len(wanted_us):
            return
        for rows in self._records.rows(file, _SEARCHED_RECORDS):
            yield rows
            period.add(self._records.times_us(rows))
            if period.has_passed(wanted_us):
                return

    def _find_original(
        self, file: DataFile, repeats: Sequence[Repeat], existing: Mapping[str, DataFile]
    ) -> str | None:
        """Return a file among the `repeats` that a full comparison shows to be an export of the same log."""
        # The shortest run that is rare enough tolerates the most differences in order.
        run_lengths: dict[str, int] = {}
        for repeat in repeats:
            is_comparable = repeat.name in existing and _is_same_partition(file, repeat.name)
            # With event times, late rows may be among the sampled ones.
            is_likely = repeat.has_whole_sample or self._compared.time is not None
            if is_comparable and is_likely:
                shortest = run_lengths.get(repeat.name, repeat.run_length)
                run_lengths[repeat.name] = min(shortest, repeat.run_length)
        if not run_lengths or self._records.may_be_equal_by_chance(file):
            return None

        ranks = {name: rank for rank, name in enumerate(existing)}
        own_rank = ranks.get(_name_of(file), len(ranks))
        nearest = sorted(run_lengths, key=lambda name: abs(ranks[name] - own_rank))
        records = self._records.in_full(file)
        for name in nearest[:_MOST_FULL_COMPARISONS]:
            with suppress(MovedError):
                other = self._records.in_full(existing[name])
                is_export = are_exports_of_one_log(records, other, run_lengths[name])
                if is_export and not self._records.may_be_equal_by_chance(existing[name]):
                    return name
        return None

    def _advice(self) -> str:
        compared = self._compared
        if compared.unique_within_s is not None or compared.unique_within_records is not None:
            return _TOO_OLD
        return _MAY_BE_NEW if compared.time is None else ""


@dataclass(slots=True)
class _Period:
    """The earliest and the latest of some event times. It is empty at first."""

    begin_us: float = math.inf
    end_us: float = -math.inf

    def add(self, times_us: I64) -> None:
        valid_us = times_us[times_us > 0]
        if len(valid_us):
            self.begin_us = min(self.begin_us, int(valid_us.min()))
            self.end_us = max(self.end_us, int(valid_us.max()))

    def covers(self, times_us: I64) -> Bool:
        return (times_us >= self.begin_us) & (times_us <= self.end_us)

    def has_passed(self, times_us: I64) -> bool:
        """Return whether all times are inside the period. Further records may share the times at its ends."""
        return bool(self.begin_us < times_us.min() and times_us.max() < self.end_us)


def _may_contain(records: HashedRecords, heads: Sequence[HashedRecords]) -> bool:
    """Return whether the records include a quarter of some head. A repeat needs half of its distinct records."""
    if not len(records.hashes):
        return False
    hashes = np.sort(records.hashes)
    wanted = np.concatenate([head.hashes for head in heads])
    is_found = hashes.take(hashes.searchsorted(wanted), mode="clip") == wanted

    lengths = np.array([len(head.hashes) for head in heads])
    matches = np.add.reduceat(is_found, lengths.cumsum() - lengths, dtype=np.int64)
    return bool((4 * matches >= lengths).any())


def _name_of(file: DataFile) -> str:
    return FilePart.from_name(file.partition).file


def _is_same_partition(file: DataFile, other: str) -> bool:
    """Return whether a file is in the same subfolders such as day=2 as the file with the name `other`."""
    return _hive_values(_name_of(file)) == _hive_values(other)


@lru_cache(maxsize=_MOST_STARTS)
def _hive_values(name: str) -> object:
    title, _ = parse_partition_name(name)
    return hive_partition_values(title)


def _trained_error(file: DataFile, trained_name: str, advice: str) -> SourceError:
    return SourceError(
        file.partition,
        0,
        f"{file} repeats records that the model was trained on from {display_name(trained_name)}, and none of it "
        f"was read. Keep only the new records in it, or train a new model in another store{advice}",
    )
