"""A source that reads historical data and then a live stream, so that no event is read from both.

The boundary is an event time. History supplies the events before it, and the live stream supplies the rest.
The decision depends only on a record's own time, so it is the same for every reader and every replay.
If the history ends before the configured boundary, the live stream takes over at that end.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.formatting import format_timestamp
from trilith.ingest.errors import SourceError
from trilith.ingest.stream.event_times import parsable_event_times
from trilith.ingest.stream.source import PREVIEWED_RECORDS, Source, WrappedSource
from trilith.model.features.rows import InputRows
from trilith.ps.stream import current_stream_stage, parse_stage_partition, stage_partition_name

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from trilith.ingest.sources.history_times import HistoryTimes
    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.skimming import Skim
    from trilith.model.assembly.event_time import EventTimeSpec
    from trilith.ps.stream import Stage

# The prefix of the history's stream IDs. Both stages may read a topic of the same name, from different clusters.
_HISTORY_STREAM = "history/"


class StagedSource(WrappedSource):
    """A thread-safe source that reads two stages: historical data, then a live stream.

    A partition's name includes its stage and that stage's boundary: the event time at which the history ends, or at
    which the live stream starts. The history has no event between the two. Only the coordinator chooses them, and the
    times in saved partition names override its choice, because training has already used them.
    """

    def __init__(
        self,
        history: Source,
        live_stream: Source,
        event_time: EventTimeSpec,
        *,
        since_us: int | None = None,
        until_us: Callable[[], int],
        history_times: Callable[[], HistoryTimes | None] | None = None,
        has_item_list: bool = False,
    ) -> None:
        """Combine the two sources.

        since_us: The event time at which history starts, or None for its first record.
        until_us: Returns the event time of the switch to the live stream. Only its first call may be slow, and it is
            not called if saved partition names already contain that time.
        history_times: Returns the times of the history's events. Only its first call may be slow. If None, both
            boundaries are `until_us`.
        has_item_list: Whether the history ends with catalog updates that are dated just before `until_us`.
        """
        super().__init__(live_stream, history)
        self.may_grow = True
        self.needs_saved_names |= history.needs_saved_names
        self._sources: dict[Stage, Source] = {"history": history, "live": live_stream}
        self._event_time = event_time
        self._since_us = since_us
        self._get_until_us = until_us
        self._history_times = history_times
        self._has_item_list = has_item_list
        # Two readers of one Kafka partition displace each other, so a preview could come back empty.
        self._preview_lock = threading.Lock()
        # The boundary of each stage for which one was chosen or restored.
        self._boundaries_us: dict[Stage, int] = {}
        # Whether training has reached the live stream, as the partition names given to match_partitions() show.
        self._has_switched_to_live = False

    @property
    def until_us(self) -> int:
        """The event time from which on the history's events are skipped."""
        history_us = self._boundaries_us.get("history", self._boundaries_us.get("live"))
        return self._get_until_us() if history_us is None else history_us

    @property
    def live_from_us(self) -> int:
        """The first event time that belongs to the live stream. It is `until_us` until it has been chosen."""
        return self._boundaries_us.get("live", self.until_us)

    def choose_boundary(self, stage: Stage) -> None:
        """Fix a stage's boundary before it is first trained on. This may read the history. Raises SourceError."""
        if stage not in self._boundaries_us:
            boundary_us = self._history_end_us() if stage == "history" else self._live_start_us()
            self._boundaries_us.setdefault(stage, boundary_us)

    def describe_late_start(self) -> str | None:
        """Describe the gap if the live stream begins after the boundary. This does not read the history."""
        first_live_us = self._first_live_us()
        if first_live_us is None or first_live_us <= self.until_us:
            return None
        return (
            f"history ends at {format_timestamp(self.until_us)}, but the live stream's oldest event is "
            f"from {format_timestamp(first_live_us)} (UTC); events in between are not trained on"
        )

    def describe_gap(self) -> str | None:
        """Describe what happens to the time between the history's last event and the configured boundary, if any.

        Call choose_boundary() for the live stage first. Raises SourceError.
        """
        first_live_us = self._first_live_us()
        if self._history_times is None or first_live_us is None:
            return None
        times = self._history_times()
        if times is None:
            return None
        return times.describe_gap(self._get_until_us(), max(first_live_us, self.live_from_us))

    def _history_end_us(self) -> int:
        """Leave the history's newest event time to the live stream, if that reaches back to it.

        An export may have only some of the events with that time, as with one that is made at noon and has only dates.
        """
        until_us = self.until_us
        if self._history_times is None or self._has_item_list:
            return until_us
        first_live_us = self._first_live_us()
        if first_live_us is None or first_live_us >= until_us:
            return until_us

        with suppress(SourceError):  # the worker that reads the history reports the error
            times = self._history_times()
            if times is not None and times.newest_us >= max(first_live_us, self._since_us or 0):
                return min(until_us, times.newest_us)
        return until_us

    def _live_start_us(self) -> int:
        times = None if self._history_times is None else self._history_times()
        if times is None:
            return self.until_us
        return min(self.until_us, max(times.newest_us + 1, self._since_us or 0))

    def _first_live_us(self) -> int | None:
        """Estimate the live stream's oldest event time, or return None if it has no readable event."""
        try:
            with self._preview_lock:
                return self._make_stage("live", 0).first_event_time_us()
        except SourceError:
            return None

    def stage_source(self, stage: Stage) -> StageSource:
        return self._make_stage(stage, self.until_us if stage == "history" else self.live_from_us)

    def source_for(self, partitions: Sequence[str]) -> StageSource:
        """Return the history or live source that holds these partitions, or the live one if none is given."""
        self._match_in_stages(partitions)
        parsed = parse_stage_partition(partitions[0]) if partitions else None
        if parsed is None:
            return self.stage_source("live")
        stage, boundary_us, _ = parsed
        return self._make_stage(stage, boundary_us)

    def _make_stage(self, stage: Stage, boundary_us: int) -> StageSource:
        begin_us, end_us = (
            (self._since_us, boundary_us) if stage == "history" else (boundary_us, None)
        )
        return StageSource(
            stage, self._sources[stage], self._event_time, boundary_us, begin_us, end_us
        )

    def partitions(self) -> Sequence[str]:
        """Return both stages' partitions. Raises SourceError if history is missing but may be needed."""
        try:
            past = self.stage_source("history").partitions()
        except SourceError:
            if not self._has_switched_to_live:
                raise
            past = []
        return [*past, *self.stage_source("live").partitions()]

    def preview(self, partition: str) -> Iterator[EventChunk]:
        return self.source_for([partition]).preview(partition)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        return self.source_for([partition]).read(partition, begin)

    def skim(self, partition: str, begin: int, skim: Skim) -> Iterator[EventChunk]:
        return self.source_for([partition]).skim(partition, begin, skim)

    def match_partitions(self, known: Collection[str]) -> list[str]:
        """Restore the boundaries from saved partition names, and pass each stage its own names."""
        self.restore_boundaries(known)
        return self._match_in_stages(known)

    def restore_boundaries(self, known: Collection[str]) -> bool:
        """Adopt the boundaries in saved partition names. Return whether that replaced a boundary."""
        saved: dict[Stage, set[int]] = {}
        for stage, boundary_us, _ in filter(None, map(parse_stage_partition, known)):
            saved.setdefault(stage, set()).add(boundary_us)

        # After a rollback, the names may also include those of an abandoned checkpoint with another boundary.
        before = dict(self._boundaries_us)
        for stage, boundaries_us in saved.items():
            if before.get(stage) not in boundaries_us:
                self._boundaries_us[stage] = max(boundaries_us)
        return not before.items() <= self._boundaries_us.items()

    def stream_ids(self) -> dict[str, str]:
        history_ids = {} if self._has_switched_to_live else self._sources["history"].stream_ids()
        prefixed = {_HISTORY_STREAM + name: value for name, value in history_ids.items()}
        return {**super().stream_ids(), **prefixed}

    def check_stream_ids(self, saved: Mapping[str, str], positions: Mapping[str, int]) -> None:
        super().check_stream_ids(saved, positions)
        if current_stream_stage(positions) == "history":
            history = self._sources["history"]
            history_ids = {
                name.removeprefix(_HISTORY_STREAM): value
                for name, value in saved.items()
                if name.startswith(_HISTORY_STREAM)
            }
            history.check_stream_ids(history_ids, self._offsets_in(history, positions))

    def unreadable_reason(self) -> str | None:
        reason = (
            None if self._has_switched_to_live else self._sources["history"].unreadable_reason()
        )
        return reason or super().unreadable_reason()

    def _match_in_stages(self, known: Collection[str]) -> list[str]:
        by_stage: dict[Stage, list[str]] = {"history": [], "live": []}
        for stage, _, inner_name in filter(None, map(parse_stage_partition, known)):
            by_stage[stage].append(inner_name)

        self._has_switched_to_live |= bool(by_stage["live"])
        return [
            note
            for stage, names in by_stage.items()
            if names
            for note in self._sources[stage].match_partitions(names)
        ]

    def _locate(self, partition: str) -> tuple[Source, str]:
        stage, _, name = parse_stage_partition(partition) or ("live", None, partition)
        return self._sources[stage], name


