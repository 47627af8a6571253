"""The anomaly detector that compares each window of a stream with a learned baseline.

Window n covers the event times from n to n + 1 times the window length. Two tests can raise an alarm: RateGuard tests
the window's number of examples, and _evaluate_window() tests its metrics, such as each column's missing-value rate.
Each metric has four usual values: its recent median (row 0), and its medians in the three nearest hours of the day.

A *visitor* is an independent source of examples. Visitors are not identified: the number of examples per visitor is
estimated from the variance of the windows' counts. After a backfill, the baseline *settles* during the first live
windows. _settled_windows() is 0 until it has learned one, and has its maximum during a backfill and without one.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from itertools import compress
from typing import TYPE_CHECKING, Any

import msgpack
import numpy as np

from trilith.worker.errors import GuardError
from trilith.worker.guard.history import GuardBaseline
from trilith.worker.guard.observation import Observation
from trilith.worker.guard.rates import RateGuard, UsualRate, usual_rate
from trilith.worker.guard.season import pack_floats, unpack_floats
from trilith.worker.guard.settings import GuardSection
from trilith.worker.guard.window_metrics import (
    LABEL,
    OF_MODEL,
    OF_SERVED,
    MetricSet,
    describe_anomaly,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64
    from trilith.worker.guard.observation import ObservedColumns
    from trilith.worker.guard.window_metrics import WindowMetrics

# An alarm requires a change above all of these: multiples of the sampling noise, of the spread of recent
# windows, and of the largest change in a good window, and the metric's minimum change (window_metrics.py).
_BY_CHANCE = 6.0
_BY_SPREAD = 8.0
_BY_LARGEST = 1.25
_LEAST_NOISE = 1e-9
# The minimum numbers of examples and visitors for a decision.
_LEAST_SAMPLE = 200.0
_LEAST_VISITORS = 30.0
# An open window is checked once it has this fraction of the usual examples.
_LEAST_SHARE = 0.1
# The baseline needs at least this many windows.
_LEAST_WINDOWS = 12
# After a backfill, the minimum changes start this many times as large, and shrink to their usual size while the
# baseline learns the level and the noise of the live stream from its first windows.
_AFTER_BACKFILL = 3.0
_SETTLING_WINDOWS = 24
# A share of one half, on the arcsine scale of the metrics.
_HALF = np.pi / 2
# The name of the alarm about the number of examples.
RATE = "examples"
# The saved baseline is zlib-compressed msgpack. A thousand columns take half of the size limit.
_VERSION = 2
_MOST_BYTES = 64 << 20
_LEVEL = 1


@dataclass(frozen=True, slots=True)
class Alarm:
    """An anomalous metric, such as a column's missing-value rate, with its current and usual value."""

    figure: str
    value: float
    usual: float

    def __str__(self) -> str:
        return describe_anomaly(self.figure, self.value, self.usual)


