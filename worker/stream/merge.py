"""Merge partitions into one stream by event time.

The next record is always the one with the smallest sort key, which normally follows its event time. Ties go to the
partition that is listed first. The order therefore does not depend on chunk sizes or on earlier reads.

A live stream is an exception. An idle partition does not block the others, so a record that arrives in it later may
follow records with larger event times.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from dataclasses import dataclass, replace
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import BrokenPartitionsError, SourceError
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.ordering.passes import strip_pass_suffix
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.events import KEY_BITS
from trilith.worker.stream.micro_batch import InvalidRecord, MicroBatch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.base.arrays import I32, I64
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


@dataclass(frozen=True, slots=True)
class MergeInput:
    """One input partition of the event-time merge. `open` yields its chunks from offset `begin` or later.

    earliest: A lower bound on its event times. The partition is not opened until the merge reaches that time.
    """

    partition: str
    begin: int
    earliest: int
    open: Callable[[int], Iterator[TimedChunk]]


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
    wait: Wait | None = None,
    on_broken: Callable[[SourceError], object] | None = None,
) -> Iterator[MicroBatch | None]:
    """Yield the records of all partitions in event-time order, in pieces of any size.

    If more than `most_open` partitions overlap in time, the excess files are closed between reads and buffer
    about `waiting_records` records in total. If a partition fails, the others continue, and its SourceError
    is raised after they end.

    place: The stream position of the first record.
    wait: Set for a live stream, which keeps all files open. If all partitions are idle, the merge yields None and
        then calls this function.
    on_broken: Called as soon as a partition of a live stream fails.
    """
    is_live = wait is not None
    if is_live:
        most_open = len(feeds)

    # The partitions that the merge has not reached yet. The next one is last.
    upcoming = [_Buffer(rank, feed) for rank, feed in enumerate(feeds)]
    upcoming.sort(key=attrgetter("start"), reverse=True)
    # The partitions that the merge has reached, and that have neither ended nor failed.
    active: list[_Buffer] = []
    failures: list[SourceError] = []
    try:
        while active or upcoming or is_live:
            if upcoming and not active:
                active.append(upcoming.pop())
            active = _refill_buffers(active, most_open, waiting_records, failures)
            if is_live:
                _report_and_clear(failures, on_broken)

            ready = [buffer for buffer in active if not buffer.is_quiet]
            if not ready:  # all active partitions are idle, or none is left
                if upcoming:
                    active.append(upcoming.pop())
                elif wait is not None:
                    yield None
                    if not wait():
                        return
                continue

            # The order is known only up to the end of the buffer that runs out first. A limit is a pair of a sort key
            # and a partition's rank, as is `start`.
            limit = min((int(buffer.sort_keys[-1]), buffer.rank) for buffer in ready)
            if upcoming and upcoming[-1].start < limit:
                # Merge up to the next partition's earliest time, then open that partition.
                limit = upcoming[-1].start
                active.append(upcoming.pop())

            piece = _merge_up_to(limit, ready, place)
            if piece is not None:
                place = piece.end
                yield piece
    finally:
        for buffer in active:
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


def _refill_buffers(
    active: Sequence[_Buffer], most_open: int, waiting_records: int, failures: list[SourceError]
) -> list[_Buffer]:
    """Refill the partitions' empty read buffers, and return the partitions that have not ended.

    A partition that fails is left out too, and its error is appended to `failures`.
    """
    # The partitions beyond `most_open` cannot stay open, so each reads an equal share of `waiting_records` at once.
    budget = max(1, waiting_records // max(1, len(active) - most_open))
    free_slots = most_open - sum(buffer.is_open for buffer in active)

    filled = []
    for buffer in active:
        was_open = buffer.is_open
        may_stay_open = was_open or free_slots > 0
        try:
            if buffer.fill(budget=None if may_stay_open else budget):
                filled.append(buffer)
        except SourceError as error:
            failures.append(error)
        free_slots -= buffer.is_open - was_open  # opening takes a slot, and closing frees one
    return filled


class _Buffer:
    """The records of one partition that are read but not yet merged. `rank` breaks ties between partitions."""

    def __init__(self, rank: int, feed: MergeInput) -> None:
        self.rank = rank
        self.feed = feed
        self.start = (feed.earliest, rank)
        # The offset of the next record to merge.
        self.position = feed.begin
        # Whether the last poll returned no records.
        self.is_quiet = False
        self._chunks: Iterator[TimedChunk] | None = None
        # The buffered chunks, oldest first. fill() removes those that have been read completely.
        self._waiting: deque[TimedChunk] = deque()

    @property
    def is_open(self) -> bool:
        return self._chunks is not None

    @property
    def sort_keys(self) -> I64:
        """The sort keys of the next buffered records. After a successful fill(), there are none only if `is_quiet`."""
        if not self._waiting:
            return np.empty(0, np.int64)
        first = self._waiting[0]
        return first.keys[self.position - first.chunk.span.begin :]

    def fill(self, budget: int | None) -> bool:
        """Read more if the buffer is empty. Return False if the partition has ended.

        budget: How many records to read before closing the file again. If None, read one chunk and keep the file open.
        """
        self.is_quiet = False
        while len(self.sort_keys) == 0:
            # The oldest chunk is used up, so drop it. If it is the only one and is an idle marker, stop for now.
            if len(self._waiting) > 1:
                self._waiting.popleft()
                continue
            if self._waiting and self._waiting.pop().chunk.is_idle_marker:
                self.is_quiet = True
                return True

            if self._chunks is None:
                self._chunks = self.feed.open(self.position)
            if budget is None:
                self._waiting.extend(islice(self._chunks, 1))
            else:
                self._read_ahead(self._chunks, budget)
                self.close()
            if not self._waiting:
                self.close()
                return False
        return True

    def _read_ahead(self, chunks: Iterator[TimedChunk], budget: int) -> None:
        """Buffer copies of up to `budget` records."""
        end = self.position + budget
        try:
            for chunk in chunks:
                self._waiting.append(chunk.slice_offsets(self.position, end).copy())
                if chunk.chunk.span.end >= end:
                    return
        except SourceError:
            if not self._waiting:
                raise
            # Deliver the buffered records first. The next read will raise the same error again.

    def count_records_up_to(self, limit: tuple[int, int]) -> int:
        """Count the buffered records that sort at or before `limit`, an (event time, partition) pair."""
        key, rank = limit
        # Records with exactly this key count only if this partition wins the tie.
        return int(np.searchsorted(self.sort_keys, key, "right" if self.rank <= rank else "left"))

    def take(self, count: int) -> TimedChunk:
        """Remove and return the next `count` records, at least one."""
        begin = self.position
        self.position = self.position + count
        return self._waiting[0].slice_offsets(begin, self.position)

    def close(self) -> None:
        close_stream(self._chunks)
        self._chunks = None


def _merge_up_to(
    limit: tuple[int, int], buffers: Sequence[_Buffer], place: int
) -> MicroBatch | None:
    """Take the records up to `limit` from the buffers, and return them in order, or None if there are none."""
    # The buffers are in the order of their ranks, so that the stable sort below breaks ties by rank.
    counts = {}
    for buffer in sorted(buffers, key=attrgetter("rank")):
        if count := buffer.count_records_up_to(limit):
            counts[buffer] = count
    if not counts:
        return None
    if len(counts) == 1:
        buffer, count = counts.popitem()
        only = buffer.take(count)
        return MicroBatch.from_chunk(only.chunk, only.event_ts_us, place)

    offsets = tuple(buffer.position for buffer in counts)
    keys = np.concatenate([buffer.sort_keys[:count] for buffer, count in counts.items()])
    taken = [buffer.take(count) for buffer, count in counts.items()]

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
        np.arange(len(taken), dtype=np.int32),
        [part.chunk.span.end - part.chunk.span.begin for part in taken],
    )
    columns = concat_batches([part.chunk.columns for part in taken])
    return MicroBatch(
        begin=place,
        end=place + len(order),
        partitions=tuple(part.chunk.span.partition for part in taken),
        offsets=offsets,
        origins=origins[order],
        places=row_places[by_place],
        columns=columns.take(by_place),
        event_ts_us=np.concatenate([part.event_ts_us for part in taken])[by_place],
        invalid_records=sorted(invalid_records, key=attrgetter("place")),
        skipped=sum(part.chunk.skipped for part in taken),
    )
