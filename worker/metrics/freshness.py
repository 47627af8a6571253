"""Measure the value of freshness, by comparing the live model with an older copy on the same examples."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.worker.metrics.sums import ScoreSums, clipped_logits, to_fixed_point_weights
from trilith.worker.metrics.windows import EventTimeWindows

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64
    from trilith.worker.metrics.summary import MetricSummary, WindowSummary

# The index of the only row in the sums of all examples.
_FIRST = np.zeros(1, np.int64)
# The sample is small, so finer bins would hold one example each.
_TOTAL_BINS = 4_096
_WINDOW_BINS = 256
# This is more windows than a plot can resolve.
_KEEP_WINDOWS = 500


@dataclass(frozen=True, slots=True)
class Freshness:
    """The metrics of the continuously trained (live) model and an older frozen copy on the same examples.

    The copy is 1 to 1.5 times `frozen_s` old in event time. `windows` holds (live, frozen) pairs.
    """

    frozen_s: float
    live: MetricSummary
    frozen: MetricSummary
    windows: tuple[tuple[WindowSummary, WindowSummary], ...] = ()

    @property
    def gain(self) -> float | None:
        """The log loss of a frozen older copy minus that of the live model, or None without examples."""
        if self.live.log_loss is None or self.frozen.log_loss is None:
            return None
        return self.frozen.log_loss - self.live.log_loss

    def to_dict(self) -> dict[str, Any]:
        """Return the overall metrics of the live model and its frozen copy as a dictionary."""
        return {
            "frozen_s": self.frozen_s,
            "examples": self.live.examples,
            "gain": self.gain,
            "live": self.live.to_dict(),
            "frozen": self.frozen.to_dict(),
        }


class FreshnessMetrics:
    """Running metrics of the live model and its frozen copy, in total and per window. Not thread-safe."""

    def __init__(self, frozen_s: float, window_us: int | None, lateness_us: int) -> None:
        """Create empty metrics. If `window_us` is None, keep only totals, not per-window metrics."""
        self._frozen_s = frozen_s

        # Each list has the metrics of the live model, and then those of the frozen one.
        self._totals = [ScoreSums(1, _TOTAL_BINS) for _ in range(2)]
        self._windows: list[EventTimeWindows] = []
        if window_us is not None:
            self._windows = [
                EventTimeWindows(
                    window_us, lateness_us, _WINDOW_BINS, exact_limit=0, keep=_KEEP_WINDOWS
                )
                for _ in range(2)
            ]

    def update(
        self, live: F32, frozen: F32, labels: F32, event_ts_us: I64, weights: F32 | None = None
    ) -> None:
        """Record the predictions of the live model and of its frozen copy. Skip examples with a NaN."""
        logits = [clipped_logits(live), clipped_logits(frozen)]
        is_valid = ~np.isnan(logits[0]) & ~np.isnan(logits[1])
        units = None
        if weights is not None:
            units = to_fixed_point_weights(weights)
            is_valid &= units > 0
            units = units[is_valid]

        positive = labels[is_valid] == 1.0
        for model, total in enumerate(self._totals):
            total.add(logits[model][is_valid], positive, weights=units)
        for model, windows in enumerate(self._windows):
            windows.update(logits[model][is_valid], positive, event_ts_us[is_valid], units)

    def summary(self) -> Freshness:
        live, frozen = (total.summary() for total in self._totals)
        by_model = [windows.summaries() for windows in self._windows]
        return Freshness(self._frozen_s, live, frozen, tuple(zip(*by_model, strict=True)))

    def merge(self, other: FreshnessMetrics) -> None:
        for total, other_total in zip(self._totals, other._totals, strict=True):
            total.add_rows(other_total, _FIRST, _FIRST)
        for windows, other_windows in zip(self._windows, other._windows, strict=True):
            windows.merge(other_windows)

    def to_dict(self) -> dict[str, Any]:
        return {
            "totals": [total.to_dict() for total in self._totals],
            "windows": [windows.to_dict() for windows in self._windows],
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore a result of to_dict(). Raises MetricsError."""
        for total, sums in zip(self._totals, state["totals"], strict=True):
            total.load(sums)
        for windows, saved in zip(self._windows, state["windows"], strict=True):
            windows.load(saved)
