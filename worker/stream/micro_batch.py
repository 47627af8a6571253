"""The micro-batch, which holds consecutive records of a worker's merged stream.

There are three ways to index: a *place* in the merged stream, an *offset* in a partition, and a *row* of `columns`. For
example, take begin=10, partitions=("a", "b"), offsets=(7, 3) and origins=[0, 1, 0]. The places 10, 11 and 12 then hold
a's offset 7, b's offset 3 and a's offset 8. If the second record is rejected, two rows remain, and `places` is
[10, 12]. An *index* counts records from the start of the batch, so it is a place minus `begin`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import pairwise
from operator import add, attrgetter
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import concat_batches, filter_rows
from trilith.ingest.joiner.delayed import OFFSET, delay_column
from trilith.ingest.record_sizes import VERY_LONG_WEIGHT, may_exceed, training_sizes
from trilith.ingest.stream.events import RejectedRecord, row_text
from trilith.ps.stream import FILE_RECORD, Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.base.arrays import I32, I64, Bool
    from trilith.ingest.stream.events import EventChunk
    from trilith.model.assembly.assemble import BadRow
    from trilith.ps.stream import Positions, Spans
    from trilith.worker.outcomes import Outcome

# A part of a batch with more partitions than this lists only its own, because much of its cost is per partition.
_MOST_SHARED_PARTITIONS = 32


class InvalidRecord(NamedTuple):
    """An unusable record and its position in the merged stream."""

    place: int
    record: RejectedRecord


class LeftOut(NamedTuple):
    """Valid records that are not trained on for one reason, by their ascending positions in the merged stream."""

    outcome: Outcome
    places: I64


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """A range [begin, end) of consecutive records in the stream that a worker merges from its partitions.

    A record becomes one row, or one row per item if it has item lists. A rejected or skipped record has no row.

    offsets: Each partition's offset at the start of the batch.
    origins: Each record's index into `partitions`, int32[end - begin], or None if all are from the first partition.
    places: The index of each row's record in the merged stream, ascending.
    event_ts_us: Each row's event time. It is negative if the record's time is implausible and must be replaced.
    skipped: The number of records that have no row and are not invalid.
    slates: The stream index at which each row's slate begins, or None if each record is its own slate.
    ranks: A positive number for each partition, which orders simultaneous events that different workers read. It is
        None if this worker reads the stream alone.
    items: Each row's index in its record's item lists. It is None while every record still has all its rows.
    is_grown: Whether the batch is large because the stream is dense (batching.DensityLimit). Any other large
        micro-batch holds several training batches, and is split later.
    record_bytes: The average memory per record, times its training_weight(), of the merged piece that the batch comes from, or 0 if it is unknown.
    left_out: Why records have lost their rows. A part of a batch also lists the records of the other parts.
    """

    begin: int
    end: int
    partitions: tuple[str, ...]
    offsets: tuple[int, ...]
    origins: I32 | None
    places: I64
    columns: pa.RecordBatch
    event_ts_us: I64
    invalid_records: Sequence[InvalidRecord] = ()
    skipped: int = 0
    slates: I64 | None = None
    ranks: Mapping[str, int] | None = None
    items: I64 | None = None
    is_grown: bool = False
    record_bytes: float = 0.0
    left_out: tuple[LeftOut, ...] = ()

    @classmethod
    def from_chunk(cls, chunk: EventChunk, event_ts_us: I64, place: int) -> MicroBatch:
        """Return the records of one partition's chunk as a batch that begins at `place`, without copying."""
        shift = place - chunk.span.begin
        return cls(
            begin=place,
            end=chunk.span.end + shift,
            partitions=(chunk.span.partition,),
            offsets=(chunk.span.begin,),
            origins=None,
            places=chunk.offsets + shift,
            columns=chunk.columns,
            event_ts_us=event_ts_us,
            invalid_records=[InvalidRecord(r.offset + shift, r) for r in chunk.rejected],
            skipped=chunk.skipped,
        )

    def origins_at(self, indices: I64) -> I32:
        """Return the partition of each of these records, as an index into `partitions`. Record 0 is the batch's first."""
        return np.zeros(len(indices), np.int32) if self.origins is None else self.origins[indices]

    def partitions_at(self, places: I64) -> I64 | None:
        """Return the partition's rank (see `ranks`) for each record at `places`, or None if the batch has no ranks."""
        if self.ranks is None:
            return None
        ranks = np.array([self.ranks[name] for name in self.partitions], np.int64)
        return ranks[self.origins_at(places - self.begin)]

    @property
    def size_bytes(self) -> float:
        """An estimate of the records' memory, which is cheap enough for queues to use on every batch."""
        return (self.end - self.begin) * self.record_bytes

    @property
    def slate_starts(self) -> I64:
        """For each row, the index in the worker's stream of its slate's first record, int64[n]."""
        return self.places if self.slates is None else self.slates

    def slate_starts_at(self, rows: slice | I64) -> I64 | None:
        """Return the slate start positions of the given rows, or None if each record is its own slate."""
        return None if self.slates is None else self.slates[rows]

    @property
    def spans(self) -> Spans:
        """The offset ranges that the batch covers, one for each partition that has records in it."""
        return tuple(
            Span(partition, begin, begin + count)
            for partition, begin, count in zip(
                self.partitions, self.offsets, self._partition_counts_before(self.end), strict=True
            )
            if count
        )

    @property
    def rejected(self) -> list[RejectedRecord]:
        """The unusable records, in stream order."""
        return [invalid_record.record for invalid_record in self.invalid_records]

    def partition_and_offset_at(self, place: int) -> tuple[str, int]:
        """Return the partition and offset of the record at a position in the merged stream."""
        number = 0 if self.origins is None else int(self.origins[place - self.begin])
        earlier_records = self._partition_counts_before(place)[number]
        return self.partitions[number], self.offsets[number] + earlier_records

    def sources(self) -> tuple[I32, I64]:
        """Return each row's source partition, as an index into `partitions`, and its offset in that partition."""
        indices = self.places - self.begin
        numbers = self.origins_at(indices)
        # A delayed label has an offset of its own, but this column holds that of its original record.
        if OFFSET in self.columns.schema.names:
            return numbers, delay_column(self.columns, OFFSET)
        return numbers, self.offsets_at(indices)

    def file_records(self) -> I64:
        """Return each row's original record number in its file, or -1 for the rows of a file that is not shuffled."""
        if FILE_RECORD not in self.columns.schema.names:
            return np.full(len(self.places), -1)
        return np.asarray(self.columns[FILE_RECORD].fill_null(pa.scalar(-1)))

    def item_indices(self) -> I64:
        """Return each row's 0-based index in its record's lists, int64[n]."""
        if self.items is not None:
            return self.items
        first_row_of_record = np.searchsorted(self.places, self.places)
        return np.arange(len(self.places)) - first_row_of_record

    def split_at(self, place: int) -> tuple[MicroBatch, MicroBatch]:
        """Split the batch in two at a stream position, without copying. Records must not be exploded yet."""
        row = int(np.searchsorted(self.places, place))
        cut = place - self.begin
        invalid_records = [invalid for invalid in self.invalid_records if invalid.place < place]
        # Each record before the cut has one row, or is invalid, or was skipped.
        skipped = cut - row - len(invalid_records) if self.skipped else 0

        before = replace(
            self,
            end=place,
            origins=None if self.origins is None else self.origins[:cut],
            places=self.places[:row],
            columns=self.columns.slice(0, row),
            event_ts_us=self.event_ts_us[:row],
            invalid_records=invalid_records,
            skipped=skipped,
            slates=self.slate_starts_at(slice(row)),
        )

        after = replace(
            self,
            begin=place,
            offsets=tuple(
                map(add, self.offsets, self._partition_counts_before(place), strict=True)
            ),
            origins=None if self.origins is None else self.origins[cut:],
            places=self.places[row:],
            columns=self.columns.slice(row),
            event_ts_us=self.event_ts_us[row:],
            invalid_records=self.invalid_records[len(invalid_records) :],
            skipped=self.skipped - skipped,
            slates=self.slate_starts_at(slice(row, None)),
        )
        return before.without_unused_partitions(), after

    def split_every(self, n: int) -> Iterator[tuple[slice, MicroBatch]]:
        """Split the batch into parts of n records without copying, and yield (row slice, part) for each.

        Use this only if every record has at most one row and every slate has exactly one record.
        """
        # Part i begins at the place cuts[i]. The other three lists give the same boundaries in their own terms.
        cuts = np.append(np.arange(self.begin, self.end, n), self.end)
        rows = np.searchsorted(self.places, cuts).tolist()
        invalid_places = [invalid.place for invalid in self.invalid_records]
        invalid_cuts = np.searchsorted(invalid_places, cuts).tolist()
        offsets = self._all_partition_offsets(cuts).tolist()

        for i, (begin, end) in enumerate(pairwise(cuts.tolist())):
            part_rows = slice(rows[i], rows[i + 1])
            bad = self.invalid_records[invalid_cuts[i] : invalid_cuts[i + 1]]
            count = part_rows.stop - part_rows.start
            records = slice(begin - self.begin, end - self.begin)
            part = MicroBatch(
                begin=begin,
                end=end,
                partitions=self.partitions,
                offsets=tuple(offsets[i]),
                origins=None if self.origins is None else self.origins[records],
                places=self.places[part_rows],
                columns=self.columns.slice(part_rows.start, count),
                event_ts_us=self.event_ts_us[part_rows],
                invalid_records=bad,
                skipped=end - begin - count - len(bad),
                record_bytes=self.record_bytes,
                left_out=self.left_out,
            )
            yield part_rows, part.without_unused_partitions()

    def offsets_at(self, indices: I64) -> I64:
        """Return the partition offsets of the records at these ascending indices."""
        if self.origins is None:
            return self.offsets[0] + indices
        # A record's offset is the partition's first offset plus the partition's records before it in the batch.
        counts = np.bincount(self.origins, minlength=len(self.partitions))
        shifts = np.array(self.offsets, np.int64) - (counts.cumsum() - counts)
        # The narrowest type lets NumPy sort in linear time.
        narrow = self.origins.astype(np.min_scalar_type(len(self.partitions)))
        offsets = np.empty(len(narrow), np.int64)
        offsets[np.argsort(narrow, kind="stable")] = np.arange(len(narrow)) + shifts.repeat(counts)
        return offsets[indices]

    def rows_from_offsets(self, positions: Positions) -> I64:
        """Return the rows whose records lie at or after the given offset of their partition."""
        return np.flatnonzero(self.is_from_offsets(self.places - self.begin, positions))

    def is_from_offsets(self, indices: I64, positions: Positions) -> Bool:
        """Return whether each record at these ascending indices lies at or after the given offset of its partition."""
        first = np.array([positions.get(name, 0) for name in self.partitions], np.int64)
        is_from: Bool = self.offsets_at(indices) >= first[self.origins_at(indices)]
        return is_from

    def with_outcome(self, outcome: Outcome, places: I64) -> MicroBatch:
        """Record why the records at these positions are not trained on. The caller removes their rows."""
        if not len(places):
            return self
        return replace(self, left_out=(*self.left_out, LeftOut(outcome, np.sort(places))))

    def select_rows(self, rows: I64) -> MicroBatch:
        """Return the batch with only the given rows (ascending). It still covers the same stream offsets."""
        if len(rows) == len(self.places):
            return self

        first = int(rows[0]) if len(rows) else 0
        is_contiguous = not len(rows) or rows[-1] - first == len(rows) - 1
        if is_contiguous:
            columns = self.columns.slice(first, len(rows))
        else:
            chosen = np.zeros(len(self.places), np.bool_)
            chosen[rows] = True
            columns = filter_rows(self.columns, chosen)

        # If a record has several rows, store their item indices, which cannot be derived once some rows are gone.
        has_lists = self.items is not None or (self.places[1:] == self.places[:-1]).any()
        return replace(
            self,
            places=self.places[rows],
            columns=columns,
            event_ts_us=self.event_ts_us[rows],
            slates=self.slate_starts_at(rows),
            items=self.item_indices()[rows] if has_lists else None,
        )

    def reject(
        self, reasons: Mapping[int, str], values: Mapping[int, str] | None = None
    ) -> MicroBatch:
        """Return the batch with some records rejected. See ingest.stream.events.reject_rows.

        A rejected record loses all its rows. If several of them are in `reasons`, only the first is reported.

        reasons, values: By row, why the row is invalid, and the offending value if it is known.
        """
        if not reasons:
            return self

        added = []
        in_file = self.file_records()
        bad_rows = np.sort([*reasons])
        rejected, first = np.unique(self.places[bad_rows], return_index=True)
        for place, row in zip(rejected.tolist(), bad_rows[first].tolist(), strict=True):
            partition, offset = self.partition_and_offset_at(place)
            record = RejectedRecord(
                partition,
                offset,
                reasons[row],
                row_text(self.columns, row),
                None if values is None else values.get(row),
                None if in_file[row] < 0 else int(in_file[row]),
            )
            added.append(InvalidRecord(place, record))

        kept = self.select_rows(np.flatnonzero(~np.isin(self.places, rejected)))
        invalid_records = sorted([*self.invalid_records, *added], key=attrgetter("place"))
        items = None if self.items is None else kept.items  # no record lost only some of its rows
        return replace(kept, items=items, invalid_records=invalid_records)

    def reject_bad_rows(self, bad_rows: Sequence[BadRow]) -> MicroBatch:
        """Reject the records whose rows could not be assembled."""
        reasons = {bad.row: bad.reason for bad in bad_rows}
        return self.reject(reasons, {bad.row: bad.value for bad in bad_rows})

    def skip_rows(self, is_skipped: Bool) -> MicroBatch:
        """Remove the rows of a mask, and count them as skipped on purpose."""
        kept = self.select_rows(np.flatnonzero(~is_skipped))
        return replace(kept, skipped=self.skipped + int(is_skipped.sum()))

    def without_unused_partitions(self) -> MicroBatch:
        """Return the batch with only the partitions that have records in it, if it lists many."""
        has_many = len(self.partitions) > _MOST_SHARED_PARTITIONS
        if not has_many or self.origins is None or self.begin == self.end:
            return self
        used, origins = np.unique(self.origins, return_inverse=True)
        numbers = used.tolist()
        return replace(
            self,
            partitions=tuple(self.partitions[number] for number in numbers),
            offsets=tuple(self.offsets[number] for number in numbers),
            origins=origins.astype(np.int32),
        )

    def _all_partition_offsets(self, places: I64) -> I64:
        """Return every partition's offset at ascending positions from `begin` to `end`, as int64[places, partitions]."""
        offsets = np.tile(np.array(self.offsets, np.int64), (len(places), 1))
        if self.origins is None:
            offsets[:, 0] += places - self.begin
        else:
            # Count each partition's records between two positions, and add up the counts.
            intervals = np.arange(1, len(places)).repeat(np.diff(places))
            cells = intervals * len(self.partitions) + self.origins
            offsets += np.bincount(cells, minlength=offsets.size).reshape(offsets.shape).cumsum(0)
        return offsets

    def _partition_counts_before(self, place: int) -> list[int]:
        """Return how many of the batch's records before `place` come from each partition."""
        if self.origins is None:
            return [place - self.begin, *[0] * (len(self.partitions) - 1)]
        before = self.origins[: place - self.begin]
        counts: list[int] = np.bincount(before, minlength=len(self.partitions)).tolist()
        return counts


