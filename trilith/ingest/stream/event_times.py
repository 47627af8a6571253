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
    tally_kinds,
)
from trilith.ingest.stream.source import read_with_context
from trilith.ingest.stream.time_units import find_wrong_time_units
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.columns.values import format_scalar
from trilith.model.features.rows import InputRows
from trilith.model.record_kinds import Kind, is_kind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from trilith.base.arrays import I64, Bool
    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.skimming import Skim
    from trilith.model.assembly.event_time import EventTimeSpec

    # A chunk, and int64[3, n] with each row's offset, event time and delay group. Rows in one group are written equally
    # long after their event time: 0 is for undelayed rows, 1 for joined examples, and others for deferred labels.
    Read = tuple[EventChunk, I64]

# The sort key (TimedChunk.keys) of the records that precede a partition's first valid event time.
BEFORE_ALL = int(np.iinfo(np.int64).min)
# Each group of _STEP records is compared with the median time of _WITNESSES records, sampled from the next 1,024. One
# small sort thus detects a burst of up to about 500 wrong times. Records more than _REACH away have no influence.
_STEP, _WITNESSES = 16, 64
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
    end = max(0, begin - reach)
    behind = np.empty((3, 0), np.int64)
    largest = BEFORE_ALL
    context = context or TimeContext()
    first_times = None if max_jump_us is None else context.first_times
    chunks = (
        _extract_times(chunk, spec, first_times, skim)
        for chunk in read_with_context(read, begin, reach)
    )

    def are_times_consistent(held: Iterable[Read]) -> bool:
        """Return whether the buffered records' times are consistent enough to skip the outlier checks."""
        parts = [part for part in (behind, *(marks for _, marks in held)) if part.shape[1]]
        return max_jump_us is not None and _is_long_without_jumps(parts, max_jump_us)

    for (chunk, marks), following in _with_lookahead(chunks, reach, are_times_consistent):
        if chunk.is_idle_marker:
            yield TimedChunk(chunk, marks[1], marks[1])
            continue
        judged = marks[1]
        if max_jump_us is not None:
            if not are_times_consistent([(chunk, marks), *following]):
                ahead = [later[:, :_REACH] for _, later in following]
                around = np.concatenate([behind, marks, *ahead], axis=1)
                judged = _flag_implausible_times(
                    around, behind.shape[1], marks.shape[1], max_jump_us, context
                )
                is_live = any(later.is_idle_marker for later, _ in following)
                if _has_stray_future_times(around, context, is_live=is_live):
                    judged = np.where(judged > context.now_us() + LEAST_JUMP_US, NO_TIME, judged)
            behind = np.concatenate([behind, marks[:, -_REACH:]], axis=1)
            behind = behind[:, behind[0].searchsorted(chunk.span.end - _REACH) :]
        end = chunk.span.end
        if end <= max(begin, chunk.span.begin):
            continue
        keys = np.full(chunk.span.end - chunk.span.begin, largest)
        rows = slice(None) if len(keys) == marks.shape[1] else marks[0] - chunk.span.begin
        keys[rows] = judged
        keys[keys < 0] = BEFORE_ALL
        if chunk.keys is not None:  # add up to 1 ms, so that the ties of shuffled files interleave
            keys[keys >= 0] += (chunk.keys[keys >= 0] * 1_000) >> KEY_BITS
        # Records before `begin` must not affect the order of later ones.
        keys[: max(0, begin - chunk.span.begin)] = BEFORE_ALL
        if keys[0] < largest or (keys[1:] < keys[:-1]).any():
            keys = np.maximum.accumulate(np.maximum(keys, largest))
        largest = int(keys[-1])
        yield TimedChunk(chunk, judged, keys).slice_offsets(begin, None)
    if end < begin:
        next(read(begin), None)  # the partition ends before `begin`: let the source report that


