"""Merge partitions into one stream by event time.

The next record is always the one with the smallest sort key, which normally follows its event time. Ties go to the
partition that is listed first. The order therefore does not depend on chunk sizes or on earlier reads.

A live stream is an exception. An idle partition does not block the others, so a record that arrives in it later may
follow records with larger event times.
"""

from __future__ import annotations

import logging
import math
import sys
from dataclasses import replace
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import BrokenPartitionsError, SourceError
from trilith.ingest.record_sizes import CHUNK_BYTES, memory_bytes, training_weight
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.ordering.passes import strip_pass_suffix
from trilith.ingest.stream.events import KEY_BITS
from trilith.ingest.stream.spill import MOST_SPILLED_BYTES, Spill
from trilith.worker.stream.merge_buffer import Limit, MergeBuffer, MergeInput, Share
from trilith.worker.stream.micro_batch import InvalidRecord, MicroBatch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.base.arrays import I32
    from trilith.ingest.stream.event_times import TimedChunk

    # Waits briefly for new records of a live stream. Returns False if reading should stop.
    Wait = Callable[[], bool]

logger = logging.getLogger(__name__)

# The default for the number of partitions that stay open between reads.
MOST_OPEN = 32
# The maximum number of shuffled files to merge at once. It is limited because each merge step visits all of them.
MOST_MIXED = 128
# The default for the number of records that all other active partitions buffer together.
_WAITING_RECORDS = 1 << 18
# The current chunks of the open partitions take at most this much, unless only one is open. Their readers hold about
# twice as much again.
_OPEN_BYTES = 2 * CHUNK_BYTES
# A step has a fixed cost for each partition. With many partitions, it therefore waits for this many records of each.
_STEP_RECORDS = 256
# This limit follows all records.
_END: Limit = (int(np.iinfo(np.int64).max), sys.maxsize)


def mix_in_groups(feeds: Sequence[MergeInput], partitions: Sequence[str]) -> list[MergeInput]:
    """Shift the sort keys of shuffled partitions, so that the merge reads them in groups of at most MOST_MIXED.

    With n groups, each group has every nth partition. A group is read to its end before the next one begins.
    """
    groups = math.ceil(len(partitions) / MOST_MIXED)
    # A shuffled file's keys have KEY_BITS bits, so the group number above them takes precedence.
    starts = {name: (rank % groups) << KEY_BITS for rank, name in enumerate(partitions)}

    def delay(feed: MergeInput) -> MergeInput:
        start = starts[feed.partition]
        order = FilePart.from_name(strip_pass_suffix(feed.partition)).order
        # Leave a file alone if it is not shuffled, or if it is ordered by time.
        if order is None or order.time:
            return feed

        def open_shifted(offset: int) -> Iterator[TimedChunk]:
            return (replace(chunk, keys=chunk.keys + start) for chunk in feed.open(offset))

        return replace(feed, earliest=start, open=open_shifted)

    return [delay(feed) for feed in feeds]


