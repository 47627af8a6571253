"""Decide how many workers a job can use without harming its model (docs/design/parallel-training.md#workers)."""

from __future__ import annotations

from collections import deque
from itertools import pairwise
from math import ceil, exp, inf
from statistics import median_low
from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.coordinator.stream_state import restore_metrics

if TYPE_CHECKING:
    from trilith.worker.accounting.state import WorkerState
    from trilith.worker.settings import TrainingSettings

# Parallel workers compute stale gradients, which harm a new model because it changes quickly. So a job may use
# N workers only after it has trained on N * _EXAMPLES examples. The examples per worker are adjusted to fill at least
# _FEWEST_BATCHES batches and at most _MOST_BATCHES batches.
_EXAMPLES = 1 << 18
_FEWEST_BATCHES = 64
_MOST_BATCHES = 1_024
# A worker cannot see the events in the batches that other workers train on at the same time. The lag is the event time
# that those batches cover, and this is its default limit. More workers may raise the log loss by at most 0.5%. On a news
# log, each second of lag raises it by about 0.03%.
_LAG_S = 13.0
# The lag limit if workers take turns and the model counts which item follows which. Such a count needs the user's
# previous event, which may still be in another worker's batch, so each second raises the log loss by about 0.1%.
_TRANSITIONS_LAG_S = 4.0
# Changing the number of workers interrupts them. To make that rare, workers are removed only if the lag exceeds its
# limit by the factor _TOLERANCE, which is as much as the 0.5% allow. The event rate is averaged over three days, so that
# the difference between day and night stays within that factor.
_TOLERANCE = 1.15
_MEAN_OVER_S = 3 * 86_400.0
# That mean needs hours to follow a surge of traffic, and days to follow a collapse. So the rate that decides stays within
# this factor of the current one, which no usual day or night reaches. In a surge, the workers then keep up if a batch
# takes under 0.8 s.
_MOST_RATE_FACTOR = 8
# Each sample of the event rate spans this many batches. Shorter ones are noisy, as workers report at different times.
_SAMPLE_BATCHES = 64
_OVERRIDE = "or with train.active_workers: all, which can lower quality and slows a young model"


class WorkerLimit(NamedTuple):
    """A number of active workers, and the reason why any others are idle."""

    workers: int
    reason: str = ""


class _SampleStart(NamedTuple):
    """The point at which a sample of the event rate began. `event_ts_us` is 0 if the event time was unknown."""

    examples: int
    event_ts_us: int