def _flag_implausible_times(
    around: I64, first: int, count: int, max_jump_us: int, context: TimeContext
) -> I64:
    """Return the times of `count` records from index `first`. An implausible one becomes NO_TIME or ~substitute.

    around: The offsets, times and delay groups of these records and their neighbors, as in the type alias `Read`.
    """
    own = slice(first, first + count)
    offsets, times, has_waited = around
    corrected = np.empty_like(times)
    for rows in _joined_and_other_rows(has_waited):
        corrected[rows] = corrected_times(
            offsets[rows], times[rows], min(max_jump_us, LEAST_JUMP_US), context.now_us()
        )
    # Exclude the records of deferred labels, such as purchases, from the second check. They are written long after
    # their event time, so the ordinary records around them would seem too far ahead by comparison.
    is_judged = has_waited <= 1
    absurd = np.zeros(count, np.bool_)
    absurd[is_judged[own]] = implausible_time_mask(
        around[:2, is_judged], int(is_judged[:first].sum()), int(is_judged[own].sum()), max_jump_us
    )
    believed = np.where(absurd, NO_TIME, times[own])
    return np.where(corrected[own] == BELIEVED, believed, ~corrected[own])


def _has_stray_future_times(around: I64, context: TimeContext, *, is_live: bool) -> bool:
    """Return whether to distrust times ahead of the wall clock in a partition too short to compare neighbors.

    Such times are trusted if the whole source starts in the future, as a simulation may.
    """
    offsets, times, _ = around
    latest_us = context.now_us() + LEAST_JUMP_US
    if not len(times) or offsets[-1] >= LEAST_NEIGHBOURS or times.max() <= latest_us:
        return False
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
    own = slice(first, first + count)
    steps = offsets[own] // _STEP
    steps, ends = steps - steps[0], np.arange(steps[0] + 1, steps[-1] + 2) * _STEP
    begins = np.searchsorted(offsets, ends)
    follow = np.searchsorted(offsets, ends + _STEP * _WITNESSES) - begins
    is_near_end = (follow < _WITNESSES)[steps]
    # First find suspects cheaply: times far ahead of the smallest time that follows. Near the end, where few records
    # follow, use the smallest of all times.
    lowest = np.minimum.accumulate(times[::-1])[::-1][own]
    lowest[is_near_end] = times.min()
    absurd: Bool = times[own] - lowest > max_jump_us
    judged = np.unique(steps[absurd & ~is_near_end])
    if len(judged):
        evenly = (follow[judged, None] - 1) * np.arange(_WITNESSES) // (_WITNESSES - 1)
        later = times[begins[judged, None] + evenly]
        latest = np.zeros(len(ends), np.int64)
        latest[judged] = _latest_plausible_time(later, later, max_jump_us)
        absurd &= is_near_end | (times[own] > latest[steps])
    for place in (first + np.flatnonzero(absurd & is_near_end)).tolist():
        begin, end = np.searchsorted(offsets, offsets[place] + np.array([-_REACH, _REACH + 1]))
        later = times[place + 1 : end]
        others = np.concatenate([times[begin:place], later])[-_WITNESSES:]
        nearest = later if len(later) >= _NEAREST else others[-_NEAREST:]
        absurd[place - first] = len(others) > 0 and (
            times[place] > _latest_plausible_time(nearest, others, max_jump_us)
        )
    for place in (first + np.flatnonzero(absurd)).tolist():
        begin, end = np.searchsorted(offsets, offsets[place] + np.array([1 - _REACH, _REACH]))
        far = np.flatnonzero(np.abs(times[begin:end] - times[place]) > max_jump_us) + begin
        right = np.searchsorted(far, place)
        run_begin = far[right - 1] + 1 if right else begin
        run_end = far[right] if right < len(far) else end
        absurd[place - first] = offsets[run_end - 1] - offsets[run_begin] + 1 < _REACH
    return absurd


