"""Reading a partition's event times, and replacing implausible ones (docs/design/sources.md#clock-errors).

A single event time far in the future would expire embeddings and reset all windowed statistics. Each time is
therefore compared with its neighbors in the partition, which gives the same result when the stream is reread.

There are two checks. ingest.stream.clock_errors finds a few records whose times are slightly ahead, and
implausible_time_mask() finds longer bursts that are far ahead.

Only the time is replaced. The record is kept, because a check can be wrong, for example in a log that is
sorted by user.
"""

from __future__ import annotations

import zlib
from collections import deque
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.arrow import arrow_array
from trilith.ingest.errors import SourceError
from trilith.ingest.record_sizes import CHUNK_BYTES, memory_bytes
from trilith.ingest.stream.clock_errors import (
    BELIEVED,
    LEAST_JUMP_US,
    LEAST_NEIGHBOURS,
    corrected_times,
    has_time_jump,
)
from trilith.ingest.stream.events import KEY_BITS, NO_TIME, reject_rows
from trilith.ingest.stream.joiner_marks import (
    FINAL_LABEL,
    final_label_mask,
    has_final_labels,
    is_tallied,
    tally_kinds,
)
from trilith.ingest.stream.source import read_with_context
from trilith.ingest.stream.spill import Spill, Spilled
from trilith.ingest.stream.time_units import find_wrong_time_units
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.columns.values import format_scalar
from trilith.model.features.rows import InputRows
from trilith.model.record_kinds import Kind, is_kind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64, Bool
    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.skimming import Skim
    from trilith.model.assembly.event_time import EventTimeSpec

    # A chunk and its stamps, which are int64[3, n] with each row's offset, event time and delay group. The rows of
    # one group are written equally long after their event time. Group 0 has the undelayed rows and group 1 the
    # joined examples. Each deferred label has a group of its own.
    Read = tuple[EventChunk, I64]

# Rows of an array of stamps.
_OFFSETS = 0
_TIMES = 1
_DELAY_GROUPS = 2
# The delay group of joined examples. Higher groups belong to deferred labels.
_JOINED_GROUP = 1
# The sort key (TimedChunk.keys) of the records that precede a partition's first valid event time.
BEFORE_ALL = int(np.iinfo(np.int64).min)
# Each group of _STEP records is compared with the median time of _WITNESSES records, sampled from the next 1,024. One
# small sort thus detects a burst of up to about 500 wrong times. Records more than _REACH away have no influence.
_STEP = 16
_WITNESSES = 64
_REACH = _STEP * (_WITNESSES + 1)
# Near a partition's end, a time is compared with the median of at least this many other records. Earlier records are
# used if too few follow. A jump forward in time is thus trusted once the partition has five records after the jump.
_NEAREST = 8
# A partition counts as unordered if time goes backward at more than one in _RARE sampled records. Large jumps are
# normal in such a partition, so a time may be ahead by _AHEAD_PER_FALL times the typical backward step. For example,
# steps back of a day allow a jump of a year.
_RARE = 7
_AHEAD_PER_FALL = 365
# A placeholder for an unknown wall clock, later than any event time.
_NEVER = 1 << 62


@dataclass(frozen=True, slots=True)
class TimedChunk:
    """A chunk of records from one partition, with their event times.

    event_ts_us: Each row's time, which is negative if it is not trusted (see events.replace_bad_times).
    keys: For each record, the running maximum of the times, by which partitions are merged in time order.
    """

    chunk: EventChunk
    event_ts_us: I64
    keys: I64

    def slice_offsets(self, begin: int, end: int | None) -> TimedChunk:
        """Return the records at the offsets [begin, end), or up to the chunk's end if `end` is None."""
        span = self.chunk.span
        begin = max(begin, span.begin)
        end = span.end if end is None else min(end, span.end)
        if (begin, end) == (span.begin, span.end):
            return self
        end = max(begin, end)
        first, last = np.searchsorted(self.chunk.offsets, (begin, end)).tolist()
        return TimedChunk(
            self.chunk.slice_offsets(begin, end),
            self.event_ts_us[first:last],
            self.keys[begin - span.begin : end - span.begin],
        )

    def copy(self) -> TimedChunk:
        """Return a copy that owns its memory, so that the file's buffers can be freed."""
        rows = np.arange(self.chunk.columns.num_rows)
        columns = self.chunk.columns.take(arrow_array(rows))
        return TimedChunk(
            replace(self.chunk, columns=columns, offsets=self.chunk.offsets.copy()),
            self.event_ts_us.copy(),
            self.keys.copy(),
        )


