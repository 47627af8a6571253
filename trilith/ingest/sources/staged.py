"""A source that reads historical data and then a live stream, taking each event from exactly one.

The boundary is an event time. History supplies the events before it, and the live stream supplies the rest.
The decision depends only on a record's own time, so it is the same for every reader and every replay.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.arrow import filter_rows
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.parts import resume_source
from trilith.ingest.stream.event_times import BEFORE_ALL, iter_timed_chunks, parsable_event_times
from trilith.ingest.stream.events import (
    PREVIEWED_RECORDS,
    ContentAddressedSource,
    as_live_source,
    as_retaining_source,
    count_records,
    match_partitions,
    outage_reason,
    preview,
    read_or_skim,
)
from trilith.model.features.rows import InputRows
from trilith.ps.stream import parse_stage_partition, stage_partition_name

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from trilith.ingest.stream.events import EventChunk, Source
    from trilith.ingest.stream.skimming import Skim
    from trilith.model.assembly.event_time import EventTimeSpec
    from trilith.ps.stream import Stage


class StagedSource:
    """A thread-safe source that reads historical data, then a live stream. source_for() returns either stage.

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
        until_us: A function that computes the boundary, unless saved partition names have it. It may be slow.
        """
        self._sources: dict[Stage, Source] = {"history": history, "live": live_stream}
        self._event_time = event_time
        self._since_us = since_us
        self._get_until_us = until_us
        self._until_us: int | None = None
        # Whether partition names of the live stage are in use.
        self._has_switched_to_live = False

    @property
    def until_us(self) -> int:
        """The boundary, which is the first event time that belongs to the live stream."""
        if self._until_us is None:
            self._until_us = self._get_until_us()
        return self._until_us

    @property
    def is_live(self) -> bool:
        return as_live_source(self._sources["live"]) is not None

    def wait(self, timeout_s: float) -> None:
        stream = as_live_source(self._sources["live"])
        if stream is not None:
            stream.wait(timeout_s)

    def unreadable_reason(self) -> str | None:
        return outage_reason(self._sources["live"])

    def stage_source(self, stage: Stage) -> StageSource:
        begin_us, end_us = (
            (self._since_us, self.until_us) if stage == "history" else (self.until_us, None)
        )
        return StageSource(
            stage, self._sources[stage], self._event_time, self.until_us, begin_us, end_us
        )

    def source_for(self, partitions: Sequence[str]) -> StageSource:
        """Return the history or live source that holds these partitions, or the live one if none is given."""
        match_partitions(self, partitions)
        found = parse_stage_partition(partitions[0]) if partitions else None
        return self.stage_source("live" if found is None else found[0])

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

    def match_partitions(self, known: Collection[str]) -> list[str]:
        """Restore the history-to-live switch time from saved partition names, and pass them to each stage."""
        by_stage: dict[Stage, list[str]] = {"history": [], "live": []}
        for name in known:
            found = parse_stage_partition(name)
            if found is not None:
                stage, self._until_us, own = found
                by_stage[stage].append(own)
        self._has_switched_to_live |= bool(by_stage["live"])
        return [
            note
            for stage, names in by_stage.items()
            if names
            for note in match_partitions(self._sources[stage], names)
        ]

    def resume(self, learned: Mapping[str, int], event_ts_us: int | None) -> None:
        named = [(parse_stage_partition(name), at) for name, at in learned.items()]
        for stage, source in self._sources.items():
            own = {
                parsed[2]: at for parsed, at in named if parsed is not None and parsed[0] == stage
            }
            resume_source(source, own, event_ts_us)

    def count_records(self, partition: str) -> int:
        return self.source_for([partition]).count_records(partition)

    def retain_from(self, consumer: str, positions: Mapping[str, int]) -> None:
        """Tell the live stream which offsets a consumer still needs, if the stream deletes old records."""
        stream = as_retaining_source(self._sources["live"])
        if stream is not None:
            named = ((parse_stage_partition(name), at) for name, at in positions.items())
            stream.retain_from(
                consumer,
                {
                    parsed[2]: at
                    for parsed, at in named
                    if parsed is not None and parsed[0] == "live"
                },
            )


class StageSource:
    """One stage of a StagedSource: the records with an event time in [begin_us, end_us).

    None means no bound. Other records count as skipped, but those with an unreadable time are passed on.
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
        self.stage = stage
        self._source = source
        self._event_time = event_time
        self._until_us = until_us
        self._begin_us, self._end_us = begin_us, end_us

    @property
    def is_live(self) -> bool:
        """Whether this stage reads the live stream and that stream can still receive new records."""
        return self.stage == "live" and as_live_source(self._source) is not None

    def wait(self, timeout_s: float) -> None:
        stream = as_live_source(self._source)
        if stream is not None:
            stream.wait(timeout_s)

    def partitions(self) -> Sequence[str]:
        return [
            stage_partition_name(self.stage, self._until_us, name)
            for name in self._source.partitions()
        ]

    def preview(self, partition: str) -> Iterator[EventChunk]:
        """Yield a partition's first records, including those outside this stage's range of event times."""
        for chunk in preview(self._source, _strip_stage_prefix(partition)):
            yield chunk.with_partition_name(partition)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        return self.skim(partition, begin, None)

    def skim(self, partition: str, begin: int, skim: Skim | None) -> Iterator[EventChunk]:
        for chunk in read_or_skim(self._source, _strip_stage_prefix(partition), begin, skim):
            yield self._filter_by_event_time(chunk.with_partition_name(partition))

    def count_records(self, partition: str) -> int:
        """Return a partition's record count, including skipped ones. Raises SourceError if it is corrupt."""
        own = _strip_stage_prefix(partition)
        if isinstance(self._source, ContentAddressedSource):
            return self._source.count_records(own)
        return count_records(partial(self._source.read, own))

    def first_event_time_us(self) -> int | None:
        """Estimate the stage's first event time from each partition's first records, or return None."""
        times: list[int] = []
        for partition in self._source.partitions():
            chunk = next(iter(preview(self._source, partition)), None)
            if chunk is not None and not chunk.is_idle_marker:
                times += parsable_event_times(
                    chunk, self._event_time, int(chunk.span.begin) + PREVIEWED_RECORDS
                )
        first_us = min(times, default=None)
        return (
            first_us
            if self._begin_us is None or first_us is None
            else max(first_us, self._begin_us)
        )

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
        if kept.all():
            return chunk
        return replace(
            chunk,
            offsets=chunk.offsets[kept],
            columns=filter_rows(chunk.columns, kept),
            skipped=chunk.skipped + int(np.count_nonzero(~kept)),
        )


def as_staged_source(source: Source) -> StagedSource | None:
    """Return the source if it combines historical and live data, or else None."""
    return source if isinstance(source, StagedSource) else None


def source_for_partitions(source: Source, partitions: Sequence[str]) -> tuple[Source, Stage | None]:
    """Return the source that holds these partitions, and "history" or "live" if `source` combines both."""
    both = as_staged_source(source)
    if both is None:
        return source, None
    found = both.source_for(partitions)
    return found, found.stage


class AbsentHistory:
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
            if len(chunk.keys):
                newest = max(newest, int(chunk.keys[-1]))
    if newest == BEFORE_ALL:
        raise SourceError(
            "history", 0, "no record has an event time, so the history's end is unknown"
        )
    return newest


def _strip_stage_prefix(partition: str) -> str:
    found = parse_stage_partition(partition)
    return partition if found is None else found[2]
