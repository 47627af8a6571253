"""Merge the data statistics of all workers into one summary per time window, for anomaly detection."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.worker.guard.observation import Observation

if TYPE_CHECKING:
    from collections.abc import Collection, Hashable, Iterator

    from trilith.worker.guard.observation import ObservedColumns, ObservedWindows

# If event time jumps by more than this, the guard skips the windows in between.
_LONGEST_GAP_US = 7 * 86_400_000_000
# The most seconds that one add_idle_time() call can add. It is called twice a second, so a longer interval means that
# this process was paused, and not that the worker was idle.
_LONGEST_WAIT_S = 2.0


@dataclass(slots=True)
class _WorkerObservations:
    """One worker's data statistics for its current partitions, and its idle time since the last record."""

    # The latest event time that the worker trained on.
    clock_us: int = 0
    # The first window that the worker still has. A later window that is not in `windows` had no examples.
    first: int = 0
    # How long the worker has been idle since `clock_us` last changed.
    quiet_us: int = 0
    # Whether it has reported while the workers took turns (GuardWindows.waits_for_all).
    took_turns: bool = False
    windows: dict[int, Observation] = field(default_factory=dict)


class GuardWindows:
    """Merges all workers' data statistics into the guard's windows, which are fixed intervals of event time.

    A window closes once every worker is past its end, but a lagging worker delays that by at most one window length.
    The time that a worker is idle is added to its event time, so windows also close if the stream stops.

    A `source` is any key that identifies a worker and its partitions. Window n begins at n times the window length.
    """

    def __init__(
        self, columns: ObservedColumns, window_s: float, until_us: int | None = None
    ) -> None:
        """Create the windows. `until_us` is the event time at which a backfill ends, if the job has one."""
        self._columns = columns
        self._window_us = round(window_s * 1e6)
        self._sources: dict[Hashable, _WorkerObservations] = {}
        # The oldest window that has not closed, or None until the first one is chosen.
        self._next_window: int | None = None
        # Without a backfill, this is 0, so no event is historical.
        self._until_us = until_us or 0
        # The latest event time that any worker has reported from the historical data of a backfill.
        self._history_us = 0
        # Whether a window stays open until all workers have passed it. This is set while workers take turns: they all
        # read the same stream, so a late report does not mean that a worker lags.
        self.waits_for_all = False
        # The indices of the windows that the guard skipped. The coordinator clears the range after handling it.
        self.skipped = range(0)

    def window_index_at(self, event_ts_us: int) -> int:
        return event_ts_us // self._window_us

    def discard_statistics(self) -> None:
        """Discard the statistics of all open windows, because a rollback has undone the training on their records."""
        self._sources.clear()

    def record(self, source: Hashable, observed: ObservedWindows) -> None:
        """Store a worker's report. Its statistics of a window replace those that it reported earlier."""
        if not observed.clock_us:
            # Ignore a worker without examples. If the other workers discarded a window's statistics, its report would
            # suggest that the window had no traffic.
            return

        known = self._sources.setdefault(source, _WorkerObservations())
        last_open_window = self.window_index_at(known.clock_us)
        if last_open_window < observed.first:
            # The worker discarded this window before it reported the final statistics, so drop the partial ones.
            known.windows.pop(last_open_window, None)
        if observed.clock_us != known.clock_us:
            known.clock_us = observed.clock_us
            known.quiet_us = 0
        if observed.clock_us < self._until_us:
            self._history_us = max(self._history_us, observed.clock_us)
        known.first = observed.first
        known.took_turns |= self.waits_for_all
        known.windows.update(observed.windows)

    def add_idle_time(self, source: Hashable, seconds: float) -> None:
        """Add `seconds` to the time that a worker has been idle, waiting for records."""
        if source in self._sources:
            self._sources[source].quiet_us += round(min(seconds, _LONGEST_WAIT_S) * 1e6)

    def take_closed_windows(self, live: Collection[Hashable]) -> Iterator[tuple[int, Observation]]:
        """Yield the time windows that closed since the last call, in order. `live` lists active workers."""
        clock_us = self._watermark_us(live)
        if clock_us is None:
            return

        end = clock_us // self._window_us  # the first window that stays open
        if self._next_window is None:
            # Skip the first window, which began before the job did.
            self._next_window = 1 + min(source.first for source in self._sources.values())

        # Skip a very long gap in event time. Also skip the windows for which no worker has kept statistics.
        is_long_gap = (end - self._next_window) * self._window_us > _LONGEST_GAP_US
        first_kept = min(min([source.first, *source.windows]) for source in self._sources.values())
        resume_at = max(first_kept, end if is_long_gap else 0)
        if resume_at > self._next_window:
            # Extend a skipped range that the coordinator has not handled yet.
            first_skipped = self.skipped[0] if self.skipped else self._next_window
            self.skipped = range(first_skipped, resume_at)
            self._next_window = resume_at

        while self._next_window < end:
            number = self._next_window
            self._next_window += 1
            if not (self._lacks_statistics(number) or self._is_between_stages(number)):
                yield number, self._merge_window(number)

        # Forget the closed windows, and the inactive workers that have no others.
        for key, source in list(self._sources.items()):
            source.windows = {
                n: seen for n, seen in source.windows.items() if n >= self._next_window
            }
            if not source.windows and key not in live:
                del self._sources[key]

    def current_window(self, live: Collection[Hashable]) -> tuple[int, Observation, float] | None:
        """Return the unfinished time window's index, its data statistics, and the fraction elapsed."""
        clock_us = self._watermark_us(live)
        if (
            clock_us is None
            or self.waits_for_all  # workers that take turns have reported up to different times
            or self._next_window is None
            or self._is_between_stages(self._next_window)
        ):
            return None
        passed = (clock_us - self._next_window * self._window_us) / self._window_us
        return self._next_window, self._merge_window(self._next_window), min(max(passed, 0.0), 1.0)

    def _lacks_statistics(self, number: int) -> bool:
        """Return whether a window must be skipped because workers discarded its statistics or began after it."""
        sources = self._sources.values()
        lacking = [
            source for source in sources if number < source.first and number not in source.windows
        ]
        # If workers take turns, skip a window that any worker lacks, as that worker may have had all the examples.
        return len(lacking) == len(sources) or any(source.took_turns for source in lacking)

    def _is_between_stages(self, number: int) -> bool:
        """Return whether a window overlaps the gap between the last historical event and the live stream's start."""
        return self.window_index_at(self._history_us) <= number < self._until_us / self._window_us

    def _watermark_us(self, live: Collection[Hashable]) -> int | None:
        """Return the event time up to which windows may close, or None if no active worker has reported."""
        clocks = [
            source.clock_us + source.quiet_us
            for key, source in self._sources.items()
            if key in live and source.clock_us
        ]
        if not clocks:
            return None

        slowest_us = min(clocks)
        if self.waits_for_all:
            return slowest_us
        # Wait for the slowest worker only while it is within one window length of the fastest.
        return max(slowest_us, max(clocks) - self._window_us)

    def _merge_window(self, number: int) -> Observation:
        merged = Observation.empty(self._columns)
        for source in self._sources.values():
            if number in source.windows:
                merged = merged.merged_with(source.windows[number])
        return merged