def _is_long_without_jumps(parts: Sequence[I64], max_jump_us: int) -> bool:
    """Return whether these records cover at least _REACH offsets and their event times have no large jump."""
    if not parts or parts[-1][0, -1] - parts[0][0, 0] + 1 < _REACH:
        return False
    times, has_waited = np.concatenate([part[1:] for part in parts], axis=1)
    jump_us = min(max_jump_us, LEAST_JUMP_US)
    return int(times.max() - times.min()) <= max_jump_us and not any(
        has_time_jump(times[rows], jump_us) for rows in _joined_and_other_rows(has_waited)
    )


def _joined_and_other_rows(has_waited: I64) -> Sequence[Bool | slice]:
    """Return separate selectors for joined examples, for each deferred label, and for all other rows."""
    return (
        [has_waited == kind for kind in np.unique(has_waited)]
        if has_waited.any()
        else (slice(None),)
    )


def _latest_plausible_time(witnesses: I64, sequence: I64, max_jump_us: int) -> I64:
    """Return the latest plausible event time: the median of the times `witnesses` (int64[..., w]) plus an allowed jump.

    sequence: Nearby times in partition order. If they often go backward, the jump may exceed `max_jump_us`.
    """
    w = witnesses.shape[-1]
    s = sequence.shape[-1]
    median = np.partition(witnesses, w // 2)[..., w // 2]
    steps = s // 2
    rare = max(2, steps // _RARE)
    if steps <= rare:
        return median + max_jump_us
    early = sequence <= np.partition(sequence, s // 2, axis=-1)[..., s // 2, None]
    latest_early = np.maximum.accumulate(np.where(early, np.arange(s), 0), axis=-1)
    sequence = np.take_along_axis(sequence, latest_early, axis=-1)
    falls = np.maximum(sequence[..., :-1] - sequence[..., 1:], 0)
    common = np.partition(falls, s - 2 - rare, axis=-1)[..., s - 2 - rare]
    latest: I64 = median + np.maximum(max_jump_us, _AHEAD_PER_FALL * common)
    return latest


def parsable_event_times(chunk: EventChunk, spec: EventTimeSpec, stop: int) -> list[int]:
    """Return the readable event times of a chunk's rows before the offset `stop`."""
    offsets, times, _ = _extract_times(chunk, spec)[1]
    found: list[int] = times[offsets < stop].tolist()
    return found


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
    reasons = {row: found.reason for row, found in rows.rejections.items()}
    if first_times is not None:
        reasons |= find_wrong_time_units(times, spec, first_times)
    if reasons:
        if skim is not None:
            chunk = replace(chunk, columns=skim.complete(chunk.columns))
        values = {row: format_scalar(chunk.columns[spec.column][row]) for row in reasons}
        chunk = reject_rows(chunk, reasons, values)
        times = np.delete(times, list(reasons))
    kinds = is_kind(tally_kinds(chunk.columns), Kind.JOINED).astype(np.int64)
    if has_final_labels(chunk.columns):
        # Each deferred label, such as a purchase, has its own delay. Use a hash of its name as its delay group.
        for label in map(str, chunk.columns[FINAL_LABEL].unique().drop_null()):
            kinds = np.where(
                final_label_mask(chunk.columns, label), zlib.crc32(label.encode()), kinds
            )
    return chunk, np.stack([chunk.offsets, times, kinds])


def _with_lookahead(
    chunks: Iterator[Read], reach: int, is_settled: Callable[[Iterable[Read]], bool]
) -> Iterator[tuple[Read, Sequence[Read]]]:
    """Yield each chunk together with the following chunks, up to `reach` records ahead.

    Reading ahead stops early if `is_settled` returns True or a live partition has no new records.
    """
    held: deque[Read] = deque()
    is_open = True
    failure = None
    while held or is_open:
        while is_open and (
            not held
            or (
                held[-1][0].span.end < held[0][0].span.end + reach
                and not held[-1][0].is_idle_marker
                and not is_settled(held)
            )
        ):
            try:
                found = next(chunks, None)
            except SourceError as error:
                found = None
                failure = error
            is_open = found is not None
            held.extend([found] if found is not None else [])
        if held:
            yield held.popleft(), held
    if failure is not None:
        raise failure