class Guard:
    """A deterministic anomaly detector that checks a stream's time windows in order against a baseline.

    alarms: The current anomalies, which pause model publishing and baseline updates. They are cleared by the
        first normal window that began after the last alarm.
    has_bad_data: False if the alarms are known to involve only a drop in traffic, or served predictions.
    accepted: The names of the metrics whose anomalies raise no alarm. See accept_as_normal().
    served_from: The first window whose served predictions the caller should pass in. It is saved with the baseline.
    """

    def __init__(
        self,
        columns: ObservedColumns,
        settings: GuardSection | None = None,
        until_us: int | None = None,
    ) -> None:
        """Create the detector. `until_us` is the event time at which a backfill ends, if the job has one."""
        self.settings = settings or GuardSection()
        self.alarms: tuple[Alarm, ...] = ()
        self.has_bad_data = True
        self.accepted = frozenset[str]()
        self.served_from = 0

        self._metric_set = MetricSet(columns)
        # A model matures with examples, not with time, so its warm-up also takes enough evaluated windows.
        fit_step_s = max(self.settings.warm_up_s / _LEAST_WINDOWS, self.settings.window_s)
        self._baseline = GuardBaseline(self._metric_set, fit_step_s)
        self._rates = RateGuard()
        self._window_us = round(self.settings.window_s * 1e6)
        self._empty_observation = Observation.empty(columns)

        # Small windows accumulate here until they can be evaluated together.
        self._waiting = self._empty_observation
        self._windows = 0  # the number of normal windows so far
        # These window numbers are -1 until there is such a window.
        self._first_window = self._last_alarm_window = self._last_learned_window = -1
        # The first window after the backfill, and how many windows the baseline has learned since.
        self._live_from = 0 if until_us is None else -(-until_us // self._window_us)
        self._live_windows = _SETTLING_WINDOWS if until_us is None else 0

    @property
    def is_model_only_anomaly(self) -> bool:
        """Whether the data is normal again, and only model-dependent metrics are still anomalous."""
        return all(alarm.figure in OF_MODEL for alarm in self.alarms)

    def is_ready(self, number: int) -> bool:
        """Return whether the baseline has finished its warm-up by time window `number`."""
        warm_s = (number - self._first_window) * self.settings.window_s
        return self._windows >= _LEAST_WINDOWS and warm_s >= self.settings.warm_up_s

    def check_window(
        self, number: int, seen: Observation, passed: float = 0.0
    ) -> tuple[Alarm, ...]:
        """Check the current, unfinished time window for anomalies, and return the active alarms.

        `passed` is the fraction of the window's time that is complete.
        """
        if self.is_ready(number):
            anomalies: tuple[Alarm, ...] = ()
            usual = self._usual_rate(number)
            self._rates.clump = self._examples_per_visitor(number)
            together = self._waiting.merged_with(seen)
            if self._has_enough_data(together) and seen.record_count >= _LEAST_SHARE * usual.fewest:
                anomalies = self._evaluate_window(number, together).alarms
            if self._rates.check_window(number + passed, seen.example_count, usual):
                anomalies += (Alarm(RATE, seen.example_count, usual.middle),)
            self._raise_alarms(number, self._without_accepted(anomalies))
        return self.alarms

    def close_window(self, number: int, seen: Observation) -> tuple[Alarm, ...]:
        """Check a finished time window, add it to the baseline if it is normal, and return the active alarms."""
        if self._first_window < 0:
            self._first_window = number

        begin_us = number * self._window_us
        baseline = self._baseline
        usual = self._usual_rate(number)
        self._rates.clump = self._examples_per_visitor(number)
        is_rate_abnormal, rate_deviations = self._rates.close_window(
            number, seen.example_count, usual
        )
        anomalies: tuple[Alarm, ...] = ()
        if is_rate_abnormal:
            anomalies = (Alarm(RATE, seen.example_count, usual.middle),)

        together = self._waiting.merged_with(seen)
        evaluation = (
            self._evaluate_window(number, together) if self._has_enough_data(together) else None
        )
        self._waiting = together if evaluation is None else self._empty_observation
        if evaluation is not None:
            anomalies += evaluation.alarms

        alarms = self._without_accepted(anomalies)
        if self.is_ready(number) and alarms:
            self._waiting = self._empty_observation
            self._raise_alarms(number, alarms)
            return self.alarms
        # Only an evaluated window that began after the last alarm can clear it.
        if self.alarms and (evaluation is None or number <= self._last_alarm_window):
            return self.alarms

        # The window is normal, so the baseline learns it.
        self.alarms = ()
        settled = self._settled_windows(number)
        if not settled:
            if evaluation is None:
                return ()  # the live traffic has not begun, apart from a few trial requests
            baseline.forget_recent()
            self._rates.forget_recent()

        self._windows += 1
        baseline.record_window_volume(begin_us, seen.example_count)
        window_s = self.settings.window_s
        self._rates.largest.add_window(rate_deviations, window_s)
        if evaluation is not None:
            if not anomalies:
                unmeasured = compress(self._metric_set.names, np.isnan(evaluation.metrics.values))
                self.accepted = self.accepted.intersection(unmeasured)
            # An accepted anomaly must not widen the range of good windows.
            is_good = settled and len(alarms) == len(anomalies)
            deviations = evaluation.away if is_good else np.zeros_like(evaluation.away)
            passed_s = (number - max(self._last_learned_window, self._first_window)) * window_s
            baseline.add_window(begin_us, passed_s, together, evaluation.metrics, deviations)
            self._last_learned_window = number
            self._live_windows += number >= self._live_from
        return ()

    def accept_as_normal(self) -> None:
        """Clear the alarms, and treat new windows as normal until the baseline has adapted to them.

        Each metric stays accepted until a window without any anomaly has measured it. Some metrics therefore stay
        accepted for longer than others, such as those of served predictions, which are ignored just after a hold.
        """
        self.alarms = ()
        self.accepted = frozenset((RATE, *self._metric_set.names))
        self._waiting = self._empty_observation

    def _without_accepted(self, anomalies: tuple[Alarm, ...]) -> tuple[Alarm, ...]:
        return tuple(alarm for alarm in anomalies if alarm.figure not in self.accepted)

    def _settled_windows(self, number: int) -> int:
        """Return how many live windows the baseline has learned, up to the number that it needs to settle."""
        is_live = number >= self._live_from
        return min(self._live_windows, _SETTLING_WINDOWS) if is_live else _SETTLING_WINDOWS

    def _leeway(self, number: int) -> float:
        """Return how many times the estimated noise a window may have, which is 1 in a settled baseline."""
        return float(_AFTER_BACKFILL ** (1 - self._settled_windows(number) / _SETTLING_WINDOWS))

    def _examples_per_visitor(self, number: int) -> float:
        # This number multiplies a count's variance, and the leeway applies to its standard deviation.
        return max(self._baseline.examples_per_visitor, self._leeway(number) ** 2)

    def _usual_rate(self, number: int) -> UsualRate:
        """Return a window's usual example count. The first live window may be partial, so it is no upper limit."""
        usual = usual_rate(self._baseline.examples, number * self._window_us)
        settled = self._settled_windows(number)
        if settled < 2:
            return UsualRate(usual.fewest if settled else 0.0, usual.middle, np.inf)
        return usual

    def _raise_alarms(self, number: int, anomalies: tuple[Alarm, ...]) -> None:
        if anomalies:
            is_harmless = all(
                alarm.figure in OF_SERVED or (alarm.figure == RATE and alarm.value < alarm.usual)
                for alarm in anomalies
            )
            self.has_bad_data = not is_harmless or (bool(self.alarms) and self.has_bad_data)
            self.alarms = anomalies
            self._last_alarm_window = number
            self._rates.largest.drop_latest()
            self._baseline.largest.drop_latest()

    def _has_enough_data(self, seen: Observation) -> bool:
        """Return whether there is enough data for a decision. Rejected records count too."""
        rejected = seen.rejected_count
        visitors = max(
            self._effective_sample_size(seen), rejected / self._baseline.examples_per_visitor
        )
        return max(seen.sampled_count, rejected) >= _LEAST_SAMPLE and visitors >= _LEAST_VISITORS

    def _effective_sample_size(self, seen: Observation) -> float:
        """Return the effective sample size, given that one visitor's examples are correlated."""
        # Divide by the cluster size: a sampled example, plus the sampled share of its visitor's other examples.
        share = seen.sampled_count / max(seen.example_count, 1.0)
        return seen.sampled_count / (1 + (self._baseline.examples_per_visitor - 1) * share)

    def _evaluate_window(self, number: int, seen: Observation) -> _WindowEvaluation:
        """Compare each metric with the nearest of its baselines. The rules are stated above _BY_CHANCE."""
        baseline = self._baseline
        metrics = self._metric_set
        begin_us = number * self._window_us
        settled = self._settled_windows(number)

        # `usual` and `change` are [baseline, metric]. A change in a harmless direction counts as 0.
        current = metrics.compute(seen, baseline.value_distributions_at(begin_us))
        usual = baseline.metrics.expected_at(begin_us)
        normal = metrics.to_test_scale(metrics.nearest_normal(current.values, usual))
        change = (metrics.to_test_scale(current.values) - normal) / baseline.units
        change[:, ~metrics.rises] = np.minimum(change[:, ~metrics.rises], 0.0)
        change[:, ~metrics.falls] = np.maximum(change[:, ~metrics.falls], 0.0)

        # Compare with the nearest baseline.
        magnitudes = np.where(np.isnan(change), np.inf, np.abs(change))
        nearest = np.take_along_axis(usual, magnitudes.argmin(axis=0)[None], axis=0)[0]
        deviations = magnitudes.min(axis=0)
        deviations[np.isinf(deviations)] = 0.0

        # With few visitors, one of them may have sent most examples.
        visitors = max(self._effective_sample_size(seen), 1.0)
        leeway = self._leeway(number)
        # A sign of damage gets leeway only in the first window after a backfill. A positive rate that crosses one half
        # gets none, because it suggests swapped labels.
        is_strict = metrics.shows_damage & (settled > 0)
        is_strict[LABEL] |= (current.values[LABEL] - _HALF) * (nearest[LABEL] - _HALF) < 0
        least = metrics.least * np.where(is_strict, 1.0, leeway)
        least += leeway * metrics.overdispersion / np.sqrt(visitors)
        limit = np.maximum(least, _BY_SPREAD * baseline.spread)
        limit = np.maximum(limit, _BY_LARGEST * baseline.largest.values)

        # A visitor's examples are correlated in only some metrics. Metrics that are usually 0 assume the
        # worst.
        design_effect = max(seen.sampled_count, 1.0) / visitors
        noise = current.noise * np.sqrt(
            np.where(metrics.rises, np.minimum(baseline.scatter, design_effect), design_effect)
        )
        distance = np.abs(current.values - metrics.nearest_normal(current.values, nearest))
        standard_errors = distance / np.maximum(noise, _LEAST_NOISE)

        is_anomalous = (
            (deviations > limit)
            & (standard_errors > _BY_CHANCE)
            & metrics.metrics_to_check_mask(usual[0])
        )
        if not settled:
            # A history may differ from live traffic in every other way.
            is_anomalous &= metrics.shows_damage
        # Some metrics finish their warm-up later than others. The oldest are ready when the guard is, even if
        # small windows have not been added to their age yet.
        warm_up_s = self.settings.warm_up_s - self.settings.window_s
        is_anomalous &= baseline.ages_s >= min(warm_up_s, float(baseline.ages_s.max()))

        alarms = tuple(
            Alarm(metrics.names[index], float(current.values[index]), float(nearest[index]))
            for index in np.flatnonzero(is_anomalous)
        )
        beyond_noise = np.nan_to_num(np.maximum(deviations - 2 * noise / baseline.units, 0.0))
        return _WindowEvaluation(alarms, current, beyond_noise)

    def to_dict(self) -> dict[str, Any]:
        return {
            "window_us": self._window_us,
            "windows": self._windows,
            "first": self._first_window,
            "learned": self._last_learned_window,
            "live": self._live_windows,
            "accepted": sorted(self.accepted),
            "served_from": self.served_from,
            "rates": pack_floats(self._rates.largest.values),
            "history": self._baseline.to_dict(),
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the baseline from to_dict() output. Raises GuardError if invalid or incompatible."""
        try:
            if state["window_us"] != self._window_us:
                raise GuardError(
                    "the anomaly guard's saved baseline uses a different window length"
                )
            rates = unpack_floats(state["rates"], self._rates.largest.values)
            windows = int(state["windows"])
            first = int(state["first"])
            learned = int(state["learned"])
            live = int(state.get("live", _SETTLING_WINDOWS))
            accepted = frozenset(state.get("accepted", ()))
            served_from = int(state.get("served_from", 0))
            self._baseline.load(state["history"])
        except (KeyError, TypeError, ValueError) as error:
            raise GuardError(f"the saved baseline is invalid: {error!r}") from error

        self._rates.largest.values = rates
        self._windows = windows
        self._first_window = first
        self._last_learned_window = learned
        self.accepted = accepted
        self.served_from = served_from
        if learned >= self._live_from:
            self._live_windows = live


@dataclass(frozen=True, slots=True)
class _WindowEvaluation:
    alarms: tuple[Alarm, ...]
    metrics: WindowMetrics
    away: F64  # each metric's deviation from its baseline, less two standard errors


def encode_guard(guard: Guard) -> bytes:
    """Serialize a guard's baseline for restore_guard()."""
    return zlib.compress(msgpack.packb([_VERSION, guard.to_dict()]), _LEVEL)


def restore_guard(guard: Guard, data: bytes) -> None:
    """Load a serialized baseline. Raises GuardError if it is invalid or from another version or job."""
    try:
        plain = zlib.decompressobj().decompress(data, _MOST_BYTES)
        version, state = msgpack.unpackb(plain)  # this rejects truncated data
    except (ValueError, TypeError, zlib.error) as error:
        raise GuardError(f"the saved baseline is invalid: {error!r}") from error
    if version != _VERSION:
        raise GuardError(
            f"the anomaly guard's saved baseline has format version {version}, but this release reads "
            f"version {_VERSION}"
        )
    guard.load(state)
