"""The joiner's input: several streams read in event-time order, with a watermark.

The watermark follows the event times that were read, not the wall clock, so pausing the process cannot make
it skip unread records. A partition counts as idle only while it is polled continuously and returns nothing.

Each partition is polled by its own thread. An empty poll gives a chunk that is an idle marker. BEFORE_ALL and
AFTER_ALL are event times before and after all valid ones, and mean that nothing has been read and that all has been
read.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.joiner.keys import hash_column
from trilith.ingest.joiner.recent_times import RecentTimes
from trilith.ingest.joiner.records import (
    AFTER_ALL,
    BEFORE_ALL,
    event_times,
    null_future_times,
    replace_times,
)
from trilith.ingest.joiner.spec import REQUEST
from trilith.ingest.stream.clock_errors import LEAST_NEIGHBOURS
from trilith.ingest.stream.prefetch import IDLE, Prefetcher

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.base.arrays import I64, Bool
    from trilith.base.clock import Clock
    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.source import Source
    from trilith.ps.stream import Positions

IMPRESSIONS = "impressions"
ACTIONS = "actions"
# The number of chunks to prefetch per partition.
_DEPTH = 2
# After an empty poll, wait up to _WAIT_S for records. After _IDLE_POLLS empty polls in a row, wait up to _IDLE_WAIT_S.
_WAIT_S = 0.05
_IDLE_WAIT_S = 0.25
_IDLE_POLLS = 100
# How often to check a source for new partitions.
_POLL_EVERY_S = 5.0
# How long to wait for a lagging partition that has more records.
_TIMEOUT_S = 0.05
# Even an idle partition responds to polls several times a second. A gap between responses that is longer than this
# means that this process, the log's process or the network was paused.
_MOMENT_S = 1.0
# After a pause's backlog is read, the watermark stays delayed for this long, so that producers can retry failed writes.
_AGAIN_S = 10.0


class StreamChunk(NamedTuple):
    """A chunk of records and the name of its stream."""

    stream: str
    chunk: EventChunk


class _Poll(NamedTuple):
    """A partition's poll result.

    responded_s: The monotonic time at which the result arrived.
    taken_us: The latest event time read from any partition when the poll began.
    """

    chunk: EventChunk
    responded_s: float
    taken_us: int


@dataclass(slots=True)
class _Pause:
    """A period in which a partition did not respond, so that its records may arrive late.

    length_us: The length of the pause. The partition's watermark is held back by this much.
    past_us: The estimated event time at the end of the pause. Reading up to it means that the backlog has been read.
    until_s: The partition's total polling time (_Partition.listened_s) at which the watermark is no longer held
        back. It is None until the backlog has been read.
    """

    length_us: int
    past_us: int
    until_s: float | None = None


@dataclass(slots=True)
class _Partition:
    """The read state of one partition.

    chunks: The queue that the partition's polling thread fills. That thread uses none of the other fields.
    responded_s: The monotonic time of the last poll result that was processed.
    newest_us: The latest trusted event time read from this partition. `recent` tells which times are outliers.
    vouched_us: The latest event time read from any partition before this partition's last empty poll. While this
        partition is idle, it counts as read up to that time.
    vouched_from_s: The value of `listened_s` at which `vouched_us` last grew.
    proven_us: A time that the stream has reached, although its records have wrong times. This partition counts as
        read up to that time or `vouched_us`, whichever is earlier.
    next: The chunk that was polled but not returned yet, if any.
    listened_s: The total seconds spent polling this partition, excluding pauses.
    quiet_from_s: The value of `listened_s` at which the partition became idle, or None if it is not idle.
    """

    stream: str
    name: str
    chunks: Prefetcher[_Poll]
    responded_s: float
    pauses: list[_Pause]
    newest_us: int = BEFORE_ALL
    next: EventChunk | None = None
    listened_s: float = 0.0
    quiet_from_s: float | None = None
    vouched_us: int = BEFORE_ALL
    vouched_from_s: float = 0.0
    proven_us: int = BEFORE_ALL
    has_ended: bool = False
    recent: RecentTimes = field(default_factory=RecentTimes)

    @property
    def idle_time_s(self) -> float:
        """How long the partition has been idle, in seconds."""
        return 0.0 if self.quiet_from_s is None else self.listened_s - self.quiet_from_s

    def watermark_us(self, idle_s: float) -> int:
        """Return the event time up to which the partition has been read, apart from late records."""
        is_idle = self.idle_time_s >= idle_s
        vouched_us = self.vouched_us if is_idle else min(self.vouched_us, self.proven_us)
        reached_us = max(self.newest_us, vouched_us)
        return reached_us - sum(pause.length_us for pause in self.pauses)

    def record_response(self, response: _Poll) -> None:
        """Update the partition's pauses and idle time from a poll result, and keep its records in `next`."""
        passed_s = response.responded_s - self.responded_s
        self.responded_s = response.responded_s
        self.listened_s += min(passed_s, _MOMENT_S)
        if passed_s > _MOMENT_S:
            length_us = int(passed_s * 1e6)
            self.pauses.append(
                _Pause(length_us, max(self.newest_us, response.taken_us) + length_us)
            )

        is_empty = response.chunk.is_idle_marker and not response.chunk.is_blocked
        if response.chunk.is_blocked:
            self.quiet_from_s = None
        elif is_empty:
            if response.taken_us > self.vouched_us:
                self.vouched_from_s = self.listened_s
            self.vouched_us = response.taken_us
            if self.quiet_from_s is None:
                self.quiet_from_s = self.listened_s
        else:
            self.next = response.chunk
            self.quiet_from_s = None

        # A pause ends _AGAIN_S after its backlog has been read.
        for pause in self.pauses:
            has_read_backlog = is_empty or self.newest_us >= pause.past_us
            if pause.until_s is None and has_read_backlog:
                pause.until_s = self.listened_s + _AGAIN_S
        self.pauses = [
            pause
            for pause in self.pauses
            if pause.until_s is None or self.listened_s < pause.until_s
        ]


