"""What a report tells of a run: what was measured, and its course in points that say something."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.cluster.verdict import Verdict, verdict_on
from trilith.worker.metrics.summary import together

if TYPE_CHECKING:
    from trilith.cluster.progress import RunProgress
    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.metrics.summary import MetricSummary, WindowSummary

# As many as a chart of this width shows apart.
_MOST_POINTS = 120
# With fewer examples a point is luck.
_LEAST_EXAMPLES = 30
# So many looks at a run are kept, whatever it takes; then every second one.
_MOST_LOOKS = 600


@dataclass(frozen=True, slots=True)
class Run:
    """A run that has ended. history: how it stood from time to time. job_text: its job file, as may be
    shown to anybody. record_us: where event time is the order of records, what one adds to it; None: events
    have times of their own.
    """

    name: str
    metrics: ProgressiveMetrics = field(repr=False)
    final: RunProgress
    history: tuple[RunProgress, ...] = field(repr=False)
    job_text: str = field(repr=False)
    record_us: int | None = None

    @property
    def verdict(self) -> Verdict:
        """Whether its predictions are worth more than plain rules."""
        verdict, found = verdict_on(self.metrics), self.final.underperformance
        if found is None:
            return verdict
        return Verdict(verdict.good, f"{verdict.text} Likely cause: {found.cause}.")


@dataclass(frozen=True, slots=True)
class Point:
    """The examples of one or several windows. at_s: the middle of their event time, since 1970."""

    at_s: float
    metrics: MetricSummary


def course(
    windows: list[WindowSummary], *, most: int = _MOST_POINTS, least: int = _LEAST_EXAMPLES
) -> list[Point]:
    """Windows in time order, those next to each other put together until a point holds enough examples.

    most: points, about. least: examples of a point.
    """
    examples = sum(window.metrics.examples for window in windows)
    wanted = max(least, examples / most)
    groups: list[list[WindowSummary]] = [[]]
    for window in windows:
        if sum(each.metrics.examples for each in groups[-1]) >= wanted:
            groups.append([])
        groups[-1].append(window)
    if len(groups) > 1 and sum(each.metrics.examples for each in groups[-1]) < wanted:
        last = groups.pop()
        groups[-1] += last
    return [_point(group) for group in groups if group]


def _point(windows: list[WindowSummary]) -> Point:
    middle_us = (windows[0].begin_us + windows[-1].end_us) / 2
    return Point(middle_us / 1e6, together([window.metrics for window in windows]))


class RunHistory:
    """How a run stood from time to time: a bounded number of looks, evenly apart."""

    def __init__(self) -> None:
        self._looks: list[RunProgress] = []
        self._every = 1
        self._seen = 0

    def note(self, progress: RunProgress) -> None:
        """Take in a look at the run."""
        if self._seen % self._every == 0:
            self._looks.append(progress)
        self._seen += 1
        if len(self._looks) > _MOST_LOOKS:
            self._looks = self._looks[::2]
            self._every *= 2

    @property
    def looks(self) -> tuple[RunProgress, ...]:
        """Those kept, in the order of time."""
        return tuple(self._looks)
