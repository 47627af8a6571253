"""A source that reads historical data and then a live stream, so that no event is read from both.

The boundary is an event time. History supplies the events before it, and the live stream supplies the rest.
The decision depends only on a record's own time, so it is the same for every reader and every replay.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.stream.event_times import BEFORE_ALL, iter_timed_chunks, parsable_event_times
from trilith.ingest.stream.source import PREVIEWED_RECORDS, Source, WrappedSource
from trilith.model.features.rows import InputRows
from trilith.ps.stream import parse_stage_partition, stage_partition_name

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.skimming import Skim
    from trilith.model.assembly.event_time import EventTimeSpec
    from trilith.ps.stream import Stage


class StagedSource(WrappedSource):
    """A thread-safe source that reads two stages: historical data, then a live stream.

    Partition names include the stage and the event time of the switch. The time in saved partition names
    overrides the configured one, because training has already used it.
    """

    def __init__(
        self,
        history: Source,
        live_stream: Source,
        event_time: EventTimeSpec,
        *,
        since_us: int | None = None,
        until_us: Callable[[], int],
    ) -> None:
        """Combine the two sources.

        since_us: The event time at which history starts, or None for its first record.
        until_us: Returns the event time of the switch to the live stream. It may be slow, and is not called if saved
            partition names already contain that time.
        """
        super().__init__(live_stream, history)
        self.may_grow = True
        self._sources: dict[Stage, Source] = {"history": history, "live": live_stream}
        self._event_time = event_time
        self._since_us = since_us
        self._get_until_us = until_us
        self._until_us: int | None = None
        # Whether training has reached the live stream, as the partition names given to match_partitions() show.
        self._has_switched_to_live = False

    @property
    def until_us(self) -> int:
        """The boundary, which is the first event time that belongs to the live stream."""
        if self._until_us is None:
            self._until_us = self._get_until_us()
        return self._until_us

    def stage_source(self, stage: Stage) -> StageSource:
        begin_us, end_us = (
            (self._since_us, self.until_us) if stage == "history" else (self.until_us, None)
        )
        return StageSource(
            stage, self._sources[stage], self._event_time, self.until_us, begin_us, end_us
        )

    def source_for(self, partitions: Sequence[str]) -> StageSource:
        """Return the history or live source that holds these partitions, or the live one if none is given."""
        self.match_partitions(partitions)
        parsed = parse_stage_partition(partitions[0]) if partitions else None
        return self.stage_source("live" if parsed is None else parsed[0])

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
        """Restore the time of the switch to the live stream from saved partition names. Pass each stage its own names."""
        by_stage: dict[Stage, list[str]] = {"history": [], "live": []}
        for name in known:
            parsed = parse_stage_partition(name)
            if parsed is not None:
                stage, until_us, inner_name = parsed
                self._until_us = until_us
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


def newest_event_time(source: Source, event_time: EventTimeSpec, max_jump_us: int | None) -> int:
    """Read a finite source and return its latest plausible event time. Raises SourceError if it has none."""
    newest = BEFORE_ALL
    for partition in source.partitions():
        for chunk in iter_timed_chunks(partial(source.read, partition), 0, event_time, max_jump_us):
            # A timed chunk's keys are event times that never decrease, so the last is the latest.
            if len(chunk.keys):
                newest = max(newest, int(chunk.keys[-1]))
    if newest == BEFORE_ALL:
        raise SourceError(
            "history", 0, "no record has an event time, so the history's end is unknown"
        )
    return newest
