"""The stream reader, which merges a source's partitions into one stream and resumes where the shards stopped.

After a restore, shards may be at different stream offsets. A batch that only some shards have applied must be
rebuilt identically, and no batch may cross a shard's offset. So reading starts at the offsets of the shard that is
furthest behind, and ends a batch whenever it reaches the offsets of another shard.

For example, if two shards are at the offsets 100 and 130, the reader first *catches up* from 100 to the *limit* 130,
and then reads on without a limit. Catching up ignores the pacing, and does not wait for new records. A live source
yields an *idle marker*, an empty chunk, if it has no records. The marker is *silent* if the source did not respond.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.base.clock import SystemClock
from trilith.base.reasons import Reason, ReasonCode
from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import SourceError
from trilith.ingest.record_sizes import CHUNK_BYTES
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.event_times import (
    BEFORE_ALL,
    TimeContext,
    iter_timed_chunks,
    parsable_event_times,
)
from trilith.ingest.stream.events import EventChunk, RejectedRecord, replace_bad_times
from trilith.ingest.stream.source import PREVIEWED_RECORDS
from trilith.model.assembly.event_time import OffsetClock
from trilith.ps.deletions import NO_DELETIONS
from trilith.ps.stream import Span, current_stream_stage, min_positions
from trilith.worker.stream.batching import flush_at_end, iter_batches, iter_slate_batches
from trilith.worker.stream.merge import (
    MOST_MIXED,
    MOST_OPEN,
    merge_by_event_time,
    mix_in_groups,
)
from trilith.worker.stream.merge_buffer import MergeInput
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.pacing import ALONE, BatchingRules
from trilith.worker.stream.slates import identify_slates
from trilith.worker.stream.transient_errors import read_with_retries

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Mapping, Sequence

    from trilith.base.arrays import I64
    from trilith.base.clock import Clock
    from trilith.ingest.stream.event_times import TimedChunk
    from trilith.ingest.stream.skimming import Skim
    from trilith.ingest.stream.source import Source
    from trilith.model.assembly.event_time import EventTimeSpec
    from trilith.model.features.slates import InferredSlates
    from trilith.ps.deletions import Deletions
    from trilith.ps.store.manifest import Skips
    from trilith.ps.stream import Positions
    from trilith.worker.stream.batching import DensityLimit, OffsetSizes
    from trilith.worker.stream.pacing import Pacing
    from trilith.worker.stream.slates import SlateKeys
    from trilith.worker.stream.trained_files import TrainedFiles

# While a live stream is idle, the reader checks every _QUIET_S seconds whether it should stop. After _IDLE_WAITS checks,
# the interval becomes _IDLE_S seconds.
_QUIET_S = 0.02
_IDLE_S = 0.1
_IDLE_WAITS = 50
# How many times to try to reread records that a lagging shard lacks. These attempts take at least 2.5 minutes.
_MOST_ATTEMPTS = 256
# The first event times of this many partitions are the reference for judging which times are plausible.
_PREVIEWED_PARTITIONS = 4
# Each call of the text parser has an overhead equal to parsing hundreds of records. So complete_batches() collects
# small batches until they have this many records, and parses their remaining columns together.
_PARSED_AT_ONCE = 4_096
LOST = Reason("could not be read again, after a restart or a shard's failure", ReasonCode.LOST)


@dataclass(frozen=True, slots=True)
class StreamRequest:
    """The part of a stream that a worker opens for training.

    partitions: The partitions to read, by their names in the first pass.
    states: Each shard's stream offsets. Reading starts at the oldest.
    skips, deletions: The offset ranges and the IDs whose records to leave out.
    only_uneven: Read only the records that some shards have applied and others have not.
    is_over: Returns whether to end a live stream.
    pacing: Keeps this worker in step with the others.
    until: The offset at which to stop in each partition. Here, a partition's name includes the suffix of its pass.
    files: If set, the source checks its files against these marks, and adds to them.
    """

    partitions: Sequence[str]
    states: Sequence[Positions]
    skips: Skips = field(default_factory=dict)
    only_uneven: bool = False
    is_over: Callable[[], bool] = lambda: False
    pacing: Pacing = ALONE
    until: Positions | None = None
    deletions: Deletions = NO_DELETIONS
    files: TrainedFiles | None = None

    @property
    def is_history(self) -> bool:
        return current_stream_stage(dict.fromkeys(self.partitions, 0)) == "history"


@dataclass(eq=False)
class StreamReader:
    """A reader of a source's partitions in event-time order, in batches. Not thread-safe.

    columns: The column names for batches without rows.
    max_jump_us: How far an event time may be ahead of nearby records before it is replaced (train.max_jump).
    sizes: How many examples each offset counts as, or None if each counts as one.
    at_once: How many small batches may be yielded as one, for speed.
    is_over: Returns whether to end a live stream. It is polled while the stream is idle.
    on_broken: Called as soon as a partition of a live stream fails.
    slate_keys: Returns each record's slate key. No batch splits a slate. If None, each record is its own slate.
    inferred_slates: If set, records with equal slate keys form one slate only if they are close together.
    size_at: Returns the batch size at a stream position. If None, all batches have `batch_size`.
    density: The rule that keeps the batches of a sparse stream small, if any.
    pacing: Keeps this worker in step with the others.
    clock: The wall clock against which event times are checked.
    until: The offsets at which to stop reading the partitions.
    skim: If set, the source parses only some columns at first, and complete_batches() parses the rest.
    """

    source: Source
    event_time: EventTimeSpec | OffsetClock
    _: KW_ONLY
    columns: Sequence[str]
    batch_size: int
    max_jump_us: int | None = None
    sizes: OffsetSizes | None = None
    at_once: int = 1
    is_over: Callable[[], bool] = lambda: False
    on_broken: Callable[[SourceError], object] | None = None
    slate_keys: SlateKeys | None = None
    inferred_slates: InferredSlates | None = None
    size_at: Callable[[int], int] | None = None
    density: DensityLimit | None = None
    pacing: Pacing = ALONE
    pass_number: int = 0
    clock: Clock | None = None
    until: Positions | None = None
    skim: Skim | None = None

    _most_open = MOST_OPEN

    def __post_init__(self) -> None:
        self._size_at = self.size_at or (lambda _: self.batch_size)
        # A subclass may set this to end batches early. It is the `cut_at` argument of iter_slate_batches().
        self._cut_at: Callable[[MicroBatch, int], int] | None = None

        # If small batches are yielded together, the pacing must release enough records for all of them at once.
        combines_batches = self.at_once != 1 and not self.slate_keys and not self.sizes
        self._batching_rules = BatchingRules(
            times=self._event_times,
            size_at=(lambda _: self.batch_size * self.at_once)
            if combines_batches
            else self._size_at,
            sizes=self.sizes,
            density=None if combines_batches else self.density,
            pass_number=self.pass_number,
        )

        # The cache of _earliest_time_bound().
        self._earliest: dict[str, int] = {}
        self._context = TimeContext((self.clock or SystemClock()).now_us, self._first_event_times)
        # The cache of _first_event_times().
        self._first_times_us: list[int] = []
        # The number of waits for records since the reader last returned to short waits (see _IDLE_WAITS).
        self._wait_count = 0

    def read(
        self,
        partitions: Sequence[str],
        states: Sequence[Mapping[str, int]],
        *,
        place: int = 0,
        stop: int | None = None,
        only_uneven: bool = False,
    ) -> Iterator[MicroBatch]:
        """Yield batches of these stream partitions, starting at the lowest offsets that any shard reached.

        Records that some shard has applied but that can no longer be read are rejected. Raises
        ingest.errors.SourceError for an unreadable partition after the others have ended.

        partitions: The partition names, in tie-breaking order.
        states: Each shard's offsets (0 if absent).
        place: The number to give the first record.
        stop: The record number at which to end.
        only_uneven: Read only the records that some shards have applied and others have not.
        """
        failures: list[SourceError] = []
        ranks = self._partition_ranks(partitions, states)
        begins = {
            name: min((state.get(name, 0) for state in states), default=0) for name in partitions
        }

        # First, read the records that only some shards have applied.
        for limits in catch_up_offsets(partitions, states):
            reached = dict(begins)
            for batch in self._read_between_offsets(
                begins, limits, place, stop=None, failures=failures
            ):
                reached.update((span.partition, span.end) for span in batch.spans)
                place = batch.end
                yield replace(batch, ranks=ranks)

            # The lagging shards must also advance past the records that could not be read again.
            for name in partitions:
                for begin in range(reached[name], limits[name], self.batch_size):
                    end = min(begin + self.batch_size, limits[name])
                    lost = self._lost_records_batch(name, begin, end, place)
                    place = lost.end
                    yield lost
            begins = dict(limits)

        if not only_uneven:
            # All shards are now at `begins`, so read on without a limit.
            rest = self._read_between_offsets(
                begins, limits=None, place=place, stop=stop, failures=failures
            )
            with closing(rest):
                for batch in rest:
                    yield batch if ranks is None else replace(batch, ranks=ranks)
        elif self.source.is_live and self.on_broken is not None:
            # This call only brought all shards to the same offsets for a barrier. A live job must continue afterwards,
            # even without an unreadable partition, so report the failures instead of raising them.
            while failures:
                self.on_broken(failures.pop())
        if failures:
            raise failures[0]

    def _partition_ranks(
        self, partitions: Sequence[str], states: Sequence[Mapping[str, int]]
    ) -> dict[str, int] | None:
        """Number the partitions in the source's order, so that all workers order simultaneous events alike.

        Deleted partitions are counted too, so that the numbers do not decrease when old files are removed. Returns
        None unless the workers are paced by windows.
        """
        if not self.pacing.cuts_batches:
            return None
        listed = self.source.partitions()
        gone = len({name for state in states for name in state}.difference(listed))
        ranks = {name: rank for rank, name in enumerate(listed, gone + 1)}
        # A partition that the source does not list gets the lowest rank.
        return {name: ranks.get(name, 1) for name in partitions}

    def _read_between_offsets(
        self,
        begins: Mapping[str, int],
        limits: Mapping[str, int] | None,
        place: int,
        stop: int | None,
        failures: list[SourceError],
    ) -> Generator[MicroBatch]:
        """Yield batches from the partition offsets `begins` on. A SourceError is appended to `failures`, not raised.

        limits: The offsets at which catching up ends. If None, the reader follows the pacing, and reads up to `until`
            or to the end of the stream.
        """
        ends = (self.until or {}) if limits is None else limits
        names = [name for name in begins if name not in ends or begins[name] < ends[name]]
        # Start times matter only for unread partitions, and only if there are several partitions.
        earliest = self._start_times(
            [name for name in names if not begins[name] and len(names) > 1]
        )
        feeds = [
            MergeInput(
                name,
                begins[name],
                earliest.get(name, BEFORE_ALL),
                partial(self._timed_chunks, name, limit=ends.get(name)),
            )
            for name in names
        ]
        if len(begins) > MOST_MIXED:
            feeds = mix_in_groups(feeds, list(begins))

        wait = self._wait_for_records if self.source.is_live and limits is None else None
        # Reading ahead frees memory only if it reaches the end, which a busy Kafka topic or event log may never do.
        is_message_log = self.source.needs_saved_names or self.source.has_retention
        pieces = merge_by_event_time(
            feeds,
            place,
            most_open=self._most_open,
            may_read_ahead=wait is None or not is_message_log,
            wait=wait,
            on_broken=self.on_broken,
        )
        if self.slate_keys is not None:
            pieces = identify_slates(pieces, self.slate_keys, self.inferred_slates)
        density = self.density
        if limits is None:
            pieces = self.pacing.cut(pieces, self._batching_rules)
            if self.pacing.cuts_batches and self._batching_rules.density is not None:
                density = None  # cut() has already applied this limit, and its batches must not be split again

        try:
            if self.slate_keys is not None or self._cut_at is not None or density is not None:
                yield from iter_slate_batches(
                    pieces, self._size_at, stop, self.sizes, self._cut_at, density, self.at_once
                )
            else:
                yield from iter_batches(
                    pieces, place, self._size_at, stop, self.sizes, self.at_once
                )
        except SourceError as error:
            failures.append(error)

    def _event_times(self, records: MicroBatch) -> I64:
        clock = self.event_time
        if isinstance(clock, OffsetClock):
            return clock.event_times_us(records.places)
        return replace_bad_times(records.event_ts_us)

    def _wait_for_records(self) -> bool:
        """Wait for new records. Return False if reading should stop."""
        if not self.is_over():
            self._wait_count += 1
            self.source.wait(_QUIET_S if self._wait_count < _IDLE_WAITS else _IDLE_S)
        return not self.is_over()

    def _timed_chunks(
        self, partition: str, begin: int, *, limit: int | None
    ) -> Iterator[TimedChunk]:
        """Yield a partition's chunks with their event times, from the offset `begin` up to `limit` or to its end."""

        def read_from(offset: int) -> Iterator[EventChunk]:
            if self.skim is None:
                chunks = self.source.read(partition, offset)
            else:
                chunks = self.source.skim(partition, offset, self.skim)
            return _check_no_gaps(chunks, partition, offset)

        read: Callable[[int], Iterator[EventChunk]] = read_from
        if self.source.is_live:
            most_attempts = None if limit is None else _MOST_ATTEMPTS
            read = partial(read_with_retries, read_from, partition, most_attempts=most_attempts)

        for chunk in iter_timed_chunks(
            read, begin, self.event_time, self.max_jump_us, self._context, self.skim
        ):
            if limit is not None and chunk.chunk.is_idle_marker:
                if chunk.chunk.is_silent and self.source.is_live and self._wait_for_records():
                    continue  # wait for the partition's server to return
                return  # the remaining records, which some shard has applied, are lost

            # Go back to the short wait (_QUIET_S) in two cases:
            # - The source's server does not respond. Retries are a number of waits apart, so long waits delay them.
            # - Records have arrived in a job with windows. Other workers now wait until this one reports being idle.
            # Otherwise a long wait is harmless, because new records end it early.
            are_others_waiting = self.pacing.cuts_batches and not chunk.chunk.is_idle_marker
            if chunk.chunk.is_silent or are_others_waiting:
                self._wait_count = 0
            yield chunk.slice_offsets(begin, limit)
            if limit is not None and chunk.chunk.span.end >= limit:
                return

    def _start_times(self, partitions: Sequence[str]) -> Positions:
        """Return each partition's earliest plausible event time, at which the merge will open the partition."""
        starts_us = {name: self._earliest_time_bound(name) for name in partitions}
        previous_us = BEFORE_ALL
        for name in sorted(starts_us, key=starts_us.__getitem__):
            if self.max_jump_us is not None and starts_us[name] - previous_us > self.max_jump_us:
                # The partition seems to begin long after the others, but its first event times may be wrong. Use its
                # first plausible time if that is earlier, so that the merge does not open the partition too late.
                starts_us[name] = min(starts_us[name], self._first_plausible(name))
                self._earliest[name] = starts_us[name]
            previous_us = max(previous_us, starts_us[name])
        return starts_us

    def _first_plausible(self, partition: str) -> int:
        """Return a partition's first event time that is trusted, or BEFORE_ALL if none can be read."""
        try:
            for chunk in self._timed_chunks(partition, 0, limit=None):
                if chunk.chunk.is_idle_marker:
                    break
                if chunk.keys[-1] > BEFORE_ALL:
                    return int(chunk.keys[chunk.keys > BEFORE_ALL][0])
        except SourceError:
            pass  # the error is reported when the partition is read
        return BEFORE_ALL

    def _earliest_time_bound(self, partition: str) -> int:
        """Return a lower bound on a partition's plausible event times."""
        if partition not in self._earliest:
            default = 0 if isinstance(self.event_time, OffsetClock) else BEFORE_ALL
            self._earliest[partition] = min(self._preview_event_times(partition), default=default)
        return self._earliest[partition]

    def _first_event_times(self) -> I64:
        """Return the event times of the first records in the source's first few partitions."""
        if not self._first_times_us:
            names = self.source.partitions()[:_PREVIEWED_PARTITIONS]
            self._first_times_us = [
                time for name in names for time in self._preview_event_times(name)
            ]
        return np.array(self._first_times_us, np.int64)

    def _preview_event_times(self, partition: str) -> list[int]:
        """Return the event times of a fixed number of a partition's first records, whatever its chunk size."""
        times: list[int] = []
        if isinstance(self.event_time, OffsetClock):
            return times
        try:
            for chunk in self.source.preview(partition):
                times += parsable_event_times(chunk, self.event_time, PREVIEWED_RECORDS)
                if chunk.span.end >= PREVIEWED_RECORDS or chunk.is_idle_marker:
                    break
        except SourceError:
            return []  # the error is reported when the partition is read
        return times

    def _lost_records_batch(self, partition: str, begin: int, end: int, place: int) -> MicroBatch:
        """Return a batch without rows, which rejects the records at the offsets [begin, end) as LOST."""
        empty = pa.RecordBatch.from_pydict(
            {name: pa.nulls(0) for name in self.columns} or {"nothing": pa.nulls(0)}
        )
        lost = [RejectedRecord(partition, offset, LOST, "") for offset in range(begin, end)]
        nothing = np.empty(0, np.int64)
        chunk = EventChunk(Span(partition, begin, end), nothing, empty, lost)
        return MicroBatch.from_chunk(chunk, nothing, place)


