"""What freshness is worth: the live model and itself frozen a while ago, over the same examples."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.worker.metrics.sums import ScoreSums, logits_of, weight_units
from trilith.worker.metrics.windows import EventTimeWindows

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64
    from trilith.worker.metrics.summary import MetricSummary, WindowSummary

_FIRST = np.zeros(1, np.int64)
# A sample is small: finer bins would hold an example each.
_TOTAL_BINS, _WINDOW_BINS = 4_096, 256
# More windows than a plot shows apart.
_KEEP_WINDOWS = 500


@dataclass(frozen=True, slots=True)
class Freshness:
    """The metrics of two models on one sample of the stream.

    frozen: the model as it was frozen_s of event time before an example, or up to half as long again; live:
    the one that learned on. windows: of both, live first, in time order.
    """

    frozen_s: float
    live: MetricSummary
    frozen: MetricSummary
    windows: tuple[tuple[WindowSummary, WindowSummary], ...] = ()

    @property
    def gain(self) -> float | None:
        """By how much the log loss of the live model is lower; None: nothing was compared."""
        if self.live.log_loss is None or self.frozen.log_loss is None:
            return None
        return self.frozen.log_loss - self.live.log_loss

    def to_dict(self) -> dict[str, Any]:
        """The figures by name, without those of windows."""
        return {
            "frozen_s": self.frozen_s,
            "examples": self.live.examples,
            "gain": self.gain,
            "live": self.live.to_dict(),
            "frozen": self.frozen.to_dict(),
        }


class FreshnessMetrics:
    """Sums of both models' predictions, in total and by window of event time; for one thread at a time."""

    def __init__(self, frozen_s: float, window_us: int | None, lateness_us: int) -> None:
        """window_us: None: no windows."""
        self._frozen_s = frozen_s
        self._totals = [ScoreSums(1, _TOTAL_BINS) for _ in range(2)]
        self._windows = [
            EventTimeWindows(window_us, lateness_us, _WINDOW_BINS, 0, _KEEP_WINDOWS)
            for _ in range(2)
            if window_us is not None
        ]

    def update(
        self, live: F32, frozen: F32, labels: F32, event_ts_us: I64, weights: F32 | None = None
    ) -> None:
        """Count examples that both have predicted: float32[n] each; event_ts_us: int64[n].

        An example of which either predicts NaN counts for neither. weights: float32[n]; None: each is 1.
        """
        logits = [logits_of(live), logits_of(frozen)]
        good = ~np.isnan(logits[0]) & ~np.isnan(logits[1])
        units = None
        if weights is not None:
            units = weight_units(weights)
            good &= units > 0
            units = units[good]
        positive = labels[good] == 1.0
        for number, total in enumerate(self._totals):
            total.add(logits[number][good], positive, weights=units)
        for number, windows in enumerate(self._windows):
            windows.update(logits[number][good], positive, event_ts_us[good], units)

    def summary(self) -> Freshness:
        live, frozen = (total.summary() for total in self._totals)
        windows = [each.summaries() for each in self._windows]
        return Freshness(
            self._frozen_s, live, frozen, tuple(zip(*windows, strict=True)) if windows else ()
        )

    def merge(self, other: FreshnessMetrics) -> None:
        """Add another's sums, of the same settings."""
        for mine, sums in zip(self._totals, other._totals, strict=True):
            mine.add_rows(sums, _FIRST, _FIRST)
        for own, windows in zip(self._windows, other._windows, strict=True):
            own.merge(windows)

    def to_dict(self) -> dict[str, Any]:
        """The state as numbers and bytes, for load."""
        return {
            "totals": [total.to_dict() for total in self._totals],
            "windows": [windows.to_dict() for windows in self._windows],
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Replace everything by a state of to_dict. Raises MetricsError."""
        for total, sums in zip(self._totals, state["totals"], strict=True):
            total.load(sums)
        for own, windows in zip(self._windows, state["windows"], strict=True):
            own.load(windows)