@dataclass(frozen=True, slots=True)
class TimeContext:
    """Reference times for deciding whether a partition's event times are plausible.

    now_us() returns the wall-clock time, and first_times() returns the source's first event times.
    """

    now_us: Callable[[], int] = lambda: _NEVER
    first_times: Callable[[], I64] = lambda: np.ones(1, np.int64)


def iter_timed_chunks(
    read: Callable[[int], Iterator[EventChunk]],
    begin: int,
    spec: EventTimeSpec | OffsetClock,
    max_jump_us: int | None,
    context: TimeContext | None = None,
    skim: Skim | None = None,
) -> Iterator[TimedChunk]:
    """Yield a partition's chunks from record `begin` with event times, rejecting unreadable times.

    A time is implausible if it is more than `max_jump_us` ahead of most nearby records. The exception is a time in a
    series of at least _REACH consecutive records that are all within `max_jump_us` of that time.

    The check reads ahead, except within such a series and at a live partition's current end. If reading raises
    SourceError, the records before the error are yielded first.

    read: Yields the partition's chunks from an offset, which may precede `begin` to provide context.
    spec: How to read the times. With an OffsetClock, all times are 0, and the records keep the source's order.
    max_jump_us: None disables the check.
    skim: Parses the remaining columns of a partly parsed chunk, so that a rejected record is reported in full.
    """
    if isinstance(spec, OffsetClock):
        for chunk in read(begin):
            zeros = np.zeros(chunk.span.end - chunk.span.begin, np.int64)
            yield TimedChunk(
                chunk, zeros[: len(chunk.offsets)], zeros if chunk.keys is None else chunk.keys
            )
        return

    reach = 0 if max_jump_us is None else _REACH
    context = context or TimeContext()
    first_times = None if max_jump_us is None else context.first_times
    chunks = (
        _extract_times(chunk, spec, first_times, skim)
        for chunk in read_with_context(read, begin, reach)
    )

    checker = _TimeChecker(max_jump_us, context)
    end = max(0, begin - reach)
    last_key = BEFORE_ALL
    # The chunks before `begin` are checked only to give the checker its context, and are not yielded.
    for (chunk, stamps), following in _with_lookahead(chunks, reach, checker.are_consistent):
        if chunk.is_idle_marker:
            yield TimedChunk(chunk, stamps[_TIMES], stamps[_TIMES])
            continue
        times = checker.check(chunk, stamps, following)
        end = chunk.span.end
        if end > max(begin, chunk.span.begin):
            keys = _merge_keys(chunk, times, begin, last_key)
            last_key = int(keys[-1])
            yield TimedChunk(chunk, times, keys).slice_offsets(begin, None)

    if end < begin:
        next(read(begin), None)  # the partition ends before `begin`: let the source report that


