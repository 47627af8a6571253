"""The anomaly guard's baseline: the metrics, ranges and value distributions of normal time windows."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.worker.errors import GuardError
from trilith.worker.guard.largest import LargestDeviations
from trilith.worker.guard.observation import BUCKETS
from trilith.worker.guard.overdispersion import Overdispersion, update_running_median
from trilith.worker.guard.season import (
    HOUR_US,
    HOURS,
    SeasonalBaseline,
    adjacent_hours,
    nan_median,
    pack_floats,
    unpack_floats,
)
from trilith.worker.guard.window_metrics import numeric_moments

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64
    from trilith.worker.guard.observation import Observation
    from trilith.worker.guard.window_metrics import MetricSet, WindowMetrics

# Per-window update rates of the long-term, recent and hourly value distributions.
_LONG_WEIGHT = 0.01
_RECENT_WEIGHT = 0.25
_HOUR_WEIGHT = 0.1
# The rows of those distributions in GuardBaseline.shares.
_LONG, _RECENT, _FIRST_HOUR = range(3)
# The ratio of a normal distribution's standard deviation to its median absolute deviation.
_STD_PER_MAD = 1.4826
# The smallest unit for changes of a numeric column's mean.
_LEAST_UNIT = 1e-3
# This lower bound on a variance prevents a division by zero.
_LEAST_NOISE = 1e-12
# The saved arrays of GuardBaseline: those with one value per metric, and all of them.
_OF_METRICS = ("units", "ages_s", "scatter", "noise")
_ARRAYS = ("shares", "seen", *_OF_METRICS)


class GuardBaseline:
    """The anomaly guard's baseline, learned from normal time windows. Arrays have one value per metric.

    metrics, examples: The usual metric values and example counts, by time of day.
    ages_s: How long each metric has been tracked. A metric raises no alarm while it warms up, which this age decides.
    spread: Its robust standard deviation in recent windows.
    units: The scale of its changes. For a mean, this is the typical deviation within a window.
    scatter: The ratio of its variance between windows to its sampling variance.
    noise: Its latest standard error.
    largest: Its largest deviation in normal windows.
    """

    def __init__(self, metrics: MetricSet, fit_step_s: float) -> None:
        """Create an empty baseline.

        fit_step_s: The most that one window adds to the age of a metric of the model's error (`metrics.of_fit`), such
            as calibration. These metrics are unsteady while the model is young, and a model matures with examples, not
            with time. The cap keeps a few windows that are far apart from completing their warm-up.
        """
        self._metric_set = metrics
        self._age_steps_s = np.where(metrics.of_fit, fit_step_s, np.inf)
        columns = len(metrics.columns.names)
        self.metrics = SeasonalBaseline(len(metrics.names))
        self.examples = SeasonalBaseline(1)
        self.largest = LargestDeviations(len(metrics.names))
        self.ages_s: F64 = np.zeros(len(metrics.names))
        self.spread: F64 = np.zeros(len(metrics.names))
        self.units: F64 = np.ones(len(metrics.names))
        self._overdispersion = Overdispersion()
        self.scatter: F64 = np.ones(len(metrics.names))
        self.noise: F64 = np.full(len(metrics.names), np.nan)

        # `shares` has the long-term, recent and 24 hourly distributions, and `seen` the number of windows in each.
        # `shares` is [distribution, column, value bucket, label], and sums to 1 over the last two axes.
        self.shares: F64 = np.zeros((_FIRST_HOUR + HOURS, columns, BUCKETS, 2))
        self.seen: F64 = np.zeros(_FIRST_HOUR + HOURS)

    def value_distributions_at(self, at_us: int) -> F64:
        """Return the columns' usual value distributions: long-term, recent, and for hours near `at_us`."""
        rows = [_LONG, _RECENT, *(_FIRST_HOUR + hour for hour in adjacent_hours(at_us))]
        return self.shares[[row for row in rows if self.seen[row]]]

    @property
    def examples_per_visitor(self) -> float:
        """The number of examples per visitor, estimated as the overdispersion of the windows' example counts.

        Overdispersion is the ratio of variance to mean. It is 1 if examples arrive independently, and k if each
        visitor sends k examples at once.
        """
        return self._overdispersion.factor

    def record_window_volume(self, begin_us: int, examples: float) -> None:
        self._overdispersion.add_window_count(examples, self.examples.recent[:, 0])
        self.examples.add_window(begin_us, np.array([examples]))

    def forget_recent(self, now: WindowMetrics) -> None:
        """Reset the recent baseline and its noise estimate. The baselines for each hour of the day are kept.

        now: The metrics of the window from which the baseline restarts.
        """
        self.metrics.forget_recent()
        self.examples.forget_recent()
        self._overdispersion = Overdispersion()
        self.seen[[_LONG, _RECENT]] = 0
        # `of_counts` marks the metrics of the model's statistics and pair counts. These features are computed from
        # earlier records, and drift while new traffic replaces those records. So their metrics warm up again.
        self.ages_s[self._metric_set.of_counts] = 0.0
        # So do the metrics that this window lacks, such as those of a rare or delayed label. Otherwise their first
        # values would be compared with the old baseline alone, and an alarm would keep it from adapting.
        self.ages_s[np.isnan(now.values)] = 0.0

    def _robust_deviation(self) -> F64:
        recent = self._metric_set.to_test_scale(self.metrics.recent)
        deviation: F64 = _STD_PER_MAD * nan_median(np.abs(recent - nan_median(recent)))
        return np.nan_to_num(deviation) / self.units

    def add_window(
        self, begin_us: int, passed_s: float, window: Observation, now: WindowMetrics, away: F64
    ) -> None:
        """Add a normal time window to the baseline, `passed_s` of event time after the previous one.

        window: The data that was observed in the window.
        now: The window's metrics.
        away: Their distances from the baseline, less sampling noise.
        """
        # The difference from the previous window has the sum of both windows' sampling variances.
        sampling_variance = np.maximum(now.noise**2 + self.noise**2, _LEAST_NOISE)
        # `recent` is [window, metric], with the newest window first.
        squares = (now.values - self.metrics.recent[0]) ** 2 / sampling_variance
        self.scatter = update_running_median(self.scatter, squares, self.seen[_LONG] + 1)
        self.noise = now.noise

        self.metrics.add_window(begin_us, now.values)
        self.ages_s += np.where(np.isnan(now.values), 0.0, np.minimum(passed_s, self._age_steps_s))
        self.spread = self._robust_deviation()
        self.largest.add_window(away, passed_s)

        self._update_distributions(begin_us, window)
        self._update_units(window)

    def _update_distributions(self, begin_us: int, window: Observation) -> None:
        """Move the long-term and the recent distribution, and that of the window's hour, toward the window's."""
        totals = window.values.sum(axis=(1, 2), keepdims=True)
        shares = window.values / np.maximum(totals, 1.0)
        hour = begin_us // HOUR_US % HOURS
        weights = {_LONG: _LONG_WEIGHT, _RECENT: _RECENT_WEIGHT, _FIRST_HOUR + hour: _HOUR_WEIGHT}
        for row, weight in weights.items():
            self.seen[row] += 1
            # The first windows get equal weights.
            self.shares[row] += max(weight, 1 / self.seen[row]) * (shares - self.shares[row])

    def _update_units(self, window: Observation) -> None:
        """Move the unit of each numeric column's mean toward the column's standard deviation in the window.

        Call it after _update_distributions(), which counts the window in `self.seen`.
        """
        _, deviations = numeric_moments(window)
        means = self._metric_set.means  # the slice of the metrics that are means
        weight = max(_LONG_WEIGHT, 1 / self.seen[_LONG])
        step = weight * (np.maximum(deviations, _LEAST_UNIT) - self.units[means])
        self.units[means] += np.nan_to_num(step)

    def to_dict(self) -> dict[str, Any]:
        """Return the state for load(). It has the metrics under "figures", and the overdispersion under "clumps"."""
        return {
            "names": list(self._metric_set.names),
            "first_label": self._metric_set.columns.first_label,
            "figures": self.metrics.to_dict(),
            "examples": self.examples.to_dict(),
            "clumps": pack_floats(self._overdispersion.state),
            "largest": pack_floats(self.largest.values),
            **{name: pack_floats(getattr(self, name)) for name in _ARRAYS},
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the baseline from to_dict() output. Raises GuardError if invalid or incompatible.

        The metrics that the state lacks, such as those of a new label, begin their warm-up.
        """
        names = self._metric_set.current_names(
            [*map(str, state["names"])], state.get("first_label")
        )
        saved = self._metric_set.saved_positions(names)
        if saved is None:
            raise GuardError("the anomaly guard's saved baseline is for different columns")

        try:
            self.metrics.load(state["figures"], saved)
            self.examples.load(state["examples"])
            self.largest.values = unpack_floats(state["largest"], self.largest.values, saved)
            self._overdispersion.state = unpack_floats(state["clumps"], self._overdispersion.state)
            for name in _ARRAYS:
                mask = saved if name in _OF_METRICS else None
                setattr(self, name, unpack_floats(state[name], getattr(self, name), mask))
            self.spread = self._robust_deviation()
        except (KeyError, TypeError, ValueError) as error:
            raise GuardError(f"the saved baseline is invalid: {error!r}") from error
