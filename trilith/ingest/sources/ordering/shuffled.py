"""Read files in a reproducible random order, in bounded memory (docs/design/sources.md#shuffling).

A record's number is its place in the file, and its offset is its place in the partition, which the shuffle changes.
Its key is a random integer of KEY_BITS bits, by which the records are sorted. A _Piece has a number and a key for
every record, in file order, but a row only for the valid ones. The column FILE_RECORD holds each row's number.

A bucket is one of a partition's equal ranges of keys, and is stored as a list of pieces. A tie is a run of
consecutive records with the same time. If the order has a time column, records are shuffled only within ties.
"""

from __future__ import annotations

import math
import os
import pickle
import threading
import weakref
from dataclasses import dataclass, replace
from itertools import pairwise
from tempfile import SpooledTemporaryFile, gettempdir
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.ingest.arrow import arrow_array, concat_batches, decode_columns
from trilith.ingest.errors import CutShortError, SourceError
from trilith.ingest.sources.file_access.fingerprint import parse_partition_name
from trilith.ingest.sources.file_access.parts import FilePart, RecordOrder
from trilith.ingest.sources.ordering.order_check import check_order
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, KEY_BITS, EventChunk
from trilith.ingest.stream.hashing import salted_hash
from trilith.ingest.stream.spill import LongRecords
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.features.slates import is_in_slate, slate_keys
from trilith.ps.stream import FILE_RECORD, Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64, U64
    from trilith.ingest.sources.ordering.order_check import OrderFindings, Read
    from trilith.ingest.stream.events import RejectedRecord

# Records are held in memory up to this size, and are then written to their buckets.
_HELD_BYTES = 32 << 20
# The temporary file moves from memory to disk at this size.
_SPOOLED_BYTES = 16 << 20
# A bucket holds about one chunk, unless that needs more buckets than this.
_MOST_BUCKETS = 4_096
# Weights that are counts are expanded per block of this many records (worker.stream.counts). If a longer file may
# have such weights, its shuffle keeps runs of _COUNTS_RUN consecutive records together.
COUNTS_BLOCK = 1 << 18
_COUNTS_RUN = 32


@dataclass(frozen=True, slots=True)
class ShuffleRule:
    """How a job shuffles its new records.

    columns, slate, label: See check_order().
    may_have_counts: Whether the examples have weights that may be counts. See COUNTS_BLOCK.
    is_forced: Whether to shuffle records that seem to be in a random order.
    time: If set, records move only within a run of equal values in this column.
    """

    seed: int
    columns: Mapping[str, bool]
    slate: str | None = None
    may_have_counts: bool = False
    is_forced: bool = False
    time: str | None = None
    label: str | None = None


class _Piece(NamedTuple):
    """Records by their numbers in the file. Those that are neither a row nor rejected are skipped."""

    numbers: I64
    keys: I64
    rows: pa.RecordBatch
    rejected: list[RejectedRecord]


class _StoredPiece(NamedTuple):
    """A pickled _Piece of one bucket: its number of records, and its byte position in the temporary file."""

    records: int
    position: int


