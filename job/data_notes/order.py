"""Whether records are in the order of their times."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.stream.event_times import timed
from trilith.ingest.stream.events import close_stream
from trilith.job.event_source import FilesSource
from trilith.model.event_time import EventTimeSpec
from trilith.ps.stream import title_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.arrays import I64
    from trilith.ingest.stream.events import EventChunk
    from trilith.job.data_notes.glance import Glance

_US = 1_000_000
# Fewer times in a row that fall prove nothing.
_LEAST_TIMES = 8
# A log of several hosts is a little out of order; of one that is sorted by something else, much of it comes late.
_LATE_SHARE = 0.2


def check(glance: Glance) -> Iterator[str]:
    """Files whose records run backwards, as exports do, or in the order of something else."""
    event_time, section = glance.examples.event_time, glance.job.settings.source
    if not isinstance(section, FilesSource) or not isinstance(event_time, EventTimeSpec):
        return  # nothing else can be sorted
    if section.order_by is not None or section.follow or glance.source is None:
        return
    for head in glance.heads:
        partition = head.span.partition
        read = partial(glance.source.read, partition)
        times = _first_times(read, event_time, glance.job.settings.train.max_jump_s)
        how = _disorder(times, section.lateness)
        if how is not None:
            yield (
                f"{title_of(partition)} {how}: set source.order_by: {event_time.column} to learn in the order of "
                "time"
            )
            return


def _first_times(
    read: Callable[[int], Iterator[EventChunk]], spec: EventTimeSpec, max_jump_s: float | None
) -> I64:
    """Those of the first records that a partition gives at once, but for absurd ones."""
    chunks = timed(read, 0, spec, None if max_jump_s is None else round(max_jump_s * _US))
    try:
        times = next((chunk.event_ts_us for chunk in chunks), np.empty(0, np.int64))
    except SourceError:  # it is met again, and told, by whoever learns from it
        return np.empty(0, np.int64)
    finally:
        close_stream(chunks)
    believed: I64 = times[times >= 0]
    return believed


def _disorder(times: I64, lateness_s: float | None) -> str | None:
    """What is wrong with the order of some times; None: nothing."""
    if len(times) < _LEAST_TIMES:
        return None
    steps = np.diff(times)
    falls, rises = int((steps < 0).sum()), int((steps > 0).sum())
    if falls > 1 + 4 * rises:
        return "has its newest record first"
    if lateness_s is None:
        return None
    is_late = np.maximum.accumulate(times) - times > lateness_s * _US
    return "is not in the order of time" if is_late.mean() > _LATE_SHARE else None
