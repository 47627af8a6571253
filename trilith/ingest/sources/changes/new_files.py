"""The rule that a new file must not repeat the records of another file (docs/design/sources.md#changed-files)."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import dropwhile
from typing import TYPE_CHECKING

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
    from trilith.ingest.sources.changes.compared_records import ComparedColumns
    from trilith.ingest.sources.changes.repeated_records import Repeat
    from trilith.ingest.sources.changes.shared_records import HashedRecords
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader

# Exports of one log have similar names. A file is compared with this many untrained files on each side of it, so that
# the time is linear in the number of files.
_NEIGHBORS = 32
# Searching all of each file would parse the data of a first run twice. So the search for untrained files covers this
# many first records, and goes on only if event times show that another file begins later within this one.
_SEARCHED_RECORDS = 1 << 15
# Daily files with one row for each user may all match each other's samples, so only this many are compared in full.
_MOST_FULL_COMPARISONS = 2

_TOO_OLD = ". The records are too old for source.unique.within"
_MAY_BE_NEW = ". If they are new events, put the file into a subfolder of the source such as day=2"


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
        # The samples of the first records of untrained files.
        self._heads: dict[str, HashedRecords] = {}

    def check(self, file: DataFile, existing: Mapping[str, DataFile]) -> None:
        """Raise SourceError if a file repeats records. `existing` has the source's files, in natural order."""
        self._check_against_trained(file, existing)
        self._check_against_untrained(file, existing)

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
        columns = self._compared.sampled
        samples = TrainedSamples(
            {
                name: FileMark(0, 0, 0, 0, columns, head.hashes.tobytes())
                for name, head in heads.items()
            }
        )
        if not samples:
            return

        repeats = samples.repeated_by(self._rows_up_to_heads(file, heads.values()))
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

    def _neighbor_heads(
        self, file: DataFile, existing: Mapping[str, DataFile]
    ) -> dict[str, HashedRecords]:
        """Return the first records of the untrained files whose names are next to this file's."""
        name = _name_of(file)
        untrained = [other for other in existing if other not in self._trained]
        if name not in untrained:
            return {}
        index = untrained.index(name)

        heads = {}
        for other in untrained[max(index - _NEIGHBORS, 0) : index + _NEIGHBORS + 1]:
            if other != name and _is_same_partition(file, other):
                with suppress(MovedError):  # it is compared with this file when it is found again
                    if other not in self._heads:
                        self._heads[other] = self._records.head(existing[other])
                    heads[other] = self._heads[other]
        return heads

    def _rows_up_to_heads(
        self, file: DataFile, heads: Iterable[HashedRecords]
    ) -> Iterator[pa.RecordBatch]:
        """Yield a file's first rows, and further ones until it has passed the event times of the heads within it."""
        period = _Period()
        count = 0
        for rows in self._records.rows(file, end=_SEARCHED_RECORDS):
            period.add(self._records.times_us(rows))
            count += rows.num_rows
            yield rows

        # Rejected records have no rows, so a file with fewer rows may still have more records.
        is_long = count > _SEARCHED_RECORDS // 2
        wanted_us = np.concatenate([head.times_us for head in heads])
        wanted_us = wanted_us[(wanted_us > 0) & ~period.covers(wanted_us)]
        if not is_long or not len(wanted_us):
            return

        whole_period = replace(period)
        whole_period.add(self._records.tail(file).times_us)
        wanted_us = wanted_us[whole_period.covers(wanted_us)]
        if not len(wanted_us):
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
        if not run_lengths:
            return None

        ranks = {name: rank for rank, name in enumerate(existing)}
        own_rank = ranks.get(_name_of(file), len(ranks))
        nearest = sorted(run_lengths, key=lambda name: abs(ranks[name] - own_rank))
        records = self._records.in_full(file)
        for name in nearest[:_MOST_FULL_COMPARISONS]:
            with suppress(MovedError):
                other = self._records.in_full(existing[name])
                if are_exports_of_one_log(records, other, run_lengths[name]):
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


def _name_of(file: DataFile) -> str:
    return FilePart.from_name(file.partition).file


def _is_same_partition(file: DataFile, other: str) -> bool:
    """Return whether a file is in the same subfolders such as day=2 as the file with the name `other`."""
    title, _ = parse_partition_name(_name_of(file))
    other_title, _ = parse_partition_name(other)
    return hive_partition_values(title) == hive_partition_values(other_title)


def _trained_error(file: DataFile, trained_name: str, advice: str) -> SourceError:
    return SourceError(
        file.partition,
        0,
        f"{file} repeats records that the model was trained on from {display_name(trained_name)}, and none of it "
        f"was read. Keep only the new records in it, or train a new model in another store{advice}",
    )