def complete_batches(batches: Iterator[MicroBatch], skim: Skim) -> Iterator[MicroBatch]:
    """Parse the columns that the source left unparsed because of `skim`, and yield the complete batches.

    The stream must be finite, because small batches are held back to be parsed together.
    """
    held: list[MicroBatch] = []
    with closing(flush_at_end(batches)) as stream:
        for batch in stream:
            if batch is not None:
                held.append(batch)
            is_full = (
                sum(part.end - part.begin for part in held) >= _PARSED_AT_ONCE
                or 2 * sum(part.size_bytes for part in held) >= CHUNK_BYTES
            )
            if batch is not None and not skim.parsers:  # the source has left nothing unparsed
                yield held.pop()
            elif held and (is_full or batch is None):
                # Parse all held batches together, and give each its own rows back.
                rows = skim.complete(concat_batches([part.columns for part in held]))
                while held:
                    count = len(held[0].places)
                    yield replace(held.pop(0), columns=rows.slice(0, count))
                    rows = rows.slice(count)


def catch_up_offsets(
    partitions: Sequence[str], states: Sequence[Mapping[str, int]]
) -> list[Positions]:
    """Return the offsets at which each stage of reading must end, if the shards resume from different offsets.

    The stages ensure that no batch crosses an offset that some shard has reached. If different shards are ahead in
    different partitions, each stage advances only one partition. For example, with the offsets of two partitions:

    - Shards at (1, 2) and (3, 4) give the one stage (3, 4).
    - Shards at (1, 4) and (3, 2) start at (1, 2), and give the stages (3, 2) and (3, 4).
    """
    shard_offsets = [{name: state.get(name, 0) for name in partitions} for state in states]
    ordered = sorted(shard_offsets, key=lambda offsets: sum(offsets.values()))
    steps = [(behind, ahead) for behind, ahead in pairwise(ordered) if behind != ahead]
    is_chain = all(behind[name] <= ahead[name] for behind, ahead in steps for name in partitions)
    if is_chain:
        return [ahead for _, ahead in steps]

    stages = []
    reached = min_positions(shard_offsets)
    for name in partitions:
        for offset in sorted({offsets[name] for offsets in shard_offsets} - {reached[name]}):
            reached = {**reached, name: offset}
            stages.append(reached)
    return stages


def _check_no_gaps(
    chunks: Iterator[EventChunk], partition: str, begin: int
) -> Iterator[EventChunk]:
    """Yield the chunks, and raise SourceError if they are not consecutive from `begin`."""
    try:
        for chunk in chunks:
            if chunk.span.begin != begin:
                raise SourceError(
                    partition,
                    begin,
                    f"the source was read from one offset but continued at {chunk.span.begin} instead; "
                    "this is a bug in the source",
                )
            begin = chunk.span.end
            yield chunk
    finally:
        close_stream(chunks)
