"""Read a job's source backward from a checkpoint's offsets, to find the records of the store's recent examples.

The examples may lie far behind those offsets. A running job saves them only about once a minute, downsampling spreads
them out, and a Kafka message may reserve thousands of offsets. So each round reads a longer span of each partition.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.file_source import natural_key
from trilith.ingest.sources.ordering.passes import positions_in_all_passes
from trilith.ingest.stream.joiner_marks import tally_kinds
from trilith.job.changes.reread import RereadError
from trilith.job.model_spec import ModelSpec, source_columns
from trilith.job.opening.stages import open_staged_source
from trilith.job.opening.stream import read_span_records
from trilith.job.plan import Plan
from trilith.job.record_search import RawRows
from trilith.job.schema.event_source import FilesSource
from trilith.job.schema.live_sources import EmbeddedLogSource, KafkaSourceSection
from trilith.job.schema.sources import ParquetSource
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.recent_examples import MOST_EXAMPLES
from trilith.model.record_kinds import Effect, has_effect
from trilith.ps.stream import Span, display_name, parse_stage_partition
from trilith.worker.stream.preparation import correct_event_times, explode_records

if TYPE_CHECKING:
    from trilith.ingest.stream.source import Source
    from trilith.job.record_search import RecordSearch
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.stream import Positions
    from trilith.worker.stream.micro_batch import MicroBatch

# The first span usually holds all examples, even if a joiner has written a view for each of them.
_FIRST_SPAN_OFFSETS = 2 * MOST_EXAMPLES
_SPAN_GROWTH = 4
# This bounds the work for a folder of many files, whose last ones are usually the newest.
_MOST_PARTITIONS = 16
# The search starts no further span after this many records, which take some seconds to parse.
_MOST_RECORDS = 500_000
# A text file has no index, so its reader must skip all records before a span. This many take about a minute at most.
_MOST_SKIPPED_RECORDS = 100_000_000
# A sorted or shuffled file is parsed in full, which takes about as long as skipping this many records for each one.
_PARSING_COST = 10


def search_trained_records(
    job: LoadedJob,
    spec: ModelSpec,
    manifest: Manifest,
    search: RecordSearch,
    *,
    events_at: str | None = None,
) -> None:
    """Give a search the records before the checkpoint's offsets, until it is complete or a limit is reached.

    The source is opened again, so that the source of a run keeps its state.
    events_at: The host:port of an events service to read the streams from, instead of the disk.
    Raises TrilithError if the source cannot be opened. If a partition fails, the others are read first.
    """
    if not job.document.value_at(("source",)):
        raise RereadError("the job has no source")

    offsets = positions_in_all_passes(manifest.positions, passes=1)
    source = _open_source(job, spec, events_at)
    source.keep_starts(offsets)
    source.resume(offsets, manifest.event_ts_us)
    source.match_partitions(offsets)

    # A delay would deliver each record twice: once as it happens, and once with its label.
    without_delay = replace(ModelSpec.of(spec), train=replace(spec.train, delay=None))
    reader = _BackwardReader(job, Plan(**vars(without_delay), source=source), search)
    reader.read({name: offsets[name] for name in _newest_partitions(source, offsets)})


def _open_source(job: LoadedJob, spec: ModelSpec, events_at: str | None) -> Source:
    """Open the source with the columns of the job's examples. The name of a shuffled partition gives its order."""
    # A followed source may seem idle before its first records arrive, which would end a read early.
    section = job.settings.source
    if isinstance(section, FilesSource | EmbeddedLogSource | KafkaSourceSection) and section.follow:
        job = job.with_source(section.model_copy(update={"follow": False}))

    needed = source_columns(spec.examples, spec.train)
    also = [name for name in dict.fromkeys(spec.examples.optional_columns) if name not in needed]
    return open_staged_source(
        job, needed, also=also, follow=False, events_at=events_at, warns=False
    )


def _newest_partitions(source: Source, offsets: Positions) -> list[str]:
    """Return the last partitions that were trained on, the last one first."""
    listed = source.partitions()
    # The source omits the partitions that are gone, and the finished parts of sorted and shuffled files.
    names = [*sorted(offsets.keys() - {*listed}, key=natural_key), *listed]
    return [name for name in reversed(names) if offsets.get(name)][:_MOST_PARTITIONS]