class _TimeChecker:
    """Checks the times of a partition's chunks in order, and remembers the last _REACH records."""

    def __init__(self, max_jump_us: int | None, context: TimeContext) -> None:
        self._max_jump_us = max_jump_us
        self._context = context
        # The stamps of the rows within _REACH offsets before the next chunk.
        self._behind: I64 = np.empty((3, 0), np.int64)
        # The latest offset range and result of are_consistent(). The lookahead and check() request the same range.
        self._checked_range = (0, 0)
        self._is_consistent = False

    def are_consistent(self, buffered: Sequence[Read]) -> bool:
        """Return whether the buffered records' times are consistent enough to skip the outlier checks."""
        if self._max_jump_us is None:
            return False
        first, _ = buffered[0]
        last, _ = buffered[-1]
        if self._checked_range != (first.span.begin, last.span.end):
            self._checked_range = (first.span.begin, last.span.end)
            parts = [self._behind, *(stamps for _, stamps in buffered)]
            filled = [part for part in parts if part.size]
            self._is_consistent = _is_long_without_jumps(filled, self._max_jump_us)
        return self._is_consistent

    def check(self, chunk: EventChunk, stamps: I64, following: Sequence[Read]) -> I64:
        """Return the next chunk's times, in which the implausible ones are negative."""
        times: I64 = stamps[_TIMES]
        if self._max_jump_us is None:
            return times

        if not self.are_consistent([(chunk, stamps), *following]):
            ahead = [later[:, :_REACH] for _, later in following]
            around = np.concatenate([self._behind, stamps, *ahead], axis=1)
            times = _flag_implausible_times(
                around, self._behind.shape[1], len(times), self._max_jump_us, self._context
            )
            is_live = any(later.is_idle_marker for later, _ in following)
            if _has_stray_future_times(around, self._context, is_live=is_live):
                times = np.where(times > self._context.now_us() + LEAST_JUMP_US, NO_TIME, times)

        behind = np.concatenate([self._behind, stamps[:, -_REACH:]], axis=1)
        self._behind = behind[:, behind[_OFFSETS].searchsorted(chunk.span.end - _REACH) :]
        return times


def _merge_keys(chunk: EventChunk, times: I64, begin: int, last_key: int) -> I64:
    """Return a chunk's TimedChunk.keys. `last_key` is the key of the record before the chunk."""
    span = chunk.span
    keys = np.full(span.end - span.begin, last_key)
    rows = slice(None) if len(keys) == len(times) else chunk.offsets - span.begin
    keys[rows] = times
    # The running maximum below gives a record without a trusted time the key of the record before it.
    keys[keys < 0] = BEFORE_ALL
    if chunk.keys is not None:  # add up to 1 ms, so that the ties of shuffled files interleave
        keys[keys >= 0] += (chunk.keys[keys >= 0] * 1_000) >> KEY_BITS

    # Records before `begin` must not affect the order of later ones.
    keys[: max(0, begin - span.begin)] = BEFORE_ALL
    if keys[0] < last_key or (keys[1:] < keys[:-1]).any():
        keys = np.maximum.accumulate(np.maximum(keys, last_key))
    return keys


def _flag_implausible_times(
    around: I64, first: int, count: int, max_jump_us: int, context: TimeContext
) -> I64:
    """Return the times of `count` records from index `first`. An implausible one becomes NO_TIME or ~substitute.

    around: The offsets, times and delay groups of these records and their neighbors, as in the type alias `Read`.
    """
    checked = slice(first, first + count)
    offsets, times, delay_groups = around
    corrected = np.empty_like(times)
    for rows in _joined_and_other_rows(delay_groups):
        corrected[rows] = corrected_times(
            offsets[rows], times[rows], min(max_jump_us, LEAST_JUMP_US), context.now_us()
        )

    # Exclude the records of deferred labels, such as purchases, from the second check. They are written long after
    # their event time, so the ordinary records around them would seem too far ahead by comparison.
    is_prompt = delay_groups <= _JOINED_GROUP
    is_implausible = np.zeros(count, np.bool_)
    is_implausible[is_prompt[checked]] = implausible_time_mask(
        around[:2, is_prompt],  # the offsets and times
        first=int(is_prompt[:first].sum()),
        count=int(is_prompt[checked].sum()),
        max_jump_us=max_jump_us,
    )
    believed = np.where(is_implausible, NO_TIME, times[checked])
    return np.where(corrected[checked] == BELIEVED, believed, ~corrected[checked])


