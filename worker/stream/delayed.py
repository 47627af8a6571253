"""Read a log as it would have arrived: each record once when it is shown, and again with its label (docs/design/joiner.md#replay).

Each source partition gets an extra "partition of labels", which holds the labeled copies of its records. Both are
merged by event time, paced by windows and resumed from offsets like any other partition.

A partition of labels numbers its records in order of arrival. If no label is waiting, both partitions are at the same
offset, and the labels can be rebuilt from there. Each row gets four extra columns, in this order:

- KNOWN is the arrival time of its label, or NOT_YET in the shown copy.
- SHOWN_AT is the time at which the record was shown.
- OFFSET is the record's offset in the source.
- OLDEST is described in Arrivals. It is NOT_YET in the shown copy.

NONE_LEFT is later than any time. A TimedChunk has an event time for each row, and an ascending merge key for each
offset.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.joiner.delayed import (
    COLUMNS,
    KNOWN,
    NONE_LEFT,
    NOT_YET,
    OLDEST,
    SHOWN_AT,
    WaitingRecords,
    delay_column,
    with_delay_columns,
)
from trilith.ingest.record_sizes import CHUNK_BYTES, record_sizes
from trilith.ingest.sources.ordering.passes import (
    LABELS,
    partition_name_in_pass,
    pass_number,
    strip_pass_suffix,
)
from trilith.ingest.stream.event_times import BEFORE_ALL, TimedChunk
from trilith.ingest.stream.events import (
    EventChunk,
    chunks_for_lost_range,
    reject_rows,
    replace_bad_times,
)
from trilith.ingest.stream.hashing import salted_hash
from trilith.ingest.stream.spill import LongRecords
from trilith.model.features.slates import is_in_slate
from trilith.ps.stream import min_positions
from trilith.worker.stream.reader import StreamReader
from trilith.worker.stream.slates import slate_boundaries

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    import pyarrow as pa

    from trilith.base.arrays import I32, I64, U64, Bool
    from trilith.model.assembly.label_delay import LabelDelay
    from trilith.ps.stream import Spans
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.waiting_folder import WaitingFolder

# The memory for the waiting records of all open partitions.
MEMORY_BYTES = 64 << 20
# Batching delays a label further, because the label cannot affect predictions in the same batch. A batch ends early if
# it would lengthen any label's delay by more than the fraction 1/_SLACK, but not before it has _LEAST_RECORDS records.
_SLACK = 10
_LEAST_RECORDS = 64


class Arrivals(NamedTuple):
    """The source of each row of a batch in a replay with delayed labels, before any rows are rejected or expanded.

    spans: The batch's offset ranges.
    places: Each row's index in the worker's stream.
    origins: Each row's partition, as an index into `partitions`.
    offsets: The offset of each row's record in the original log.
    oldest: For each labeled row, an offset in the original log. All records before it got their labels earlier.
    is_labeled: Whether each row is the labeled copy of its record.
    is_timed_by_label: Whether metric windows use the labels' arrival times, because the event times are unordered.
    """

    partitions: tuple[str, ...]
    spans: Spans
    places: I64
    origins: I32
    offsets: I64
    oldest: I64
    is_labeled: Bool
    is_timed_by_label: bool

    @classmethod
    def from_batch(cls, raw: MicroBatch, delay: LabelDelay) -> Arrivals:
        origins, offsets = raw.sources()
        columns = raw.columns
        return cls(
            partitions=raw.partitions,
            spans=raw.spans,
            places=raw.places,
            origins=origins,
            offsets=offsets,
            oldest=delay_column(columns, OLDEST),
            is_labeled=delay_column(columns, KNOWN) > NOT_YET,
            is_timed_by_label=delay.known_at is not None,
        )

    @property
    def label_count(self) -> int:
        """The number of offsets that the batch covers in the partitions of labels."""
        return sum(
            span.end - span.begin for span in self.spans if pass_number(span.partition) == LABELS
        )

    def rows_at_positions(self, places: I64) -> I64:
        return np.searchsorted(self.places, places)


@dataclass(eq=False, kw_only=True)
class DelayedReader(StreamReader):
    """A StreamReader that also yields each record when its label arrives. The source must be finite.

    folder: Stores the offsets at which earlier runs reached the end of each partition, which a resumed run needs to
        read the labels in the same order. It is None if the run cannot be resumed.
    """

    delay: LabelDelay
    folder: WaitingFolder | None

    # Keep many partitions open, because the labels of a closed one can be rebuilt only by rereading it from the start.
    _most_open = 512

    def __post_init__(self) -> None:
        super().__post_init__()
        # Keep the job's own slate keys, because the reader's are replaced by ones that include the arrival time.
        self._keys_of = self.slate_keys
        if self.slate_keys is not None:
            self.slate_keys = self._slate_keys_by_arrival
        # With windows, do not apply _SLACK. A window's records must stay in one batch, and cover little time anyway.
        self._cut_at = None if self.pacing.cuts_batches else _batch_end_limit
        # By source partition, the ascending offsets at which no label was waiting.
        self._ends: dict[str, list[int]] = {}
        # The number of open partitions of labels, which share MEMORY_BYTES.
        self._open_count = 0

    def read(
        self,
        partitions: Sequence[str],
        states: Sequence[Mapping[str, int]],
        *,
        place: int = 0,
        stop: int | None = None,
        only_uneven: bool = False,
    ) -> Iterator[MicroBatch]:
        """Yield batches as StreamReader.read() does, with each record once when shown and once with its label.

        partitions: The source's partitions. This method adds a partition of labels for each.
        place, stop: As in StreamReader.read(), except that the labeled copies of records are not counted.
        """
        reached = min_positions(states)
        # The offset at which each partition of labels begins, for a shard that has none of its records yet.
        first_labels = {}
        for name in partitions:
            self._ends[name] = self._offsets_without_waiting_labels(name, reached)
            if self.folder is not None:
                self.folder.set_safe_offsets(name, self._ends[name])
            first_labels[partition_name_in_pass(name, LABELS)] = self._ends[name][0]

        def with_label_offsets(state: Mapping[str, int]) -> dict[str, int]:
            labels = {name: state.get(name) or first for name, first in first_labels.items()}
            return {**state, **labels}

        labels_read = sum(offset for name, offset in reached.items() if pass_number(name) == LABELS)
        # On a tie, a label comes before the records that are shown at that time.
        stream = super().read(
            [*first_labels, *partitions],
            [with_label_offsets(state) for state in states],
            place=place + labels_read,
            only_uneven=only_uneven,
        )
        return stream if stop is None or only_uneven else _limit_shown_records(stream, stop - place)

    def _offsets_without_waiting_labels(
        self, partition: str, reached: Mapping[str, int]
    ) -> list[int]:
        """Return the offsets of a source partition from which its labels can be rebuilt. There is at least one."""
        label_partition = partition_name_in_pass(partition, LABELS)
        shown = reached.get(partition, 0)
        labeled = reached.get(label_partition, 0)
        if self.folder is not None and shown:
            saved = self.folder.safe_resume_offsets(partition)
            # An offset beyond the shown records counts only if the shards have begun the partition of labels.
            usable = [end for end in saved if end <= shown or label_partition in reached]
            if usable:
                return usable

        # The shards' offsets show whether an earlier run left labels pending. If so, rebuild the labels from offset 0.
        # Otherwise all records so far were trained on, so start at the current offset.
        are_some_pending = labeled not in (0, shown)
        # Without `folder`, a label offset of 0 may mean that all labels are still pending after an interruption.
        may_all_be_pending = self.folder is None and not labeled
        return [0 if are_some_pending or may_all_be_pending else shown]

    def _slate_keys_by_arrival(self, columns: pa.RecordBatch) -> U64:
        """Return slate keys that include the label's arrival time, so labels that arrive apart form separate slates."""
        assert self._keys_of is not None  # noqa: S101  # the constructor has checked
        return salted_hash(self._keys_of(columns), delay_column(columns, KNOWN).view(np.uint64))

    def _partition_ranks(
        self, partitions: Sequence[str], states: Sequence[Mapping[str, int]]
    ) -> dict[str, int] | None:
        """Rank the source's partitions, and give each partition of labels the rank of its source partition."""
        source_states = [
            {name: offset for name, offset in state.items() if not pass_number(name)}
            for state in states
        ]
        ranks = super()._partition_ranks([*map(strip_pass_suffix, partitions)], source_states)
        if ranks is None:
            return None
        return {name: ranks[strip_pass_suffix(name)] for name in partitions}

    def _earliest_time_bound(self, partition: str) -> int:
        return super()._earliest_time_bound(strip_pass_suffix(partition))

    def _first_plausible(self, partition: str) -> int:
        return super()._first_plausible(strip_pass_suffix(partition))

    def _timed_chunks(
        self, partition: str, begin: int, *, limit: int | None
    ) -> Iterator[TimedChunk]:
        """Yield a source partition's shown copies, or a partition of labels, at the offsets [begin, limit)."""
        if pass_number(partition) != LABELS:
            for timed, _, shown_us in self._read_with_label_times(partition, begin, limit):
                not_yet = np.full(len(shown_us), NOT_YET)
                columns = with_delay_columns(
                    timed.chunk.columns, not_yet, shown_us, timed.chunk.offsets, not_yet
                )
                yield replace(timed, chunk=replace(timed.chunk, columns=columns))
            return

        # The labels are rebuilt from an earlier offset, so skip those before `begin`. The merge needs ascending keys,
        # but the keys may fall after all pending labels were released, so raise them to the largest one so far.
        largest = BEFORE_ALL
        for timed in self._read_label_partition(partition, begin):
            if timed.chunk.span.end > begin:
                keys = np.maximum(timed.keys, largest)
                largest = int(keys[-1])
                yield replace(timed, keys=keys).slice_offsets(begin, limit)
            if limit is not None and timed.chunk.span.end >= limit:
                return

    def _read_with_label_times(
        self, partition: str, begin: int, limit: int | None
    ) -> Iterator[tuple[TimedChunk, I64, I64]]:
        """Yield each chunk of the source with its rows' label arrival times and event times.

        A record whose label has an invalid arrival time is rejected.
        """
        for timed in super()._timed_chunks(partition, begin, limit=limit):
            chunk = timed.chunk
            # `clock` is the latest event time up to each row. It stands in for a time that has no substitute.
            clock = timed.keys[chunk.offsets - chunk.span.begin]
            shown_us = replace_bad_times(timed.event_ts_us)
            shown_us = np.where(shown_us < 0, np.maximum(clock, 0), shown_us)
            known_us, reasons = self.delay.arrival_times(chunk.columns, shown_us)
            # A label follows its own record, even in an unordered log.
            known_us = np.maximum(known_us, np.maximum(clock, shown_us) + 1)

            if reasons:
                good = np.ones(len(clock), np.bool_)
                good[list(reasons)] = False
                chunk = reject_rows(chunk, reasons, self.delay.format_times(chunk.columns, reasons))
                timed = TimedChunk(chunk, timed.event_ts_us[good], timed.keys)
                known_us = known_us[good]
                shown_us = shown_us[good]
            yield timed, known_us, shown_us

    def _read_label_partition(self, partition: str, begin: int) -> Iterator[TimedChunk]:
        """Yield a partition's labels in order of arrival, starting at or before the offset `begin`.

        A run that reaches the end of the source releases all pending labels. If the source has grown since then, this
        method releases them at the same offsets (`_ends`), so that the labels keep the order that they had in that run.
        """
        name = strip_pass_suffix(partition)
        ends = self._ends[name]
        # Read from one such offset to the next. For example, the ends [0, 50, 80] and begin=60 give the ranges [50, 80)
        # and [80, the end of the source).
        first_start = max((end for end in ends if end <= begin), default=0)
        starts = [first_start, *(end for end in ends if end > begin)]

        self._open_count += 1
        try:
            for start, end in zip(starts, [*starts[1:], None], strict=True):
                with closing(WaitingRecords()) as waiting:
                    yield from self._read_labels_between(partition, start, end, waiting)
        except OSError as error:
            advice = "free some disk space, or set TMPDIR to another folder"
            raise SourceError(name, begin, f"cannot hold labels back: {error}; {advice}") from error
        finally:
            self._open_count -= 1

    def _read_labels_between(
        self, partition: str, next_offset: int, end: int | None, waiting: WaitingRecords
    ) -> Iterator[TimedChunk]:
        """Yield the labels of the records at offsets [next_offset, end), renumbered in order of arrival."""
        name = strip_pass_suffix(partition)
        # From here on, `next_offset` is the offset of the next label, and `reached` that of the next source record.
        reached = next_offset
        clock_us = BEFORE_ALL
        # `waiting` releases thousands of records at once, so beyond CHUNK_BYTES it gets only stand-ins for the long ones.
        # Their file is freed only at the end, so it is not used while few records wait.
        long_records = LongRecords()
        waiting_bytes = 0

        def release_labels(until_us: int, latest_us: int) -> Iterator[TimedChunk]:
            """Yield the labels that arrive by `until_us`, with event times of at most `latest_us`."""
            nonlocal next_offset, waiting_bytes
            for rows in waiting.take_due(until_us, MEMORY_BYTES // self._open_count):
                waiting_bytes -= int(record_sizes(rows).sum())
                due = EventChunk.from_rows(partition, next_offset, rows)
                next_offset = due.span.end
                for chunk in _restore_long_records(due, long_records):
                    known_us = delay_column(chunk.columns, KNOWN)
                    yield TimedChunk(chunk, np.minimum(known_us, latest_us), known_us)

        for timed, known_us, shown_us in self._read_with_label_times(name, next_offset, end):
            chunk = timed.chunk
            records = chunk.columns
            if waiting_bytes > CHUNK_BYTES:
                records = long_records.set_aside(records)
            waiting_bytes += int(record_sizes(records).sum())
            waiting.add(records, known_us, shown_us, chunk.offsets, self._tie_break_keys(chunk))
            reached = chunk.span.end
            clock_us = int(timed.keys.max(initial=clock_us))
            yield from release_labels(until_us=clock_us, latest_us=clock_us)
        if reached == next_offset:  # every record has had its label
            return

        if end is None and self.folder is not None:
            self.folder.set_safe_offsets(name, [*self._ends[name], reached])
        # Cap the remaining labels' event times at the end of the log. Later times would make the model's state expire.
        is_last = name == self._last_partition
        log_end_us = max(clock_us, 0 if is_last else self._last_time_us)
        yield from release_labels(until_us=NONE_LEFT, latest_us=log_end_us)
        # Rejected and skipped records have no labels. Pad for them, so that both partitions end at the same offset.
        for gap in chunks_for_lost_range(partition, next_offset, reached, self.columns):
            no_times = gap.offsets  # empty, because a gap has no rows
            yield TimedChunk(gap, no_times, np.full(gap.skipped, clock_us))

    def _tie_break_keys(self, chunk: EventChunk) -> U64:
        """Return keys that shuffle labels which arrive at the same time, while keeping each slate together."""
        ties = chunk.offsets.view(np.uint64)
        if self._keys_of is not None and len(ties):
            keys = self._keys_of(chunk.columns)
            ties = np.where(is_in_slate(keys), keys, ties)
        return salted_hash(ties, 0)

    @cached_property
    def _last_partition(self) -> str:
        """The source partition that begins last."""
        return max(self.source.partitions(), key=self._earliest_time_bound)

    @cached_property
    def _last_time_us(self) -> int:
        """The latest event time of that partition, which takes a whole read of it to find."""
        chunks = super()._timed_chunks(self._last_partition, 0, limit=None)
        return max((int(chunk.keys.max(initial=0)) for chunk in chunks), default=0)


def _restore_long_records(due: EventChunk, long_records: LongRecords) -> Iterator[EventChunk]:
    """Yield labeled records in parts of bounded size, with the long ones in place of their stand-ins."""
    # The records were set aside without the delay columns, so these are added again.
    records = replace(due, columns=due.columns.drop_columns(list(COLUMNS)))
    for part in long_records.restore(records):
        if part is records:  # it has no stand-ins
            yield due
        else:
            rows = part.offsets - due.span.begin
            values = (delay_column(due.columns, name)[rows] for name in COLUMNS)
            yield replace(part, columns=with_delay_columns(part.columns, *values))


def _batch_end_limit(held: MicroBatch, size: int) -> int:
    """Return the stream position before which a batch of up to `size` records must end. See _SLACK."""
    known_us, shown_us = (delay_column(held.columns, name)[:size] for name in (KNOWN, SHOWN_AT))
    labeled = known_us > NOT_YET
    places = held.places[:size]
    # Each label must take effect by its limit. End the batch at the first record shown after an earlier label's limit.
    limits = np.where(labeled, known_us + (known_us - shown_us) // _SLACK, NONE_LEFT)
    is_stale = ~labeled & (shown_us > np.minimum.accumulate(limits))
    if not is_stale.any():
        return held.end
    return max(int(places[is_stale.argmax()]), held.begin + _LEAST_RECORDS)


def _limit_shown_records(stream: Iterator[MicroBatch], records: int) -> Iterator[MicroBatch]:
    """Yield batches until `records` records were shown, without splitting a slate."""
    if records <= 0:
        return

    for batch in stream:
        is_source = np.array([pass_number(name) != LABELS for name in batch.partitions])
        origins = batch.origins_at(np.arange(batch.end - batch.begin))
        # The number of shown records before each position in the batch, followed by their total.
        before = np.append(0, np.cumsum(is_source[origins]))
        if before[-1] > records:
            cuts = slate_boundaries(batch)
            allowed_cuts = cuts[before[cuts - batch.begin] <= records]
            cut = int(allowed_cuts[-1])
            if cut > batch.begin:
                yield batch.split_at(cut)[0]
            return
        records -= int(before[-1])
        yield batch