class StageSource(WrappedSource):
    """One stage of a StagedSource: the records with an event time in [begin_us, end_us).

    A bound of None is no limit. Records outside the range count as skipped. Records with an unreadable time are
    passed on, so that they are rejected and reported later.
    """

    def __init__(
        self,
        stage: Stage,
        source: Source,
        event_time: EventTimeSpec,
        until_us: int,
        begin_us: int | None,
        end_us: int | None,
    ) -> None:
        super().__init__(source)
        self.is_live &= stage == "live"
        # This flag decides whether an example with a weight of n may be repeated n times (worker.stream.counts). The
        # historical data must train like the live stream that follows it, so it sets the flag too.
        self.may_grow = True
        self.stage = stage
        self._event_time = event_time
        self._until_us = until_us
        self._begin_us = begin_us
        self._end_us = end_us

    def partitions(self) -> Sequence[str]:
        return [
            stage_partition_name(self.stage, self._until_us, name)
            for name in self._source.partitions()
        ]

    def preview(self, partition: str) -> Iterator[EventChunk]:
        """Yield a partition's first records, including those outside this stage's range of event times."""
        # The base class's _convert() is called directly, to skip this class's filter.
        yield from super()._convert(partition, self._source.preview(self._locate(partition)[1]))

    def first_event_time_us(self) -> int | None:
        """Estimate the stage's first event time from each partition's first records. Return None if none has a time."""
        times: list[int] = []
        for partition in self._source.partitions():
            chunk = next(self._source.preview(partition), None)
            if chunk is not None and not chunk.is_idle_marker:
                times += parsable_event_times(
                    chunk, self._event_time, int(chunk.span.begin) + PREVIEWED_RECORDS
                )
        first_us = min(times, default=None)
        if first_us is None or self._begin_us is None:
            return first_us
        return max(first_us, self._begin_us)

    def _locate(self, partition: str) -> tuple[Source, str]:
        parsed = parse_stage_partition(partition)
        return self._source, partition if parsed is None else parsed[2]

    def _convert(self, partition: str, chunks: Iterator[EventChunk]) -> Iterator[EventChunk]:
        return map(self._filter_by_event_time, super()._convert(partition, chunks))

    def _offsets_in(self, source: Source, offsets: Mapping[str, int]) -> dict[str, int]:
        """Return the offsets of this stage's partitions only, under their names in the wrapped source."""
        prefix = stage_partition_name(self.stage, self._until_us, "")
        in_stage = {name: offset for name, offset in offsets.items() if name.startswith(prefix)}
        return super()._offsets_in(source, in_stage)

    def _filter_by_event_time(self, chunk: EventChunk) -> EventChunk:
        if not len(chunk.offsets):
            return chunk
        rows = InputRows(chunk.columns, np.empty(0, np.int64))
        times = self._event_time.extract(rows)

        kept = np.ones(len(times), np.bool_)
        if self._begin_us is not None:
            kept &= times >= self._begin_us
        if self._end_us is not None:
            kept &= times < self._end_us
        kept[list(rows.rejections)] = True
        return chunk.keep_rows(kept)


def source_for_partitions(source: Source, partitions: Sequence[str]) -> tuple[Source, Stage | None]:
    """Return the source that holds these partitions, and "history" or "live" if `source` combines both."""
    if not isinstance(source, StagedSource):
        return source, None
    stage_source = source.source_for(partitions)
    return stage_source, stage_source.stage


class AbsentHistory(Source):
    """A stand-in for historical data that could not be opened. Reading it raises the original error."""

    def __init__(self, error: SourceError) -> None:
        self._error = error

    def partitions(self) -> Sequence[str]:
        raise self._error

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        del partition, begin
        raise self._error