def _has_stray_future_times(around: I64, context: TimeContext, *, is_live: bool) -> bool:
    """Return whether to distrust times ahead of the wall clock in a partition too short to compare neighbors.

    Such times are trusted if the whole source starts in the future, as a simulation may.
    """
    offsets, times, _ = around
    latest_us = context.now_us() + LEAST_JUMP_US
    if not len(times) or offsets[-1] >= LEAST_NEIGHBOURS or times.max() <= latest_us:
        return False
    # A live partition with so few records and times is distrusted even if the source starts in the future.
    is_alone = is_live and np.count_nonzero(np.diff(times)) < 2 and len(times) < _NEAREST
    return bool(is_alone or (context.first_times() <= latest_us).any())


def implausible_time_mask(around: I64, first: int, count: int, max_jump_us: int) -> Bool:
    """Check `count` records from index `first`, and mark those whose time is too far ahead of most of their neighbors.

    around: The offsets and times of these records and their neighbors, int64[2, n].
    A record's neighbors are the records that follow it. Near a partition's end, earlier records count too.
    """
    if count == 0:
        return np.zeros(0, np.bool_)
    offsets, times = around
    checked = slice(first, first + count)

    # A group here has the records of _STEP consecutive offsets, and is unrelated to delay groups. Its records share
    # their witnesses, which come from the records after it. `groups` gives each checked record's group, counted from
    # the first. `ends` (an offset), `begins` (the index of the first following record) and `follower_counts` have one
    # element per group.
    groups = offsets[checked] // _STEP
    ends = np.arange(groups[0] + 1, groups[-1] + 2) * _STEP
    groups = groups - groups[0]
    begins = np.searchsorted(offsets, ends)
    follower_counts = np.searchsorted(offsets, ends + _STEP * _WITNESSES) - begins
    is_near_end = (follower_counts < _WITNESSES)[groups]

    # First find suspects cheaply: times far ahead of the smallest time that follows. Near the end, where few records
    # follow, use the smallest of all times.
    lowest = np.minimum.accumulate(times[::-1])[::-1][checked]
    lowest[is_near_end] = times.min()
    is_implausible: Bool = times[checked] - lowest > max_jump_us

    # Compare the suspects with witnesses that are evenly spaced from a group's first follower to its last.
    suspect_groups = np.unique(groups[is_implausible & ~is_near_end])
    if len(suspect_groups):
        evenly = (
            (follower_counts[suspect_groups, None] - 1) * np.arange(_WITNESSES) // (_WITNESSES - 1)
        )
        later = times[begins[suspect_groups, None] + evenly]
        latest = np.zeros(len(ends), np.int64)
        latest[suspect_groups] = _latest_plausible_time(later, later, max_jump_us)
        is_implausible &= is_near_end | (times[checked] > latest[groups])

    # Near the end, compare each suspect with its nearest records instead.
    for index in (first + np.flatnonzero(is_implausible & is_near_end)).tolist():
        is_implausible[index - first] = _is_ahead_of_nearest(offsets, times, index, max_jump_us)

    # Trust a time that belongs to a run of similar times over at least _REACH offsets.
    for index in (first + np.flatnonzero(is_implausible)).tolist():
        is_implausible[index - first] = (
            _similar_run_length(offsets, times, index, max_jump_us) < _REACH
        )
    return is_implausible


def _is_ahead_of_nearest(offsets: I64, times: I64, index: int, max_jump_us: int) -> bool:
    """Return whether record `index`, near a partition's end, is too far ahead of the records that follow it.

    If fewer than _NEAREST follow, the records just before it make up that number.
    """
    begin, end = np.searchsorted(offsets, offsets[index] + np.array([-_REACH, _REACH + 1]))
    later = times[index + 1 : end]
    others = np.concatenate([times[begin:index], later])[-_WITNESSES:]
    if not len(others):
        return False
    nearest = later if len(later) >= _NEAREST else others[-_NEAREST:]
    return bool(times[index] > _latest_plausible_time(nearest, others, max_jump_us))


