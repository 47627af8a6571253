"""Detection of a new file that repeats the records of a file that was trained on (docs/design/sources.md#changed-files).

A *sample* is the hashes of some consecutive records. A *run* is a fixed number of consecutive records, hashed as one.
"""

from __future__ import annotations

import math
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from trilith.ingest.stream.hashing import salted_hash
from trilith.ingest.stream.row_hashes import row_hashes
from trilith.model.columns.values import to_identifiers
from trilith.model.fids import column_fids

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from trilith.base.arrays import U32, U64
    from trilith.ingest.stream.file_marks import FileMark

SAMPLED_RECORDS = 32
# A record's hash is stored in this type.
HASH = np.dtype("<u4")
# This many columns tell records apart, and more would only slow down the search.
MOST_SAMPLED_COLUMNS = 12
# Single records can be found in any order. If records have few distinct values, only longer runs are rare enough.
_RUN_LENGTHS = (1, 4, 8)
# The highest accepted probability that a file of new records matches some sample by chance.
_FALSE_ALARM_RATE = 1e-6
# A file is searched in segments of about this many records, which bounds the memory.
_SEGMENT_RECORDS = 1 << 20
# An odd number, so that multiplying by it loses no bits.
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)


class Repeat(NamedTuple):
    """A trained file whose records another file repeats.

    is_whole: Whether the other file has all sampled records, and not only half of one sample.
    has_whole_sample: Whether it has all records of this sample, which is the first or the last records.
    run_length: The length of the runs that were found.
    """

    name: str
    is_whole: bool
    has_whole_sample: bool
    run_length: int


def record_hashes(rows: pa.RecordBatch, columns: Sequence[str]) -> U32:
    """Hash each row's values in some columns. A value has one hash however it is quoted, typed or encoded."""
    hashes = np.zeros(rows.num_rows, np.uint64)
    names = rows.schema.names
    for name in columns:
        hashes *= _MULTIPLIER
        if name in names:
            hashes += _value_hashes(rows, name)
    return salted_hash(hashes, 0).astype(HASH)


def _value_hashes(rows: pa.RecordBatch, name: str) -> U64:
    column = rows.column(name)
    with suppress(pa.ArrowException):
        if pt.is_nested(column.type) or pt.is_temporal(column.type):
            return row_hashes(rows.select([name]))
        return column_fids(np.uint64(0), to_identifiers(column)[0])
    return np.zeros(rows.num_rows, np.uint64)  # the type cannot be hashed


class TrainedSamples:
    """The samples of the files that were trained on, indexed for searches. Immutable."""

    def __init__(self, marks: Mapping[str, FileMark]) -> None:
        self.marks = marks

        # An edit of the job can leave samples of different columns.
        by_columns: dict[tuple[str, ...], list[tuple[str, bytes]]] = defaultdict(list)
        for name, mark in marks.items():
            for sample in filter(None, {mark.head, mark.tail}):
                by_columns[mark.columns].append((name, sample))

        self._runs = {
            columns: [_SampledRuns(samples, length) for length in _RUN_LENGTHS]
            for columns, samples in by_columns.items()
        }

    def __bool__(self) -> bool:
        return bool(self._runs)

    def repeated_by(self, batches: Iterable[pa.RecordBatch]) -> set[Repeat]:
        """Return the marks whose records these rows repeat, far beyond chance. A mark can be both whole and not."""
        searches = {
            columns: [_Search(runs) for runs in all_runs]
            for columns, all_runs in self._runs.items()
        }
        for segment in self._hash_segments(batches):
            for columns, hashes in segment.items():
                for search in searches[columns]:
                    search.add(hashes)
        return {
            repeat for group in searches.values() for search in group for repeat in search.repeats()
        }

    def _hash_segments(
        self, batches: Iterable[pa.RecordBatch]
    ) -> Iterator[dict[tuple[str, ...], U32]]:
        """Yield the hashes of each segment's records, for each list of sampled columns."""
        held: dict[tuple[str, ...], list[U32]] = defaultdict(list)
        count = 0
        for rows in batches:
            for columns in self._runs:
                held[columns].append(record_hashes(rows, columns))
            count += rows.num_rows
            if count >= _SEGMENT_RECORDS:
                yield {columns: np.concatenate(parts) for columns, parts in held.items()}
                held.clear()
                count = 0
        yield {columns: np.concatenate(parts) for columns, parts in held.items()}


class _SampledRuns:
    """The distinct runs of one length into which each sample divides.

    names: The name of each sample's mark.
    keys, samples: Each run's hash, and the index of its sample.
    """

    def __init__(self, samples: Sequence[tuple[str, bytes]], length: int) -> None:
        self.length = length
        self.names = [name for name, _ in samples]

        # Cut each sample to whole runs, so that every run of the joined hashes lies within one sample.
        run_bytes = length * HASH.itemsize
        counts = [len(sample) // run_bytes for _, sample in samples]
        joined = b"".join(sample[: len(sample) - len(sample) % run_bytes] for _, sample in samples)
        keys = run_hashes(np.frombuffer(joined, HASH), length)[::length]
        indices = np.repeat(np.arange(len(samples)), counts)

        _, distinct = np.unique(salted_hash(keys, indices.astype(np.uint64)), return_index=True)
        self.keys = keys[distinct]
        self.samples = indices[distinct]


class _Search:
    """The search of one file for sampled runs."""

    def __init__(self, runs: _SampledRuns) -> None:
        self._runs = runs
        self._is_found = np.zeros(len(runs.keys), np.bool_)
        # The probability that the file has a given run of other records by chance.
        self._chance = 0.0

    def add(self, hashes: U32) -> None:
        """Search one segment of the file."""
        distinct, counts = np.unique(run_hashes(hashes, self._runs.length), return_counts=True)
        if not len(distinct):
            return
        keys = self._runs.keys
        self._is_found |= distinct.take(distinct.searchsorted(keys), mode="clip") == keys

        # Another run is in the segment about as often as one of the segment's own runs recurs in it (Good-Turing).
        recurring = int(counts[counts > 1].sum())
        self._chance += (recurring + 1) / (int(counts.sum()) + 1)

    def repeats(self) -> Iterator[Repeat]:
        """Yield the mark of each sample of which the file has at least half, unless chance could explain that."""
        runs = self._runs
        totals = np.bincount(runs.samples, minlength=len(runs.names))
        matches = np.bincount(runs.samples[self._is_found], minlength=len(runs.names))
        incomplete = {runs.names[index] for index in np.flatnonzero(matches < totals)}

        for index in np.flatnonzero((matches > 0) & (2 * matches >= totals)):
            count = int(matches[index])
            probability = math.comb(int(totals[index]), count) * min(self._chance, 1.0) ** count
            if probability * len(runs.names) < _FALSE_ALARM_RATE:
                name = runs.names[index]
                yield Repeat(
                    name,
                    is_whole=name not in incomplete,
                    has_whole_sample=count == int(totals[index]),
                    run_length=runs.length,
                )


def run_hashes(hashes: U32, length: int) -> U64:
    """Return a hash of the `length` records that start at each position."""
    count = max(len(hashes) - length + 1, 0)
    runs = np.zeros(count, np.uint64)
    for first in range(length):
        runs = runs * _MULTIPLIER + hashes[first : first + count]
    return runs