class _BackwardReader:
    """Reads ever earlier spans for one search, and limits their cost."""

    def __init__(self, job: LoadedJob, plan: Plan, search: RecordSearch) -> None:
        self._job = job
        self._plan = plan
        self._search = search
        self._records = 0
        self._skipped_records = 0

    def read(self, offsets: Positions) -> None:
        """Read the partitions before these offsets. Raises the first error of a partition, after the others."""
        errors: list[SourceError | RereadError] = []
        spans = deque(_span_before(name, end, _FIRST_SPAN_OFFSETS) for name, end in offsets.items())

        # Each partition whose earlier records may be needed gets another, longer span at the end of the queue.
        while spans and not self._is_done:
            span = spans.popleft()
            try:
                if self._read_retained(span):
                    length = _SPAN_GROWTH * (span.end - span.begin)
                    spans.append(_span_before(span.partition, span.begin, length))
            except (SourceError, RereadError) as error:
                errors.append(error)

        if errors:
            raise errors[0]

    @property
    def _is_done(self) -> bool:
        return self._search.is_complete or self._records >= _MOST_RECORDS

    def _read_retained(self, span: Span) -> bool:
        """Read as much of a span as retention has left. Return whether examples may precede the span."""
        self._count_skipped_records(span)
        try:
            newest_us = self._read_span(span)
        except SourceError as error:
            half = (span.end - span.begin) // 2
            if not error.is_deleted or not half:
                raise
            # The oldest remaining offset is unknown, so search for it by halves.
            self._read_retained(_span_before(span.partition, span.end, half))
            raise

        has_real_times = not isinstance(self._plan.examples.event_time, OffsetClock)
        is_too_old = has_real_times and newest_us is not None and newest_us < self._search.since_us
        return span.begin > 0 and not is_too_old

    def _read_span(self, span: Span) -> int | None:
        """Give the search a span's examples, and return their latest event time if there are any."""
        latest_times = []
        for records in read_span_records(self._plan, span):
            self._records += len(records.places) + len(records.invalid_records)
            rows = _example_rows(records, self._plan.examples)
            if len(rows.event_ts_us):
                self._search.add(rows)
                latest_times.append(int(rows.event_ts_us.max()))
        return max(latest_times, default=None)

    def _count_skipped_records(self, span: Span) -> None:
        """Add the cost of reaching a span in its file. Raises RereadError if the total would be too high."""
        skipped = self._skipped_records + _records_to_skip(self._job, span)
        if skipped > _MOST_SKIPPED_RECORDS:
            raise RereadError(
                f"{display_name(span.partition)} must be read from its start, and is too large for that; "
                "smaller files, or Parquet files in time order, have no such limit"
            )
        self._skipped_records = skipped


def _span_before(partition: str, end: int, length: int) -> Span:
    return Span(partition, max(end - length, 0), end)


def _records_to_skip(job: LoadedJob, span: Span) -> int:
    """Return the work that precedes the reading of a span, as a number of skipped text records."""
    stage, _, name = parse_stage_partition(span.partition) or ("live", None, span.partition)
    stages = job.settings.stages
    section = stages.history if stages and stage == "history" else job.settings.source
    if not isinstance(section, FilesSource):
        return 0

    part = FilePart.from_name(name)
    if part.order is not None or section.order_by is not None:
        return _PARSING_COST * (part.end or part.first + span.end)
    return 0 if isinstance(section, ParquetSource) else part.first + span.begin


def _example_rows(records: MicroBatch, examples: ExampleSpec) -> RawRows:
    """Return a row for each example of the records, with the event time that training gives it."""
    if examples.explode is not None:
        records = explode_records(records, examples.explode)
    if (records.event_ts_us < 0).any():  # a negative time marks an implausible one
        records, _ = correct_event_times(records)

    # A joiner's views and actions repeat the values of its examples.
    is_example = has_effect(tally_kinds(records.columns), Effect.IS_EXAMPLE)
    records = records.select_rows(np.flatnonzero(is_example))

    clock = examples.event_time
    if isinstance(clock, OffsetClock):
        return RawRows(records.columns, clock.event_times_us(records.places))
    return RawRows(records.columns, records.event_ts_us)