def _similar_run_length(offsets: I64, times: I64, index: int, max_jump_us: int) -> int:
    """Return how many offsets the run of times within `max_jump_us` of record `index` covers around it.

    Only records that are less than _REACH offsets away count.
    """
    begin, end = np.searchsorted(offsets, offsets[index] + np.array([1 - _REACH, _REACH]))
    # `far` lists the records with dissimilar times. The run lies between the nearest one on each side.
    far = np.flatnonzero(np.abs(times[begin:end] - times[index]) > max_jump_us) + begin
    right = np.searchsorted(far, index)
    run_begin = far[right - 1] + 1 if right else begin
    run_end = far[right] if right < len(far) else end
    return int(offsets[run_end - 1] - offsets[run_begin] + 1)


def _is_long_without_jumps(parts: Sequence[I64], max_jump_us: int) -> bool:
    """Return whether these records cover at least _REACH offsets and their event times have no large jump."""
    if not parts or parts[-1][_OFFSETS, -1] - parts[0][_OFFSETS, 0] + 1 < _REACH:
        return False

    jump_us = min(max_jump_us, LEAST_JUMP_US)
    latest_us = max(int(part[_TIMES].max()) for part in parts)
    span_us = latest_us - min(int(part[_TIMES].min()) for part in parts)
    if span_us <= jump_us:
        return True  # a dense log needs no comparison of neighbors

    times, delay_groups = np.concatenate([part[1:] for part in parts], axis=1)
    return span_us <= max_jump_us and not any(
        has_time_jump(times[rows], jump_us) for rows in _joined_and_other_rows(delay_groups)
    )


def _joined_and_other_rows(delay_groups: I64) -> Sequence[Bool | slice]:
    """Return separate selectors for joined examples, for each deferred label, and for all other rows."""
    if not delay_groups.any():
        return (slice(None),)
    return [delay_groups == group for group in np.unique(delay_groups)]