def merge_by_event_time(
    feeds: Sequence[MergeInput],
    place: int,
    *,
    most_open: int = MOST_OPEN,
    waiting_records: int = _WAITING_RECORDS,
    may_read_ahead: bool = True,
    wait: Wait | None = None,
    on_broken: Callable[[SourceError], object] | None = None,
) -> Iterator[MicroBatch | None]:
    """Yield the records of all partitions in event-time order, in pieces of any size.

    If more than `most_open` partitions overlap in time, or if their chunks are large, the excess files are closed between
    reads. They keep about `waiting_records` records in memory, and further ones in a temporary file. If a partition
    fails, the others continue, and its SourceError is raised after they end.

    place: The stream position of the first record.
    may_read_ahead: Whether partitions with large chunks may use the temporary file.
    wait: Set for a live stream. If all partitions are idle, the merge yields None and then calls this function. Live
        partitions read ahead only if their chunks are large. They stay open, because only an open file stays readable
        after it is deleted or rotated away.
    on_broken: Called as soon as a partition of a live stream fails.
    """
    open_limit = _OpenLimit(
        partitions=most_open if wait is None else math.inf,
        size_bytes=_OPEN_BYTES if may_read_ahead else math.inf,
        closes_excess=wait is None,
    )
    buffers = _Buffers(feeds, most_open, waiting_records, open_limit)
    failures = buffers.failures
    try:
        while buffers.active or buffers.upcoming or wait is not None:
            limit = buffers.read_next_step()
            if wait is not None:
                _report_and_clear(failures, on_broken)

            piece = _merge_up_to(limit, buffers.active, place)
            buffers.drop_ended()
            if piece is not None:
                place = piece.end
                record_bytes = memory_bytes(piece.columns) / (piece.end - piece.begin)
                record_bytes *= int(training_weight(record_bytes))
                yield replace(piece, record_bytes=record_bytes)
            elif limit == _END and wait is not None:  # all partitions are idle, or none is left
                yield None
                if not wait():
                    return
    finally:
        for buffer in buffers.active:
            buffer.close()

    if failures:
        raise failures[0] if len(failures) == 1 else BrokenPartitionsError(failures)


def _report_and_clear(
    failures: list[SourceError], on_broken: Callable[[SourceError], object] | None
) -> None:
    while failures:
        failure = failures.pop()
        logger.error("%s; continuing with the other partitions", failure)
        if on_broken is not None:
            on_broken(failure)


class _OpenLimit(NamedTuple):
    """How many partitions may keep whole chunks, how large these may be together, and whether the others are closed."""

    partitions: float
    size_bytes: float
    closes_excess: bool


