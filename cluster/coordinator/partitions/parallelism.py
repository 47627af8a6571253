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
# that those batches cover, and this is its default limit. On a news log, this much lag raises log loss by about 1%.
_LAG_S = 240.0
# The lag limit if workers take turns and the model counts which item follows which. It is stricter, because such a
# count needs the user's previous event, which may still be in another worker's batch.
_TRANSITIONS_LAG_S = 20.0
# The lag limit for a recommender whose workers have their own partitions. A recommender needs each user's events in
# order, and these may be spread over several partitions.
_RECOMMENDER_LAG_S = 60.0
# The lag limit while the workers keep up with a live stream. It is low, because more workers would only shrink batches.
_LIVE_LAG_S = 40.0
# Changing the number of workers interrupts them. To make that rare, the event rate is averaged over a day, and workers
# are removed only if the lag exceeds its limit by the factor _TOLERANCE.
_MEAN_OVER_S = 86_400.0
_TOLERANCE = 1.5
# Each sample of the event rate spans this many batches. Shorter ones are noisy, as workers report at different times.
_SAMPLE_BATCHES = 64
_OVERRIDE = "or with train.active_workers: all, which can lower quality and slows a young model"


class WorkerLimit(NamedTuple):
    """A number of active workers, and the reason why any others are idle."""

    workers: int
    reason: str = ""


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
        self._next_estimate = self._examples_per_worker / 4
        # The count of examples, the event time and the monotonic time at which the current sample began.
        self._sample_start = 0, 0, 0.0
        self._keeps_up = False
        # Rates are in examples per second of event time. `_rate` decides the number of workers. It follows the mean
        # rate, but ignores small decreases.
        self._sampled_rates: deque[float] = deque(maxlen=3)
        self._recent_examples = self._recent_s = 0.0
        self._rate = inf

    def observe(self, examples: int, event_ts_us: int, live_s: float | None = None) -> None:
        """Record the number of examples trained on, and their latest event time, or 0 if it is unknown.

        live_s: The current time on a monotonic clock if the stream is live, and otherwise None.
        """
        self._examples = examples
        first, first_us, first_s = self._sample_start
        added = examples - first
        elapsed_s = (event_ts_us - first_us) / 1e6
        # Let the current sample grow until it is long enough. Start a new one at once if its start has no event time,
        # or if a rollback has lowered the count.
        if first_us and 0 <= added < _SAMPLE_BATCHES * self._batch:
            return

        self._sample_start = examples, event_ts_us, live_s or 0.0
        # Workers that catch up with a backlog pass through event time much faster than real time.
        self._keeps_up = live_s is not None and (not first_us or elapsed_s < 2 * (live_s - first_s))
        # If the event time has not advanced, the rate is very high, unless the job makes several passes. Then discard
        # the sample, because the latest event time stops advancing after the first pass.
        is_timed = elapsed_s > 0 or (elapsed_s == 0 and self._train.passes == 1)
        if first_us and added > 0 and is_timed:
            self._add_sample(added, elapsed_s)

    @property
    def needs_rate(self) -> bool:
        """Whether estimate_rate() should be called, because no event rate has been measured yet, as after a restart."""
        return not self._sampled_rates and self._examples >= self._next_estimate

    def estimate_rate(self, state: WorkerState | None) -> None:
        """Estimate the event rate from the metrics of the last day that was trained on."""
        # Try again only after 25% more examples, because for a log without event times every attempt fails.
        self._next_estimate = 1.25 * self._examples
        metrics = restore_metrics(state, self._train.metrics)
        counts = [(window.end_us, window.metrics.examples) for window in metrics.windows()]
        if not counts and metrics.retrieval is not None:
            counts = [
                (window.end_us, round(window.summary.events))
                for window in metrics.retrieval.windows()
            ]

        # Skip the first and the last interval of the metrics, because they are incomplete.
        examples = 0
        elapsed_s = 0.0
        for (begin_us, _), (end_us, count) in reversed(list(pairwise(counts[:-1]))):
            if elapsed_s < _MEAN_OVER_S:
                examples += count
                elapsed_s += (end_us - begin_us) / 1e6
        if examples:
            self._add_sample(examples, elapsed_s)

    def _add_sample(self, examples: int, elapsed_s: float) -> None:
        self._sampled_rates.append(examples / max(elapsed_s, 1e-6))
        elapsed_s = examples / median_low(self._sampled_rates)  # the median discards an outlier

        # The mean rate is the ratio of two sums that decay exponentially in event time.
        kept = exp(-elapsed_s / _MEAN_OVER_S)
        self._recent_examples = kept * self._recent_examples + examples
        self._recent_s = kept * self._recent_s + elapsed_s
        mean = self._recent_examples / self._recent_s
        self._rate = min(max(self._rate, mean), _TOLERANCE * mean)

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
            due = min(2 * active, workers) * self._examples_per_worker
            reason = f"the model is young; more workers start at {due:,} examples"
            limits.append(WorkerLimit(active, reason))
        return min(limits, key=lambda limit: limit.workers)

    def _limit_by_lag(self, workers: int, *, takes_turns: bool) -> WorkerLimit:
        """Limit the workers so that the lag, (workers - 1) * batch / rate, stays within its limit."""
        train = self._train
        batch = self._batch
        lag_s = _LAG_S
        cause = "the stream is sparse"
        remedy = ""
        if train.max_drift_s is not None:
            lag_s = train.max_drift_s
            remedy = "with a higher train.max_drift, "
        elif self._keeps_up:
            lag_s = _LIVE_LAG_S
            cause = "the live stream has little traffic"
        elif takes_turns and (train.needs_user_order or train.counts_transitions):
            lag_s = _TRANSITIONS_LAG_S
            remedy = "sooner if the log is split by user, "
        elif train.needs_user_order:
            lag_s = _RECOMMENDER_LAG_S
        if train.growth is not None:
            # A recommender's batches grow if the event rate is high. A second worker also needs a high event rate, so
            # assume that the batches have reached their largest size by then.
            batch = train.batch_size << train.growth.most_doublings

        if (workers - 1) * batch <= lag_s * self._rate:
            return WorkerLimit(workers)
        active = _floor_power_of_two(1 + lag_s * self._rate / batch)
        # Solve the same inequality for the rate at which the number of workers next increases.
        due = ceil((min(2 * active, workers) - 1) * batch / lag_s)
        need = f"{due:,} examples per second of event time"
        return WorkerLimit(active, f"{cause}; more workers start at {need}, {remedy}{_OVERRIDE}")


def _floor_power_of_two(workers: float) -> int:
    """Round down to a power of two, so that the number of workers changes rarely. Each change interrupts training."""
    return 1 << (max(int(workers), 1).bit_length() - 1)