class Parallelism:
    """Computes how many of a job's workers may train at once.

    cpus: The number of CPUs that the workers share if they are threads of one process, and otherwise None.
    """

    def __init__(self, train: TrainingSettings, cpus: int | None) -> None:
        self._train = train
        self._cpus = cpus
        self._batch = batch = train.full_batch_size
        self._examples_per_worker = min(
            max(_EXAMPLES, _FEWEST_BATCHES * batch), _MOST_BATCHES * batch
        )

        self._examples = 0
        # The count of examples from which `needs_rate` asks for an estimate.
        self._next_estimate = self._examples_per_worker / 4
        self._sample_start = _SampleStart(examples=0, event_ts_us=0)

        # Rates are in examples per second of event time. `_rate` decides the number of workers. It follows the mean
        # rate, but ignores small decreases. Until the first sample it is infinite, and so limits nothing.
        self._sampled_rates: deque[float] = deque(maxlen=3)
        self._recent_examples = self._recent_s = 0.0
        self._rate = inf
        # This replaces `_rate` while it is higher. It never exceeds the current rate, so the lag stays within its limit.
        self._surge_rate = 0.0
        # This replaces `_rate` while it is lower. It is at least the current rate, so the workers return with the traffic.
        self._collapse_rate = inf

    def observe(self, examples: int, event_ts_us: int) -> None:
        """Record the number of examples trained on, and their latest event time, or 0 if it is unknown."""
        self._examples = examples
        start = self._sample_start
        has_start_time = start.event_ts_us != 0
        added = examples - start.examples
        elapsed_s = (event_ts_us - start.event_ts_us) / 1e6
        # Let the current sample grow until it is long enough. Start a new one at once if its start has no event time,
        # or if a rollback has lowered the count.
        if has_start_time and 0 <= added < _SAMPLE_BATCHES * self._batch:
            return
        self._sample_start = _SampleStart(examples, event_ts_us)

        # If the event time has not advanced, the rate is very high, unless the job makes several passes. Then discard
        # the sample, because the latest event time stops advancing after the first pass.
        is_timed = elapsed_s > 0 or (elapsed_s == 0 and self._train.passes == 1)
        if has_start_time and added > 0 and is_timed:
            self._add_sample(added, elapsed_s)

    @property
    def needs_rate(self) -> bool:
        """Whether estimate_rate() should be called, because no event rate has been measured yet, as after a restart."""
        return not self._sampled_rates and self._examples >= self._next_estimate

    def estimate_rate(self, state: WorkerState | None) -> None:
        """Estimate the event rate from the metrics of the last days that were trained on."""
        # Try again only after 25% more examples, because for a log without event times every attempt fails.
        self._next_estimate = 1.25 * self._examples
        metrics = restore_metrics(state, self._train.metrics)
        # Each entry is the end of one window of the metrics, and its number of examples.
        counts = [(window.end_us, window.metrics.examples) for window in metrics.windows()]
        if not counts and metrics.retrieval is not None:
            counts = [
                (window.end_us, round(window.summary.events))
                for window in metrics.retrieval.windows()
            ]

        # Add up the windows from the newest backward, each measured from the end of the one before it. The first and
        # the last window are left out, because they are incomplete.
        examples = 0
        elapsed_s = 0.0
        for (begin_us, _), (end_us, count) in reversed(list(pairwise(counts[:-1]))):
            if elapsed_s < _MEAN_OVER_S:
                examples += count
                elapsed_s += (end_us - begin_us) / 1e6
        if examples:
            self._add_sample(examples, elapsed_s)

    def _add_sample(self, examples: int, elapsed_s: float) -> None:
        """Update the rates with a sample of `examples` that span `elapsed_s` of event time."""
        # Give the sample the duration that it would have at the median of the latest rates, which discards an outlier.
        self._sampled_rates.append(examples / max(elapsed_s, 1e-6))
        current_rate = median_low(self._sampled_rates)
        duration_s = examples / current_rate

        # The mean rate is the ratio of two sums that decay exponentially in event time.
        kept = exp(-duration_s / _MEAN_OVER_S)
        self._recent_examples = kept * self._recent_examples + examples
        self._recent_s = kept * self._recent_s + duration_s
        mean = self._recent_examples / self._recent_s
        # Keep the previous rate as long as it lies between the mean and _TOLERANCE times the mean.
        self._rate = min(max(self._rate, mean), _TOLERANCE * mean)

        # A surge counts once all the latest samples show it. Its workers then stay for as long as the lag allows.
        least_rate = min(self._sampled_rates) / _MOST_RATE_FACTOR
        self._surge_rate = min(max(self._surge_rate, least_rate), current_rate)
        # The same holds for a collapse, in the other direction.
        most_rate = _MOST_RATE_FACTOR * max(self._sampled_rates)
        self._collapse_rate = max(min(self._collapse_rate, most_rate), current_rate)

    def worker_limit(self, workers: int, *, takes_turns: bool = False) -> WorkerLimit:
        """Return how many of the job's workers should train now, on their own partitions or in turns."""
        limits = [WorkerLimit(workers)]
        if self._train.active_workers == "all":
            return limits[0]

        if self._cpus is not None:
            reason = f"this process can use {self._cpus} CPU(s); add CPUs, or use --cluster"
            limits.append(WorkerLimit(self._cpus, reason))
        limits.append(self._limit_by_lag(workers, takes_turns=takes_turns))
        if self._examples < workers * self._examples_per_worker:
            active = _floor_power_of_two(self._examples / self._examples_per_worker)
            next_workers = min(2 * active, workers)
            needed_examples = next_workers * self._examples_per_worker
            reason = f"the model is young; more workers start at {needed_examples:,} examples"
            limits.append(WorkerLimit(active, reason))
        return min(limits, key=lambda limit: limit.workers)

    def _limit_by_lag(self, workers: int, *, takes_turns: bool) -> WorkerLimit:
        """Limit the workers so that the lag, (workers - 1) * batch / rate, stays within its limit."""
        train = self._train
        batch = self._batch
        max_lag_s = _LAG_S
        remedy = ""
        if train.max_drift_s is not None:
            max_lag_s = train.max_drift_s
            remedy = "with a higher train.max_drift, "
        elif takes_turns and (train.needs_user_order or train.counts_transitions):
            max_lag_s = _TRANSITIONS_LAG_S
            remedy = "sooner if the log is split by user, "
        if train.growth is not None:
            # A recommender's batches grow if the event rate is high. A second worker also needs a high event rate, so
            # assume that the batches have reached their largest size by then.
            batch = train.growth.largest_size(train.batch_size)

        rate = min(max(self._rate, self._surge_rate), self._collapse_rate)
        if (workers - 1) * batch <= max_lag_s * rate:
            return WorkerLimit(workers)
        active = _floor_power_of_two(1 + max_lag_s * rate / batch)
        # Solve the same inequality for the rate at which the number of workers next increases.
        next_workers = min(2 * active, workers)
        needed_rate = ceil((next_workers - 1) * batch / max_lag_s)
        need = f"{needed_rate:,} examples per second of event time"
        reason = f"the stream is sparse; more workers start at {need}, {remedy}{_OVERRIDE}"
        return WorkerLimit(active, reason)


def _floor_power_of_two(workers: float) -> int:
    """Round down to a power of two, so that the number of workers changes rarely. Each change interrupts training."""
    return 1 << (max(int(workers), 1).bit_length() - 1)
