"""Warn about records that are not in time order."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.job.data_notes.times import read_times
from trilith.job.schema.event_source import FilesSource
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import I64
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
    if section.order_by is not None or section.follow:
        return
    for head, records in zip(poll.heads, poll.first_chunks(), strict=True):
        times = read_times(records[event_time.column], event_time)
        how = _describe_disorder(times[times >= 0], section.lateness)
        if how is not None:
            yield (
                f"{display_name(head.span.partition)} {how}: set source.order_by: {event_time.column} to train in "
                "time order"
            )
            return


def _describe_disorder(times: I64, lateness_s: float | None) -> str | None:
    if len(times) < _LEAST_TIMES:
        return None
    steps = np.diff(times)
    falls, rises = int((steps < 0).sum()), int((steps > 0).sum())
    if falls > 1 + 4 * rises:
        return "has its newest record first"
    if lateness_s is None:
        return None
    # Training corrects a few times that are far ahead, which would make all later records seem late.
    times = times[times <= np.quantile(times, 0.9)]
    is_late = np.maximum.accumulate(times) - times > lateness_s * _US
    return "is not in time order" if is_late.mean() > _LATE_SHARE else None
