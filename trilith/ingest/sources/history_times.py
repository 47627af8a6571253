"""Measure the event times of a job's history, and describe the gap between it and the live stream."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.formatting import format_timestamp
from trilith.ingest.stream.event_times import iter_timed_chunks

if TYPE_CHECKING:
    from trilith.ingest.stream.source import Source
    from trilith.model.assembly.event_time import EventTimeSpec


class HistoryTimes(NamedTuple):
    """The range of a history's plausible event times.

    longest_pause_us: The longest time between two consecutive events of one chunk.
    """

    oldest_us: int
    newest_us: int
    events: int
    longest_pause_us: int

    def union(self, other: HistoryTimes) -> HistoryTimes:
        return HistoryTimes(
            min(self.oldest_us, other.oldest_us),
            max(self.newest_us, other.newest_us),
            self.events + other.events,
            max(self.longest_pause_us, other.longest_pause_us),
        )

    def describe_gap(self, until_us: int, first_live_us: int) -> str | None:
        """Describe the time between the history's end and `until_us`, or return None if it is an ordinary pause."""
        if until_us - self.newest_us <= self.longest_pause_us:
            return None
        end = f"the history ends at {format_timestamp(self.newest_us)} (UTC), before stages.until"
        missing_us = first_live_us - self.newest_us
        if missing_us <= self.longest_pause_us:
            return f"{end}; the live stream fills the gap"

        # A history with a single event time has no rate.
        length_us = self.newest_us - self.oldest_us
        count = f"about {self.events * missing_us // length_us:,} " if length_us else ""
        return (
            f"{end}, and the live stream begins at {format_timestamp(first_live_us)}; {count}events in this "
            "gap are not trained on. To include them, export the history again, and train into a new store"
        )


def measure_history(
    source: Source, event_time: EventTimeSpec, max_jump_us: int | None
) -> HistoryTimes | None:
    """Read a finite source, and return its event times, or None if it has none. Raises SourceError."""
    total = None
    for partition in source.partitions():
        for chunk in iter_timed_chunks(partial(source.read, partition), 0, event_time, max_jump_us):
            # An implausible time is negative.
            times_us = np.sort(chunk.event_ts_us[chunk.event_ts_us >= 0])
            if len(times_us):
                pause_us = int(np.diff(times_us).max(initial=0))
                times = HistoryTimes(int(times_us[0]), int(times_us[-1]), len(times_us), pause_us)
                total = times if total is None else total.union(times)
    return total