class _Buffers:
    """The buffers of all partitions. See merge_by_event_time() for the arguments.

    upcoming: The partitions that the merge has not reached yet. The next one is last.
    active: The partitions that the merge has reached, and that have neither ended nor failed.
    """

    def __init__(
        self,
        feeds: Sequence[MergeInput],
        most_open: int,
        waiting_records: int,
        open_limit: _OpenLimit,
    ) -> None:
        spill = Spill()
        self.upcoming = [MergeBuffer(rank, feed, spill) for rank, feed in enumerate(feeds)]
        self.upcoming.sort(key=attrgetter("start"), reverse=True)
        self.active: list[MergeBuffer] = []
        self.failures: list[SourceError] = []

        self._most_open = most_open
        self._waiting_records = waiting_records
        self._open_limit = open_limit
        # The size of each open partition's latest chunk. An idle partition has none.
        self._open_bytes: dict[MergeBuffer, int] = {}

    def read_next_step(self) -> Limit:
        """Read more records, and return the limit up to which their order is known.

        That is the lowest horizon of any buffer, or the start of the next partition. With few partitions, a step ends
        there. With many, that buffer is extended or that partition is opened, until the step is large enough.
        """
        for buffer in self.active:
            if buffer.is_empty:
                self._extend(buffer)
        # Ranks differ, so the buffers themselves are never compared.
        heap = [(buffer.horizon, buffer) for buffer in self.active if _has_more(buffer)]
        heapify(heap)

        # The size of the pieces that lie wholly below the limit.
        records = 0
        size_bytes = 0
        while heap or self.upcoming:
            has_few = len(heap) <= self._most_open
            if self.upcoming and (not heap or self.upcoming[-1].start < heap[0][0]):
                buffer = self.upcoming.pop()
                self.active.append(buffer)
                if has_few:
                    return buffer.start
            else:
                _, buffer = heappop(heap)
                records += buffer.last_records
                size_bytes += buffer.last_bytes
                wanted = min(_STEP_RECORDS * len(heap), self._waiting_records)
                if has_few or records >= wanted or size_bytes >= CHUNK_BYTES:
                    return buffer.horizon

            self._extend(buffer)
            if _has_more(buffer):
                heappush(heap, (buffer.horizon, buffer))
        return _END

    def drop_ended(self) -> None:
        """Forget the partitions that have ended. The step in which one ends includes all its records."""
        self.active = [buffer for buffer in self.active if not buffer.has_ended]

    def _extend(self, buffer: MergeBuffer) -> None:
        self._open_bytes.pop(buffer, None)
        try:
            buffer.extend(self._share_for)
        except SourceError as error:
            self.failures.append(error)
            buffer.has_ended = True
            buffer.close()
        if buffer.is_open and not buffer.is_quiet:
            self._open_bytes[buffer] = buffer.last_bytes

    def _share_for(self, chunk_bytes: int) -> Share | None:
        """Return None if one more partition, whose chunk has this size, may keep it. Otherwise return its share."""
        others = self._open_bytes
        limit = self._open_limit
        if not others:
            return None
        if (
            len(others) < limit.partitions
            and sum(others.values()) + chunk_bytes <= limit.size_bytes
        ):
            return None

        count = len(self.active)
        return Share(
            records=max(1, self._waiting_records // count),
            # More partitions may follow, so even the first ones get only a small share.
            size_bytes=CHUNK_BYTES // max(count, MOST_OPEN),
            spilled_bytes=MOST_SPILLED_BYTES // 2 // count,
            may_close=limit.closes_excess,
        )


def _has_more(buffer: MergeBuffer) -> bool:
    """Return whether the merge must wait for a partition's next records."""
    return not (buffer.is_quiet or buffer.has_ended)


def _merge_up_to(limit: Limit, buffers: Sequence[MergeBuffer], place: int) -> MicroBatch | None:
    """Take the records up to `limit` from the buffers, and return them in order, or None if there are none."""
    # The buffers are in the order of their ranks, so that the stable sort below breaks ties by rank.
    by_rank = sorted(buffers, key=attrgetter("rank"))
    by_partition = [parts for buffer in by_rank if (parts := buffer.take_up_to(limit))]
    taken = [part for parts in by_partition for part in parts]
    if not taken:
        return None
    if len(taken) == 1:
        return MicroBatch.from_chunk(taken[0].chunk, taken[0].event_ts_us, place)

    first_spans = [parts[0].chunk.span for parts in by_partition]
    keys = np.concatenate([part.keys for part in taken])

    # Each offset gets a position in the merged stream, even if its record is invalid or skipped.
    order = np.argsort(keys, kind="stable")
    places = np.empty(len(order), np.int64)
    places[order] = np.arange(place, place + len(order))

    # `places` has one entry per offset, part after part. Only valid records have rows, so pick out their positions.
    row_places_by_part = []
    invalid_records = []
    start = 0
    for part in taken:
        span = part.chunk.span
        part_places = places[start : start + span.end - span.begin]
        row_places_by_part.append(part_places[part.chunk.offsets - span.begin])
        invalid_records += [
            InvalidRecord(int(part_places[record.offset - span.begin]), record)
            for record in part.chunk.rejected
        ]
        start += len(part_places)

    row_places = np.concatenate(row_places_by_part)
    by_place = np.argsort(row_places)
    origins: I32 = np.repeat(
        np.arange(len(by_partition), dtype=np.int32),
        [sum(len(part.keys) for part in parts) for parts in by_partition],
    )
    columns = concat_batches([part.chunk.columns for part in taken])
    return MicroBatch(
        begin=place,
        end=place + len(order),
        partitions=tuple(span.partition for span in first_spans),
        offsets=tuple(span.begin for span in first_spans),
        origins=origins[order],
        places=row_places[by_place],
        columns=columns.take(by_place),
        event_ts_us=np.concatenate([part.event_ts_us for part in taken])[by_place],
        invalid_records=sorted(invalid_records, key=attrgetter("place")),
        skipped=sum(part.chunk.skipped for part in taken),
    )