class Shuffler:
    """The random order of one source's files. Thread-safe.

    Each record gets a random key. A partition's first read spreads its records over buckets of keys in a
    temporary file, and every read then sorts one bucket at a time. Without a rule, no new records are shuffled.
    """

    def __init__(self, rule: ShuffleRule | None = None) -> None:
        self.rule = rule
        self._findings: dict[tuple[str, ...], OrderFindings] = {}
        self._buckets: dict[str, list[list[_StoredPiece]]] = {}
        # `_lock` guards the position of `_file`. A partition's lock ensures that its buckets are written only once.
        self._lock = threading.Lock()
        self._partition_locks: dict[str, threading.Lock] = {}
        self._file = SpooledTemporaryFile(_SPOOLED_BYTES)  # noqa: SIM115  # it lives as long as the source
        weakref.finalize(self, self._file.close)
        self._long_records = LongRecords()

    def choose_order(
        self, files: Sequence[str], known: Iterable[str], read: Read
    ) -> RecordOrder | None:
        """Return the order of new records, or None for file order. `files` are those that no run has read.

        `known` has the names of earlier partitions. If one of those was shuffled, new records are shuffled too.
        """
        rule = self.rule
        if rule is None:
            return None
        if rule.time is not None:
            return RecordOrder(rule.seed, slate=rule.slate, time=rule.time)
        is_ordered, files_differ, _ = self._check_order(rule, files, read)
        known_orders = (FilePart.from_name(name).order for name in known)
        if is_ordered or rule.is_forced or any(known_orders):
            return RecordOrder(rule.seed, run=1, mixes_files=files_differ, slate=rule.slate)
        return None

    def drifting_columns(self, partitions: Iterable[str], read: Read) -> Sequence[str]:
        """Return the columns whose change from the first records to the last is hidden by the shuffle."""
        parts = map(FilePart.from_name, partitions)
        files = dict.fromkeys(part.file for part in parts if part.order and not part.order.time)
        return () if self.rule is None else self._check_order(self.rule, [*files], read).drifting

    def _check_order(self, rule: ShuffleRule, files: Sequence[str], read: Read) -> OrderFindings:
        key = tuple(files)
        if key not in self._findings:
            self._findings[key] = check_order(
                read, files, rule.columns, rule.slate, label=rule.label
            )
        return self._findings[key]

    def name_part(self, part: FilePart, order: RecordOrder) -> FilePart:
        """Return a bounded range of new records with its order."""
        is_long = (part.end or 0) - part.first > COUNTS_BLOCK
        has_runs = is_long and self.rule is not None and self.rule.may_have_counts
        return replace(part, order=replace(order, run=_COUNTS_RUN) if has_runs else order)

    def read(
        self, partition: str, begin: int, in_file_order: Callable[[], Iterator[EventChunk]]
    ) -> Iterator[EventChunk]:
        """Yield a shuffled partition's chunks from the offset `begin`. Raises SourceError."""
        part = FilePart.from_name(partition)
        size = (part.end or 0) - part.first
        if begin > size:
            raise CutShortError(partition, begin, part.file, size)
        if begin == size:
            return

        try:
            with self._partition_locks.setdefault(partition, threading.Lock()):
                if partition not in self._buckets:
                    self._buckets[partition] = self._write_buckets(part, size, begin, in_file_order)

            # Each bucket holds the offsets that follow those of the bucket before it.
            end = 0
            for bucket in self._buckets[partition]:
                first = max(begin, end)
                end += sum(piece.records for piece in bucket)
                if end > first:
                    pieces = [self._load(piece.position) for piece in bucket]
                    chunk = _sorted_chunk(_join(pieces), Span(partition, first, end))
                    yield from self._long_records.restore(chunk)
        except OSError as error:
            raise SourceError(
                partition,
                begin,
                f"cannot shuffle through a temporary file in {gettempdir()}: {error.strerror or error}; "
                "set TMPDIR to a folder with more free space",
            ) from error

    def _write_buckets(
        self, part: FilePart, size: int, begin: int, read: Callable[[], Iterator[EventChunk]]
    ) -> list[list[_StoredPiece]]:
        """Spread all `size` records over buckets, and return each bucket's pieces. `begin` is only for the error."""
        count = min(math.ceil(size / DEFAULT_CHUNK_ROWS), _MOST_BUCKETS)
        buckets: list[list[_StoredPiece]] = [[] for _ in range(count)]
        held = list[_Piece]()
        held_bytes = 0
        end = 0
        ties = _tie_bounds(read(), part, size) if part.order and part.order.time else None

        for chunk in read():
            keyed = _with_keys(chunk, part, ties)
            keyed = keyed._replace(rows=self._long_records.set_aside(keyed.rows))
            held.append(keyed)
            held_bytes += keyed.rows.nbytes + keyed.numbers.nbytes + keyed.keys.nbytes
            end = chunk.span.end
            if held_bytes >= _HELD_BYTES or end == size:
                for number, piece in _split(_join(held), count):
                    with self._lock:
                        position = self._file.seek(0, os.SEEK_END)
                        buckets[number].append(_StoredPiece(len(piece.keys), position))
                        pickle.dump(piece, self._file)
                held = []
                held_bytes = 0

        if end < size:  # the order of the other records would change
            raise SourceError(
                part.name,
                begin,
                f"the file had {part.end} records when it was shuffled, and now has fewer; restore it, or "
                "remove it to train without its other records",
            )
        return buckets

    def _load(self, position: int) -> _Piece:
        with self._lock:
            self._file.seek(position)
            piece: _Piece = pickle.load(self._file)  # noqa: S301  # only this object can open the file
        return piece


def _column_keys(rows: pa.RecordBatch, name: str | None, part: FilePart) -> U64:
    """Return a key for each row's value in a column. is_in_slate() is False for the key of a missing value."""
    if rows.num_rows and name not in rows.schema.names:
        problem = f"its shuffle keeps each {name} together; restore that column until the file is finished"
        raise SourceError(part.name, 0, problem)
    return slate_keys(rows, [name or ""], USUAL_MISSING)


def _tie_bounds(chunks: Iterator[EventChunk], part: FilePart, size: int) -> I64:
    """Return the offsets between the runs of equal times, from 0 to `size`. A missing time ends no run."""
    bounds = [np.array([0, size])]
    last = np.zeros(1, np.uint64)
    for chunk in chunks:
        times = _column_keys(chunk.columns, part.order.time if part.order else None, part)
        has_time = is_in_slate(times)
        last = np.append(last[-1:], times[has_time])  # starts with the previous chunk's last time
        bounds.append(chunk.offsets[has_time][np.diff(last) != 0])
    return np.unique(np.concatenate(bounds))


