"""The anomaly detector that compares each window of a stream with a learned baseline.

Window n covers the event times from n to n + 1 times the window length. Two tests can raise an alarm: RateGuard tests
the window's number of examples, and _evaluate_window() tests its metrics, such as each column's missing-value rate.
Each metric has four usual values: its recent median (row 0), and its medians in the three nearest hours of the day.

The metrics form one vector, in the order of MetricSet.names. MetricSet also has these vectors: `rises` and `falls` say
in which directions a change matters, `least` is the smallest change that does, and `shows_damage` marks the metrics
whose large changes indicate damaged data, whoever the visitors are.

A *visitor* is an independent source of examples. Visitors are not identified: the number of examples per visitor is
estimated from the variance of the windows' counts.

After a backfill, the baseline *settles* during the first live windows. _settled_windows() gives the stage:

    0                    No live window has been learned. Only signs of damage raise an alarm.
    1 and more           The limits start wide, and shrink with each window (see _leeway()).
    _SETTLING_WINDOWS    The usual limits apply. This also holds during a backfill, and in a job without one.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import asdict, dataclass
from itertools import compress
from typing import TYPE_CHECKING, Any

import msgpack
import numpy as np

from trilith.worker.errors import GuardError
from trilith.worker.guard.history import GuardBaseline
from trilith.worker.guard.incident import Incident
from trilith.worker.guard.observation import Observation
from trilith.worker.guard.rates import RateGuard, UsualRate, usual_rate
from trilith.worker.guard.season import pack_floats, unpack_floats
from trilith.worker.guard.settings import GuardSection
from trilith.worker.guard.window_metrics import (
    OF_MODEL,
    OF_SERVED,
    MetricSet,
    describe_anomaly,
    kind_of,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.base.arrays import F64
    from trilith.worker.guard.observation import ObservedColumns
    from trilith.worker.guard.window_metrics import WindowMetrics

# A change raises an alarm only if it exceeds the metric's minimum change (MetricSet.least), and all of these multiples.
_BY_CHANCE = 6.0  # of the sampling noise
_BY_SPREAD = 8.0  # of the spread of recent windows
_BY_LARGEST = 1.25  # of the largest change in a normal window
# This lower bound on the noise prevents a division by zero.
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
# The metrics store a share as 2 asin(sqrt(share)). This is the share of one half.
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

    @property
    def kind(self) -> str:
        return kind_of(self.figure)

    @property
    def taints_model(self) -> bool:
        """Whether the model has trained on the anomaly. It cannot train on missing data or served predictions."""
        is_traffic_drop = self.figure == RATE and self.value < self.usual
        return not is_traffic_drop and self.kind not in ("labeled", *OF_SERVED)

    def __str__(self) -> str:
        return describe_anomaly(self.figure, self.value, self.usual)


class Guard:
    """A deterministic anomaly detector that checks a stream's time windows in order against a baseline.

    alarms: The current anomalies, which pause model publishing and baseline updates. They are cleared by the
        first normal window that began after the last alarm.
    incident: The effect of the alarms on the model. It outlasts them, until the caller publishes the model again and
        sets it to None. It is saved with the baseline.
    ignored: The kinds of the metrics that the caller does not want to be checked.
    accepted: The names of the metrics whose anomalies raise no alarm. See accept_as_normal().
    served_from: The first window whose served predictions the caller should pass in. It is saved with the baseline.
    overruled_us: The start of the other job's alarm that the caller should ignore, or 0. It is saved likewise.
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
        self.incident: Incident | None = None
        self.ignored = frozenset[str]()
        self.accepted = frozenset[str]()
        self.served_from = 0
        self.overruled_us = 0

        self._metric_set = MetricSet(columns)
        # This Bonferroni correction divides the normal tail beyond the limit by the number of labels.
        self._by_chance = math.sqrt(_BY_CHANCE**2 + 2 * math.log(len(columns.labels)))
        # A model matures with examples, not with time, so its warm-up also takes enough evaluated windows.
        fit_step_s = max(self.settings.warm_up_s / _LEAST_WINDOWS, self.settings.window_s)
        self._baseline = GuardBaseline(self._metric_set, fit_step_s)
        self._rates = RateGuard()
        self._window_us = round(self.settings.window_s * 1e6)
        self._empty_observation = Observation.empty(columns)

        # Small windows accumulate here until they can be evaluated together.
        self._waiting = self._empty_observation
        # The largest deviations of the current alarms, if they may be real conditions that recur. Otherwise None.
        self._episode: F64 | None = None
        self._windows = 0  # the number of normal windows so far
        # These window numbers are -1 until there is such a window.
        self._first_window = self._last_alarm_window = self._last_learned_window = -1
        # The first window after the backfill, and how many windows the baseline has learned since.
        # The negations make the division round up.
        self._live_from = 0 if until_us is None else -(-until_us // self._window_us)
        self._live_windows = _SETTLING_WINDOWS if until_us is None else 0

    @property
    def is_tainted(self) -> bool:
        """Whether the model has trained on data that raised an alarm, and must therefore not be published."""
        return self.incident is not None and self.incident.is_tainted

    @property
    def is_rollback_due(self) -> bool:
        """Whether the model is tainted and the records are normal again. Its predictions may still be anomalous."""
        return self.is_tainted and all(alarm.kind in OF_MODEL for alarm in self.alarms)

    @property
    def has_unchecked_records(self) -> bool:
        """Whether closed windows had too few records to evaluate, so that they wait for those of later windows."""
        return self._waiting.record_count > 0

    def is_ready(self, number: int) -> bool:
        """Return whether the baseline has finished its warm-up by time window `number`."""
        warm_s = (number - self._first_window) * self.settings.window_s
        return self._windows >= _LEAST_WINDOWS and warm_s >= self.settings.warm_up_s

    def has_learned(self, number: int) -> bool:
        """Return whether time window `number` is the latest that was large enough to evaluate, and normal."""
        return number == self._last_learned_window

    def check_window(
        self, number: int, seen: Observation, passed: float = 0.0
    ) -> tuple[Alarm, ...]:
        """Check the current, unfinished time window for anomalies, and return the active alarms.

        `seen` summarizes the window so far, and `passed` is the fraction of its time that is complete.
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
            if evaluation is not None:
                self._extend_episode(evaluation)
            return self.alarms
        # Only an evaluated window that began after the last alarm can clear it.
        if self.alarms and (evaluation is None or number <= self._last_alarm_window):
            return self.alarms

        # The window counts as normal, so the baseline learns it. Any anomalies are accepted, or in the warm-up.
        if self.alarms and self._episode is not None:
            self._baseline.largest.widen(self._episode)
        self.alarms = ()
        is_first_live = self._settled_windows(number) == 0
        if is_first_live:
            if evaluation is None:
                return ()  # the live traffic has not begun, apart from a few trial requests
            self._baseline.forget_recent(evaluation.metrics)
            self._rates.forget_recent()

        self._windows += 1
        self._baseline.record_window_volume(number * self._window_us, seen.example_count)
        self._rates.largest.add_window(rate_deviations, self.settings.window_s)
        if evaluation is not None:
            if not anomalies:
                # The baseline has adapted to the metrics that this window measured, so they are no longer accepted.
                unmeasured = compress(self._metric_set.names, np.isnan(evaluation.metrics.values))
                self.accepted = self.accepted.intersection(unmeasured)
            has_accepted_anomaly = len(alarms) < len(anomalies)
            is_typical = not is_first_live and not has_accepted_anomaly
            self._learn_metrics(number, together, evaluation, is_typical=is_typical)
        return ()

    def _extend_episode(self, evaluation: _WindowEvaluation) -> None:
        """Record an anomalous window's deviations, which become normal if the episode ends by itself.

        The baseline learns no anomalous window, so every rainy day would otherwise raise the same alarm again.
        """
        metrics = self._metric_set
        if self._episode is not None:
            is_learned = metrics.may_recur & ~metrics.lost_columns_mask(evaluation.metrics.values)
            self._episode = np.fmax(self._episode, np.where(is_learned, evaluation.away, 0.0))

    def _learn_metrics(
        self, number: int, seen: Observation, evaluation: _WindowEvaluation, *, is_typical: bool
    ) -> None:
        """Add an evaluated window to the baseline. Only a typical one may widen the range of normal deviations."""
        deviations = evaluation.away if is_typical else np.zeros_like(evaluation.away)
        previous = max(self._last_learned_window, self._first_window)
        passed_s = (number - previous) * self.settings.window_s
        begin_us = number * self._window_us
        self._baseline.add_window(begin_us, passed_s, seen, evaluation.metrics, deviations)

        self._last_learned_window = number
        if number >= self._live_from:
            self._live_windows += 1

    def accept_as_normal(self) -> None:
        """Clear the alarms, and treat new windows as normal until the baseline has adapted to them.

        Each metric stays accepted until a window without any anomaly has measured it. Some metrics therefore stay
        accepted for longer than others, such as those of served predictions, which are ignored just after a hold.
        """
        self.forget_anomalies()
        self.accepted = frozenset((RATE, *self._metric_set.names))

    def accept_kinds(self, kinds: Collection[str]) -> None:
        """Accept the metrics of these kinds for all labels, as accept_as_normal() does."""
        self.accepted |= self._metric_set.names_of(kinds)

    def forget_anomalies(self) -> None:
        """Clear the alarms and the taint, because their data was removed from the model or accepted."""
        self.alarms = ()
        self.incident = Incident()
        self._waiting = self._empty_observation

    def _without_accepted(self, anomalies: tuple[Alarm, ...]) -> tuple[Alarm, ...]:
        silenced = self.accepted | self._metric_set.names_of(self.ignored)
        return tuple(alarm for alarm in anomalies if alarm.figure not in silenced)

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
        """Return the range of a window's usual example count."""
        usual = usual_rate(self._baseline.examples, number * self._window_us)
        settled = self._settled_windows(number)
        if settled == 0:  # the backfill's rate sets no limit for live traffic
            return UsualRate(fewest=0.0, middle=usual.middle, most=np.inf)
        if settled == 1:  # the first live window may have been partial, so it is no upper limit
            return UsualRate(fewest=usual.fewest, middle=usual.middle, most=np.inf)
        return usual

    def _raise_alarms(self, number: int, anomalies: tuple[Alarm, ...]) -> None:
        if not anomalies:
            return
        if not self.alarms:
            self._episode = np.zeros(len(self._metric_set.names))
        recurring = set(compress(self._metric_set.names, self._metric_set.may_recur))
        if any(alarm.figure not in recurring for alarm in anomalies):
            self._episode = None

        self.alarms = anomalies
        self._last_alarm_window = number

        self.incident = self.incident or Incident()
        tainting = {alarm.kind for alarm in anomalies if alarm.taints_model}
        if tainting:
            self.incident = self.incident.tainted(has_bad_records=not tainting <= OF_MODEL)

        # The anomaly may have begun in the last normal window, which therefore must not widen the limits.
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

        current = metrics.compute(seen, baseline.value_distributions_at(begin_us))
        usual = baseline.metrics.expected_at(begin_us)
        nearest, deviations = self._nearest_baselines(current.values, usual)

        visitors = max(self._effective_sample_size(seen), 1.0)
        limit = self._deviation_limits(number, current, nearest, visitors)

        # `current.noise` assumes independent examples. A visitor's examples multiply the variance by up to
        # `design_effect`, but only in some metrics, so the factor that the baseline has measured (`scatter`) applies if
        # it is lower. Metrics that are usually 0 assume the worst.
        design_effect = max(seen.sampled_count, 1.0) / visitors
        noise = current.noise * np.sqrt(
            np.where(metrics.rises, np.minimum(baseline.scatter, design_effect), design_effect)
        )
        distance = np.abs(current.values - metrics.nearest_normal(current.values, nearest))
        standard_errors = distance / np.maximum(noise, _LEAST_NOISE)

        is_anomalous = (
            (deviations > limit)
            & (standard_errors > self._by_chance)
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

    def _nearest_baselines(self, values: F64, usual: F64) -> tuple[F64, F64]:
        """Return, for each metric, the nearest of its usual values, and its deviation from that value.

        usual: [baseline, metric]. A deviation is 0 if it is unknown, or in a harmless direction.
        """
        metrics = self._metric_set
        normal = metrics.to_test_scale(metrics.nearest_normal(values, usual))
        change = (metrics.to_test_scale(values) - normal) / self._baseline.units
        change[:, ~metrics.rises] = np.minimum(change[:, ~metrics.rises], 0.0)
        change[:, ~metrics.falls] = np.maximum(change[:, ~metrics.falls], 0.0)

        # An unknown change is infinite at first, so that a known one is always nearer.
        magnitudes = np.where(np.isnan(change), np.inf, np.abs(change))
        nearest = np.take_along_axis(usual, magnitudes.argmin(axis=0)[None], axis=0)[0]
        deviations = magnitudes.min(axis=0)
        deviations[np.isinf(deviations)] = 0.0
        return nearest, deviations

    def _deviation_limits(
        self, number: int, current: WindowMetrics, nearest: F64, visitors: float
    ) -> F64:
        """Return the deviation that each metric must exceed for an alarm."""
        metrics = self._metric_set
        leeway = self._leeway(number)

        # A sign of damage gets leeway only in the first window after a backfill. A positive rate that crosses one half
        # gets none, because it suggests swapped labels.
        is_strict = metrics.shows_damage & (self._settled_windows(number) > 0)
        crosses_half = (current.values - _HALF) * (nearest - _HALF) < 0
        is_strict |= crosses_half & metrics.is_rate & metrics.shows_damage
        least = metrics.least * np.where(is_strict, 1.0, leeway)
        # With few visitors, one of them may have sent most examples.
        least += (
            leeway * metrics.overdispersion / np.sqrt(np.maximum(visitors * current.coverage, 1.0))
        )

        limit = np.maximum(least, _BY_SPREAD * self._baseline.spread)
        return np.maximum(limit, _BY_LARGEST * self._baseline.largest.values)

    def to_dict(self) -> dict[str, Any]:
        return {
            "window_us": self._window_us,
            "windows": self._windows,
            "first": self._first_window,
            "learned": self._last_learned_window,
            "live": self._live_windows,
            "accepted": sorted(self.accepted),
            "served_from": self.served_from,
            "overruled_us": self.overruled_us,
            "incident": None if self.incident is None else asdict(self.incident),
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
            first_label = dict(state["history"]).get("first_label")
            accepted = self._metric_set.current_names(state.get("accepted", ()), first_label)
            served_from = int(state.get("served_from", 0))
            overruled_us = int(state.get("overruled_us", 0))
            incident = _saved_incident(state)
            self._baseline.load(state["history"])
        except (KeyError, TypeError, ValueError) as error:
            raise GuardError(f"the saved baseline is invalid: {error!r}") from error

        self._rates.largest.values = rates
        self._windows = windows
        self._first_window = first
        self._last_learned_window = learned
        self.accepted = frozenset(accepted)
        self.served_from = served_from
        self.overruled_us = overruled_us
        self.incident = incident
        # A baseline that was saved during the backfill has yet to settle.
        if learned >= self._live_from:
            self._live_windows = live


@dataclass(frozen=True, slots=True)
class _WindowEvaluation:
    alarms: tuple[Alarm, ...]
    metrics: WindowMetrics
    away: F64  # each metric's deviation from its baseline, less two standard errors


def _saved_incident(state: Mapping[str, Any]) -> Incident | None:
    if state.get("incident") is not None:
        return Incident.from_dict(state["incident"])
    # Earlier releases saved only whether their hold needed a rollback.
    return Incident() if state.get("rollback") in ("none", "done") else None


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
