"""Compare the live model with a frozen one on the same examples, to value freshness and to check the verdict."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.worker.metrics.slate_ranks import ranking_errors, renumber_slates
from trilith.worker.metrics.sums import ScoreSums, clipped_logits, to_fixed_point_weights
from trilith.worker.metrics.windows import EventTimeWindows

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64
    from trilith.worker.metrics.summary import MetricSummary, WindowSummary

_FIRST = np.zeros(1, np.int64)
# The sample is small, so finer bins would hold one example each.
_TOTAL_BINS, _WINDOW_BINS = 4_096, 256
# This is more windows than a plot can resolve.
_KEEP_WINDOWS = 500
# With fewer examples, the margins of the frozen check mean little.
_LEAST_CHECKED = 25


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
        self._totals = [ScoreSums(1, _TOTAL_BINS) for _ in range(2)]
        self._windows = [
            EventTimeWindows(window_us, lateness_us, _WINDOW_BINS, 0, _KEEP_WINDOWS)
            for _ in range(2)
            if window_us is not None
        ]

    def update(
        self, live: F32, frozen: F32, labels: F32, event_ts_us: I64, weights: F32 | None = None
    ) -> None:
        """Record the predictions of the live model and of its frozen copy. Skip examples with a NaN."""
        logits = [clipped_logits(live), clipped_logits(frozen)]
        good = ~np.isnan(logits[0]) & ~np.isnan(logits[1])
        units = None
        if weights is not None:
            units = to_fixed_point_weights(weights)
            good &= units > 0
            units = units[good]
        positive = labels[good] == 1.0
        for number, total in enumerate(self._totals):
            total.add(logits[number][good], positive, weights=units)
        for number, windows in enumerate(self._windows):
            windows.update(logits[number][good], positive, event_ts_us[good], units)

    def summary(self) -> Freshness:
        live, frozen = (total.summary() for total in self._totals)
        windows = [windows.summaries() for windows in self._windows]
        return Freshness(
            self._frozen_s, live, frozen, tuple(zip(*windows, strict=True)) if windows else ()
        )

    def merge(self, other: FreshnessMetrics) -> None:
        for mine, sums in zip(self._totals, other._totals, strict=True):
            mine.add_rows(sums, _FIRST, _FIRST)
        for own, windows in zip(self._windows, other._windows, strict=True):
            own.merge(windows)

    def to_dict(self) -> dict[str, Any]:
        return {
            "totals": [total.to_dict() for total in self._totals],
            "windows": [windows.to_dict() for windows in self._windows],
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore a result of to_dict(). Raises MetricsError."""
        for total, sums in zip(self._totals, state["totals"], strict=True):
            total.load(sums)
        for own, windows in zip(self._windows, state["windows"], strict=True):
            own.load(windows)


class FrozenCheck(NamedTuple):
    """Mean losses (MetricsSpec.loss_name) on one sample, and the 95 % margins of their differences from `frozen_loss`."""

    examples: int
    frozen_loss: float
    live_loss: float
    constant_loss: float
    live_margin: float
    constant_margin: float


class FrozenSums:
    """The sums behind a FrozenCheck: its six fields before averaging, and the total weight.

    pending: The frozen predictions, by key, that wait for their examples. Checkpoints keep them.
    constant: The mean label when those predictions were made.
    """

    def __init__(self, saved: bytes | None = None) -> None:
        values = np.zeros(8) if saved is None else np.frombuffer(saved).copy()
        keys, predictions = values[8:].reshape(2, -1)
        self._sums = values[:7]
        self.constant = values[7:8].item()
        self.pending = dict(zip(keys.view(np.int64).tolist(), predictions.tolist(), strict=True))

    def score(
        self,
        keys: Sequence[int],
        live: F32,
        labels: F32,
        weights: F64,
        *,
        of_numbers: bool,
        slates: I64 | None = None,
    ) -> None:
        """Add the examples that have a pending prediction and a known label. All arrays have shape [n].

        With `slates`, the losses are ranking errors.
        """
        if self.pending.keys().isdisjoint(keys):
            return
        frozen = [self.pending.pop(key, np.nan) for key in keys]
        scores = np.array([frozen, live, np.full(len(keys), self.constant)])
        errors = np.abs(scores - labels)
        copies = 1.0
        if slates is not None:
            labels = np.where(np.isnan(frozen), np.nan, labels)
            errors = np.array([ranking_errors(row, labels, slates) for row in scores])
        is_known = np.isfinite(errors).all(axis=0) & (weights > 0)
        errors = errors[:, is_known]
        weights = weights[is_known]
        if slates is None:
            errors = errors**2 if of_numbers else -np.log((1 - errors).clip(1e-7))
        else:  # the examples of a slate share one error, which widens the margins
            copies = len(weights) / max(len(np.unique(renumber_slates(slates)[is_known])), 1)
        losses = weights * errors
        squares = copies * np.square(losses[1:] - losses[0])
        self._sums += [len(weights), *losses.sum(axis=1), *squares.sum(axis=1), weights.sum()]

    def summary(self) -> FrozenCheck | None:
        """Return the check, or None if it has too few examples."""
        count, losses, squares, weight = np.split(self._sums, [1, 4, 6])
        if count < _LEAST_CHECKED:
            return None
        means = np.append(losses, 1.96 * np.sqrt(squares)) / weight
        return FrozenCheck(int(count[0]), *means.tolist())

    def merge(self, other: FrozenSums) -> None:
        self._sums += other._sums
        if not self.pending:
            self.constant, self.pending = other.constant, dict(other.pending)

    def to_bytes(self) -> bytes:
        keys = np.fromiter(self.pending, np.int64).view(np.float64)
        return np.hstack([self._sums, self.constant, keys, [*self.pending.values()]]).tobytes()
