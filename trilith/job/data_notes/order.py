"""Warn about records that are not in time order."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.stream.event_times import iter_timed_chunks
from trilith.ingest.stream.events import close_stream
from trilith.job.schema.event_source import FilesSource
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.arrays import I64
    from trilith.ingest.stream.events import EventChunk
    from trilith.job.data_notes.preview import DataPreview

_US = 1_000_000
# Fewer timestamps are inconclusive.
_LEAST_TIMES = 8
# Logs from several hosts are slightly unordered. Data sorted by another column has many more late records.
_LATE_SHARE = 0.2


def check_time_order(poll: DataPreview) -> Iterator[str]:
    """Yield a warning if a file is in reverse time order, or is sorted by something else."""
    event_time, section = poll.examples.event_time, poll.job.settings.source
    if not isinstance(section, FilesSource) or not isinstance(event_time, EventTimeSpec):
        return  # only files with timestamps can be sorted
    if section.order_by is not None or section.follow or poll.source is None:
        return
    for head in poll.heads:
        partition = head.span.partition
        read = partial(poll.source.read, partition)
        times = _first_event_times(read, event_time, poll.job.settings.train.max_jump_s)
        how = _describe_disorder(times, section.lateness)
        if how is not None:
            yield (
                f"{display_name(partition)} {how}: set source.order_by: {event_time.column} to train in "
                "time order"
            )
            return


def _first_event_times(
    read: Callable[[int], Iterator[EventChunk]], spec: EventTimeSpec, max_jump_s: float | None
) -> I64:
    chunks = iter_timed_chunks(
        read, 0, spec, None if max_jump_s is None else round(max_jump_s * _US)
    )
    try:
        times = next((chunk.event_ts_us for chunk in chunks), np.empty(0, np.int64))
    except SourceError:
        return np.empty(0, np.int64)
    finally:
        close_stream(chunks)
    believed: I64 = times[times >= 0]
    return believed


def _describe_disorder(times: I64, lateness_s: float | None) -> str | None:
    if len(times) < _LEAST_TIMES:
        return None
    steps = np.diff(times)
    falls, rises = int((steps < 0).sum()), int((steps > 0).sum())
    if falls > 1 + 4 * rises:
        return "has its newest record first"
    if lateness_s is None:
        return None
    is_late = np.maximum.accumulate(times) - times > lateness_s * _US
    return "is not in time order" if is_late.mean() > _LATE_SHARE else None