def _latest_plausible_time(witnesses: I64, sequence: I64, max_jump_us: int) -> I64:
    """Return the latest plausible event time: the median of the times `witnesses` (int64[..., w]) plus an allowed jump.

    sequence: Nearby times in partition order. If they often go backward, the jump may exceed `max_jump_us`.
    """
    witness_count = witnesses.shape[-1]
    length = sequence.shape[-1]
    median = np.partition(witnesses, witness_count // 2)[..., witness_count // 2]
    # Only the times up to the median are used below. The largest `rare` of their falls count as exceptions.
    half = length // 2
    rare = max(2, half // _RARE)
    if half <= rare:  # there are too few times to find a typical fall
        return median + max_jump_us

    # Use only times up to the median, because the return from a wrong future time is also a fall.
    early = sequence <= np.partition(sequence, half, axis=-1)[..., half, None]
    # Replace each later time with the last early time before it, or with the first time if there is none.
    latest_early = np.maximum.accumulate(np.where(early, np.arange(length), 0), axis=-1)
    sequence = np.take_along_axis(sequence, latest_early, axis=-1)

    # The typical fall is the largest one after the `rare` largest are set aside.
    falls = np.maximum(sequence[..., :-1] - sequence[..., 1:], 0)
    largest_rank = length - 2  # there are length - 1 falls
    typical_rank = largest_rank - rare
    typical_fall = np.partition(falls, typical_rank, axis=-1)[..., typical_rank]
    latest: I64 = median + np.maximum(max_jump_us, _AHEAD_PER_FALL * typical_fall)
    return latest


def parsable_event_times(chunk: EventChunk, spec: EventTimeSpec, stop: int) -> list[int]:
    """Return the readable event times of a chunk's rows before the offset `stop`."""
    _, stamps = _extract_times(chunk, spec)
    offsets, times, _ = stamps
    readable: list[int] = times[offsets < stop].tolist()
    return readable


def _extract_times(
    chunk: EventChunk,
    spec: EventTimeSpec,
    first_times: Callable[[], I64] | None = None,
    skim: Skim | None = None,
) -> Read:
    """Reject a chunk's rows with an unreadable time. Return the chunk, and its rows' offsets, times and delay groups.

    With `first_times`, also reject times in the wrong unit, such as milliseconds instead of seconds.
    """
    if chunk.is_idle_marker:
        return chunk, np.empty((3, 0), np.int64)
    rows = InputRows(chunk.columns, np.empty(0, np.int64))
    times = spec.extract(rows)
    reasons = {row: rejection.reason for row, rejection in rows.rejections.items()}
    if first_times is not None:
        reasons |= find_wrong_time_units(times, spec, first_times)

    if reasons:
        if skim is not None:
            chunk = replace(chunk, columns=skim.complete(chunk.columns))
        values = {row: format_scalar(chunk.columns[spec.column][row]) for row in reasons}
        chunk = reject_rows(chunk, reasons, values)
        times = np.delete(times, list(reasons))

    stamps = np.empty((3, len(times)), np.int64)
    stamps[_OFFSETS] = chunk.offsets
    stamps[_TIMES] = times
    delay_groups = stamps[_DELAY_GROUPS]
    delay_groups[:] = 0
    if is_tallied(chunk.columns):
        delay_groups[is_kind(tally_kinds(chunk.columns), Kind.JOINED)] = _JOINED_GROUP
    if has_final_labels(chunk.columns):
        # Each deferred label, such as a purchase, has its own delay. Use a hash of its name as its delay group.
        for label in map(str, chunk.columns[FINAL_LABEL].unique().drop_null()):
            delay_groups[final_label_mask(chunk.columns, label)] = zlib.crc32(label.encode())
    return chunk, stamps


def _with_lookahead(
    chunks: Iterator[Read], reach: int, is_settled: Callable[[Sequence[Read]], bool]
) -> Iterator[tuple[Read, Sequence[Read]]]:
    """Yield each chunk together with the following chunks, up to `reach` records ahead.

    Reading ahead stops early if `is_settled` returns True or a live partition has no new records. The following
    chunks are a view of the buffer, which is valid only until the next item is requested. They may lack their
    columns, which wait in a temporary file once the buffer has CHUNK_BYTES.
    """
    held: deque[Read] = deque()
    # The sizes of the columns that were in memory when the next chunk was needed, or else the columns in the file.
    # The keys are the chunks' first offsets.
    sizes: dict[int, int] = {}
    spilled: dict[int, Spilled[pa.RecordBatch]] = {}
    spill = Spill()
    is_open = True
    failure = None

    def must_read_ahead() -> bool:
        if not held:
            return True
        oldest, _ = held[0]
        newest, _ = held[-1]
        is_far_enough = newest.span.end >= oldest.span.end + reach
        return not (is_far_enough or newest.is_idle_marker or is_settled(held))

    def make_room() -> None:
        """Move the newest chunk's columns to the file if the buffer is full."""
        newest, stamps = held[-1]
        begin = newest.span.begin
        if begin in sizes or begin in spilled:
            return
        size_bytes = memory_bytes(newest.columns)
        is_full = bool(sizes) and sum(sizes.values()) + size_bytes > CHUNK_BYTES
        columns = spill.put(newest.columns) if is_full else None
        if columns is None:
            sizes[begin] = size_bytes
        else:
            spilled[begin] = columns
            held[-1] = replace(newest, columns=newest.columns.select([])), stamps

    while held or is_open:
        while is_open and must_read_ahead():
            if held:
                make_room()
            try:
                held.append(next(chunks))
            except StopIteration:
                is_open = False
            except SourceError as error:
                is_open = False
                failure = error
        if held:
            chunk, stamps = held.popleft()
            if not chunk.is_idle_marker:
                sizes.pop(chunk.span.begin, None)
                if chunk.span.begin in spilled:
                    chunk = replace(chunk, columns=spilled.pop(chunk.span.begin).load())
            yield (chunk, stamps), held
    if failure is not None:
        raise failure