class JoinInputs:
    """A reader that merges the partitions of several streams and tracks their watermark. Not thread-safe.

    The watermark is the event time up to which all partitions have been read, minus `lateness_us`.

    - A partition that has been idle for `idle_s` does not block the others. It counts as read up to the latest
      event time that any partition had reached at its last poll.
    - If all partitions are idle, the watermark advances with the wall clock.
    - If a partition stopped responding for a while, the watermark lags by the length of that pause, until the
      delayed records have had time to arrive.

    The caller's thread owns all state, with two exceptions. The polling threads read `newest_us`, which only grows, so
    a stale value only holds the watermark back. Each of them also adds and removes its own partition in `_caught_up`,
    which only decides whether take() waits for that partition.
    """

    def __init__(
        self,
        sources: Mapping[str, Source],
        positions: Mapping[str, Positions],
        clock: Clock,
        *,
        newest_us: int,
        lateness_us: int,
        idle_s: float,
        max_ahead_us: int,
        away_us: int = 0,
        rest_s: float = 0.0,
    ) -> None:
        """Start reading the streams.

        positions: The start offsets by stream. newest_us: The latest event time read before those offsets.
        max_ahead_us: How far a valid event time may be ahead of the time at which its record was appended. If that
            time is unknown, the current time is used.
        away_us: How long the joiner was down before this start.
        rest_s: How long to wait after reading a partition to its end, so that the next poll gets more records.
        """
        self._sources = sources
        self._positions = {name: dict(positions.get(name, {})) for name in sources}
        self._clock = clock
        self._lateness_us = lateness_us
        self._idle_s = idle_s
        self._max_ahead_us = max_ahead_us
        self._away_us = away_us
        self._rest_s = rest_s

        self._closed = threading.Event()
        # Each partition's reading thread sets this event when it has queued a poll result.
        self._has_responded = threading.Event()
        # The partitions whose last poll was empty, as (stream, partition).
        self._caught_up: set[tuple[str, str]] = set()
        self._partitions: dict[tuple[str, str], _Partition] = {}

        for stream, source in sources.items():
            source.match_partitions(self._positions[stream])
        self.newest_us = newest_us
        # How far the latest impressions were ahead of their arrival. Their actions may be as far ahead.
        self._impressions_lead_us = 0
        # Whether enough records have been read to judge new event times by `newest_us`.
        self._is_established = newest_us > BEFORE_ALL
        self._polled_at_s = clock.monotonic_s()
        self._discover_partitions()

    @property
    def positions(self) -> dict[str, Positions]:
        """The next unread offset of each partition, by stream."""
        return {name: dict(positions) for name, positions in self._positions.items()}

    @property
    def all_ended(self) -> bool:
        """Whether all partitions have ended."""
        return all(
            partition.has_ended and partition.next is None
            for partition in self._partitions.values()
        )

    @property
    def max_time_us(self) -> int:
        """The latest acceptable event time: the current time plus the allowed clock skew."""
        return self._clock.now_us() + self._max_ahead_us

    @property
    def watermark_delay_s(self) -> float:
        """The number of seconds by which the watermark is delayed because partitions recently stalled."""
        held = (
            sum(pause.length_us for pause in partition.pauses)
            for partition in self._partitions.values()
        )
        return max(held, default=0) / 1e6

    def close(self) -> None:
        self._closed.set()
        for partition in self._partitions.values():
            partition.chunks.close()

    def take(self, timeout_s: float) -> StreamChunk | None:
        """Return the next chunk, or None on timeout. Raises SourceError if a partition is unreadable."""
        chunk = self._wait_for_chunk(self._clock.monotonic_s() + timeout_s)
        # Look for new partitions after the wait, so that the watermark accounts for any that were created meanwhile.
        is_due = self._clock.monotonic_s() >= self._polled_at_s + _POLL_EVERY_S
        if is_due or any(source.has_new_partitions() for source in self._sources.values()):
            self._discover_partitions()
        return chunk

    def _wait_for_chunk(self, deadline_s: float) -> StreamChunk | None:
        self._has_responded.clear()
        chunk = self._next_ready_chunk()
        if chunk is not None or self.all_ended:
            return chunk
        self._has_responded.wait(deadline_s - self._clock.monotonic_s())
        return self._next_ready_chunk()

    def _next_ready_chunk(self) -> StreamChunk | None:
        """Return a chunk of the partition that is furthest behind and has records, if there is one."""
        for partition in self._partitions.values():
            for _ in range(_DEPTH):  # records may be queued behind the results of empty polls
                if not self._process_next_poll(partition, 0.0):
                    break

        by_age = sorted(
            (partition for partition in self._partitions.values() if not partition.has_ended),
            key=lambda partition: partition.newest_us,
        )
        for partition in by_age:
            if partition.next is None and (partition.stream, partition.name) not in self._caught_up:
                # This partition is furthest behind and may have more records, so try it before the others.
                is_idle = partition.quiet_from_s is not None
                self._process_next_poll(partition, timeout_s=0.0 if is_idle else _TIMEOUT_S)
            if partition.next is not None:
                return self._consume_chunk(partition, partition.next)
        return None

    def watermark_us(self) -> int:
        """Return the event time before which no more records are expected."""
        active = [partition for partition in self._partitions.values() if not partition.has_ended]
        if not active:
            return AFTER_ALL
        reached_us = min(partition.watermark_us(self._idle_s) for partition in active)
        quiet_s = min(partition.idle_time_s for partition in active)
        # If even the most recently active partition is idle, its idle time advances the watermark.
        # A partition that has stopped responding may have been idle for long, but not since the time that it vouched for.
        vouched_s = min(partition.listened_s - partition.vouched_from_s for partition in active)
        passed_us = int(min(quiet_s, vouched_s + _MOMENT_S) * 1e6) if quiet_s >= self._idle_s else 0
        return reached_us + passed_us - self._lateness_us

    def record_actions_reached(self, time_us: int) -> None:
        """Record that the actions have reached an event time, so that their wrong clock does not hold the watermark."""
        for partition in self._partitions.values():
            if partition.stream == ACTIONS:
                partition.proven_us = max(partition.proven_us, time_us)

    def _discover_partitions(self) -> None:
        self._polled_at_s = self._clock.monotonic_s()
        for stream, source in self._sources.items():
            for name in source.partitions():
                if (stream, name) not in self._partitions:
                    begin = self._positions[stream].setdefault(name, 0)
                    chunks = Prefetcher(self._poll_partition(stream, name, begin), _DEPTH)
                    # The time for which the joiner was down counts as a pause of each partition.
                    away_us = self._away_us
                    pauses = [_Pause(away_us, self.newest_us + away_us)] if away_us else []
                    self._partitions[stream, name] = _Partition(
                        stream, name, chunks, responded_s=self._polled_at_s, pauses=pauses
                    )

    def _process_next_poll(self, partition: _Partition, timeout_s: float) -> bool:
        """Process a partition's next poll result, unless it has an unread chunk. Return whether a result was processed."""
        if partition.next is not None or partition.has_ended:
            return False
        try:
            poll = partition.chunks.next_with_timeout(timeout_s)
        except StopIteration:
            partition.has_ended = True
            return False
        # IDLE means that the wait timed out without a poll result. It is not an empty poll.
        if poll is IDLE:
            return False
        partition.record_response(poll)
        return True

    def _consume_chunk(self, partition: _Partition, chunk: EventChunk) -> StreamChunk:
        """Advance a partition's offset and event time past its chunk. Return the records that this joiner owns."""
        partition.next = None
        chunk, is_retimed = self._retime_future_actions(partition.stream, chunk)
        if chunk.written_us is not None:
            # Check event times against the time of the append, so that validity does not depend on when they are read.
            latest_us = chunk.written_us + self._max_ahead_us
            chunk = replace(chunk, columns=null_future_times(chunk.columns, latest_us))
        self._positions[partition.stream][partition.name] = chunk.span.end

        times_us, usable = event_times(chunk.columns, self.max_time_us)
        if is_retimed.any():
            # An arrival time says nothing about the unread records of a backlog, so it closes no window by itself.
            usable &= ~is_retimed
            self.record_actions_reached(min(int(times_us[is_retimed].max()), self.newest_us))
        if partition.stream == IMPRESSIONS and usable.any():
            leads_us = times_us - self._arrival_times_us(chunk)
            self._impressions_lead_us = int(leads_us[usable].max(initial=0))

        reached_us = self.newest_us if self._is_established else None
        newest_us = partition.recent.add_times(times_us[usable], reached_us, self._clock.now_us())
        self._is_established |= partition.recent.records >= LEAST_NEIGHBOURS
        partition.newest_us = max(partition.newest_us, newest_us)
        self.newest_us = max(self.newest_us, partition.newest_us)

        owned = self._sources[partition.stream].filter_owned_records(chunk)
        return StreamChunk(partition.stream, owned)

    def _retime_future_actions(self, stream: str, chunk: EventChunk) -> tuple[EventChunk, Bool]:
        """Give the actions whose clock is ahead of the impressions' their arrival time. Also return their mask."""
        records = chunk.columns
        if stream != ACTIONS:
            return chunk, np.zeros(records.num_rows, np.bool_)

        times_us, has_time = event_times(records, AFTER_ALL)
        latest_us = self._arrival_times_us(chunk) + self._impressions_lead_us
        is_ahead = has_time & (times_us > latest_us + self._lateness_us)
        if is_ahead.any():
            # A record without a request is not joined, and keeps its time.
            is_ahead &= hash_column(records, REQUEST)[1]
            chunk = replace(chunk, columns=replace_times(records, is_ahead, latest_us))
        return chunk, is_ahead

    def _arrival_times_us(self, chunk: EventChunk) -> I64:
        """Return when each record was appended, or the current time if its source does not know."""
        if chunk.written_us is not None:
            return chunk.written_us
        return np.full(chunk.columns.num_rows, self._clock.now_us())

    def _poll_partition(self, stream: str, partition: str, begin: int) -> Iterator[_Poll]:
        """Yield a partition's poll results from the offset `begin`. This runs in the partition's own thread.

        A silent chunk means that the source did not respond. It is not yielded, so that the partition counts as
        paused instead of idle. A blocked chunk is a response, but the partition is not idle either.
        """
        source = self._sources[stream]
        taken_us = self.newest_us
        # The number of empty polls in a row. It starts at 1, because only an empty poll after records leads to a
        # rest.
        quiet_polls = 1
        for chunk in source.read(partition, begin):
            if self._closed.is_set():
                return  # during an outage, this generator never yields, so its caller cannot stop it
            if chunk.is_idle_marker:
                self._caught_up.add((stream, partition))
            else:
                self._caught_up.discard((stream, partition))
            if chunk.is_blocked or not chunk.is_silent:
                yield _Poll(chunk, self._clock.monotonic_s(), taken_us)
                self._has_responded.set()

            if chunk.is_idle_marker:
                has_just_caught_up = quiet_polls == 0
                if self._rest_s and has_just_caught_up:
                    self._closed.wait(self._rest_s)
                else:
                    source.wait(_WAIT_S if quiet_polls < _IDLE_POLLS else _IDLE_WAIT_S)
            taken_us = self.newest_us
            quiet_polls = quiet_polls + 1 if chunk.is_idle_marker else 0
