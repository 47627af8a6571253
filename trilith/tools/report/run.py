"""The data for a training run's report: its final metrics and their history."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.tools.report.outcome import likely_cause, run_verdict
from trilith.worker.metrics.summary import combine_summaries
from trilith.worker.metrics.verdict import Verdict

if TYPE_CHECKING:
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.metrics.progressive import ProgressiveMetrics
    from trilith.worker.metrics.summary import MetricSummary, WindowSummary

# A chart of this width cannot resolve more points.
_MOST_POINTS = 120
# A point with fewer examples is mostly noise.
_LEAST_EXAMPLES = 30
# When more samples than this are kept, every second one is dropped.
_MOST_SAMPLES = 600


@dataclass(frozen=True, slots=True)
class Run:
    """A finished training run, with samples of its progress and its job file without secrets.

    record_us: The simulated microseconds between records, if the stream has no event times.
    """

    name: str
    metrics: ProgressiveMetrics = field(repr=False)
    final: RunProgress
    history: tuple[RunProgress, ...] = field(repr=False)
    job_text: str = field(repr=False)
    record_us: int | None = None

    @property
    def verdict(self) -> Verdict:
        """Whether the model beats the baselines, with the likely cause if it does not."""
        verdict = run_verdict(self.final, self.metrics)
        cause = likely_cause(self.final, self.metrics)
        if cause is None:
            return verdict
        return Verdict(verdict.good, f"{verdict.text} Likely cause: {cause}.")


@dataclass(frozen=True, slots=True)
class Point:
    """A chart point with the metrics of adjacent time windows, centered at the Unix time `at_s`."""

    at_s: float
    metrics: MetricSummary


def windows_to_points(
    windows: list[WindowSummary], *, most: int = _MOST_POINTS, least: int = _LEAST_EXAMPLES
) -> list[Point]:
    """Merge adjacent metric windows into about `most` chart points of at least `least` examples each."""
    examples_per_point = max(least, _count_examples(windows) / most)
    groups: list[list[WindowSummary]] = [[]]
    for window in windows:
        if _count_examples(groups[-1]) >= examples_per_point:
            groups.append([])
        groups[-1].append(window)

    # A last group that is too small joins the previous one.
    if len(groups) > 1 and _count_examples(groups[-1]) < examples_per_point:
        last = groups.pop()
        groups[-1] += last
    return [_merge_into_point(group) for group in groups if group]


def _count_examples(windows: list[WindowSummary]) -> int:
    return sum(window.metrics.examples for window in windows)


def _merge_into_point(windows: list[WindowSummary]) -> Point:
    middle_us = (windows[0].begin_us + windows[-1].end_us) / 2
    return Point(middle_us / 1e6, combine_summaries([window.metrics for window in windows]))


class RunHistory:
    """A bounded, evenly spaced sample of a run's progress."""

    def __init__(self) -> None:
        self._samples: list[RunProgress] = []
        self._stride = 1
        self._seen = 0

    def record(self, progress: RunProgress) -> None:
        if self._seen % self._stride == 0:
            self._samples.append(progress)
        self._seen += 1
        if len(self._samples) > _MOST_SAMPLES:
            self._samples = self._samples[::2]
            self._stride *= 2

    @property
    def samples(self) -> tuple[RunProgress, ...]:
        return tuple(self._samples)