def cumulative_bytes(piece: MicroBatch, limit: int) -> I64 | None:
    """Return the training size of the records before each of the piece's n offsets, followed by the total, as [n + 1].

    The result is None if the total is clearly at most `limit`, which spares ordinary records the measuring.
    """
    if not may_exceed(piece.columns, limit / VERY_LONG_WEIGHT):
        return None
    sizes = np.zeros(piece.end - piece.begin + 1, np.int64)
    sizes[piece.places - piece.begin + 1] = training_sizes(piece.columns)
    return np.cumsum(sizes, out=sizes)


def concat_micro_batches(batches: Sequence[MicroBatch]) -> MicroBatch:
    """Concatenate one or more consecutive micro-batches. A single batch is not copied.

    The batches must come straight from the merge or from splitting, because `ranks` and `items` are not combined.
    """
    filled = [batch for batch in batches if batch.begin < batch.end] or list(batches[:1])
    if len(filled) == 1:
        return filled[0]

    first = filled[0]
    # A partition begins at its offset in the first batch that lists it.
    offsets: Positions = {}
    for batch in filled:
        for partition, offset in zip(batch.partitions, batch.offsets, strict=True):
            offsets.setdefault(partition, offset)

    origins = None
    if len(offsets) != 1:
        numbers = {partition: number for number, partition in enumerate(offsets)}
        origins = np.concatenate([_renumber_partitions(batch, numbers) for batch in filled])

    return MicroBatch(
        begin=first.begin,
        end=filled[-1].end,
        partitions=tuple(offsets),
        offsets=tuple(offsets.values()),
        origins=origins,
        places=np.concatenate([batch.places for batch in filled]),
        columns=concat_batches(
            [b.columns for b in filled if b.columns.num_rows] or [first.columns]
        ),
        event_ts_us=np.concatenate([batch.event_ts_us for batch in filled]),
        invalid_records=[
            invalid_record for batch in filled for invalid_record in batch.invalid_records
        ],
        skipped=sum(batch.skipped for batch in filled),
        record_bytes=sum(batch.size_bytes for batch in filled) / (filled[-1].end - first.begin),
        slates=None if first.slates is None else np.concatenate([b.slate_starts for b in filled]),
    )


def _renumber_partitions(batch: MicroBatch, numbers: Mapping[str, int]) -> I32:
    """Return the batch's `origins`, with the partitions numbered as in `numbers`."""
    new_numbers = np.array([numbers[partition] for partition in batch.partitions], np.int32)
    if batch.origins is None:
        return np.full(batch.end - batch.begin, new_numbers[0], np.int32)
    return new_numbers[batch.origins]