def _with_keys(chunk: EventChunk, part: FilePart, ties: I64 | None) -> _Piece:
    """Give each record a random key, which is the same for all records of a slate, in any file."""
    order = part.order
    rows = decode_columns(chunk.columns)
    assert order is not None  # noqa: S101  # only shuffled parts get here

    numbers: I64 = np.arange(chunk.span.begin, chunk.span.end) + part.first
    name, fingerprint = parse_partition_name(part.file)
    content = name if fingerprint is None else fingerprint.digest
    keys = salted_hash(
        np.full(1, xxh3_64_intdigest(content.encode()), np.uint64),
        (numbers // order.run).view(np.uint64),
    )
    if order.slate is not None:
        slates = _column_keys(rows, order.slate, part)
        has_slate = is_in_slate(slates)
        keys[chunk.offsets[has_slate] - chunk.span.begin] = slates[has_slate]
    keys = salted_hash(keys, order.seed) >> np.uint64(64 - KEY_BITS)
    if ties is not None:
        keys = _scale_into_ties(keys, numbers - part.first, ties)

    rows = rows.append_column(FILE_RECORD, arrow_array(chunk.offsets + part.first))
    rejected = [replace(bad, in_file=bad.offset + part.first) for bad in chunk.rejected]
    return _Piece(numbers, keys.view(np.int64), rows, rejected)


def _scale_into_ties(keys: U64, offsets: I64, ties: I64) -> U64:
    """Give each run of equal times its own share of the range of keys, so that the runs keep their order."""
    # `ties` is the result of _tie_bounds(), so run i has the offsets [ties[i], ties[i + 1]).
    record_count = ties[-1]
    key_range = 1 << KEY_BITS
    keys_per_record = key_range // record_count
    tie = ties.searchsorted(offsets, "right") - 1
    first = ties[tie] * keys_per_record
    end = ties[tie + 1] * keys_per_record
    scaled: I64 = first + (keys / key_range * (end - first)).astype(np.int64)
    return scaled.view(np.uint64)


def _join(pieces: Sequence[_Piece]) -> _Piece:
    numbers, keys, rows, rejected = zip(*pieces, strict=True)
    columns = concat_batches([part for part in rows if part.num_rows] or rows[:1])
    all_rejected = [bad for part in rejected for bad in part]
    return _Piece(np.concatenate(numbers), np.concatenate(keys), columns, all_rejected)


def _split(piece: _Piece, count: int) -> Iterator[tuple[int, _Piece]]:
    """Yield the records of each of `count` equal ranges of keys that has any, in file order."""
    buckets = (piece.keys * count) >> KEY_BITS
    # The numbers are consecutive here. row_of[number - first] is a record's row, or -1 if it has none.
    first = piece.numbers[0]
    row_of = np.full(len(buckets), -1)
    row_of[piece.rows[FILE_RECORD].to_numpy() - first] = np.arange(piece.rows.num_rows)

    rejected: dict[int, list[RejectedRecord]] = {}
    for bad in piece.rejected:
        rejected.setdefault(int(buckets[bad.in_file - first]), []).append(bad)

    # Bucket numbers are below _MOST_BUCKETS, so they fit in 16 bits.
    order = np.argsort(buckets.astype(np.int16), kind="stable")
    bounds = buckets[order].searchsorted(np.arange(count + 1)).tolist()
    for number, (begin, end) in enumerate(pairwise(bounds)):
        records = order[begin:end]
        if len(records):
            row_indices = row_of[records]
            rows = piece.rows.take(arrow_array(row_indices[row_indices >= 0]))
            yield (
                number,
                _Piece(piece.numbers[records], piece.keys[records], rows, rejected.get(number, [])),
            )


def _sorted_chunk(bucket: _Piece, span: Span) -> EventChunk:
    """Sort a bucket by key, and return its last records as the chunk `span`."""
    # offsets[i] is the shuffled offset of the bucket's record i. The bucket ends at span.end, and starts before
    # span.begin if reading resumes inside it.
    order = np.argsort(bucket.keys, kind="stable")
    offsets = np.empty(len(order), np.int64)
    offsets[order] = np.arange(span.end - len(order), span.end)

    # Find the offset of each row by its number. Then sort the rows, and drop those before the span.
    row_offsets = offsets[bucket.numbers.searchsorted(bucket.rows[FILE_RECORD].to_numpy())]
    rows_before_span = np.count_nonzero(row_offsets < span.begin)
    rows = np.argsort(row_offsets)[rows_before_span:]

    rejected_offsets = offsets[
        bucket.numbers.searchsorted([bad.in_file or 0 for bad in bucket.rejected])
    ]
    rejected = [
        replace(
            bucket.rejected[index], partition=span.partition, offset=int(rejected_offsets[index])
        )
        for index in np.argsort(rejected_offsets)
        if rejected_offsets[index] >= span.begin
    ]

    size = span.end - span.begin
    skipped = size - len(rows) - len(rejected)
    keys = bucket.keys[order[-size:]]
    columns = bucket.rows.take(arrow_array(rows))
    return EventChunk(span, row_offsets[rows], columns, rejected, skipped, keys=keys)
