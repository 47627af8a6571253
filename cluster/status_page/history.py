"""A job's recent metrics: the last half hour every two seconds, and the last day every two minutes."""

from __future__ import annotations

import threading
from collections import deque
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.metrics import none_to_nan, sum_records
from trilith.cluster.coordinator.staleness import job_staleness_s
from trilith.serving.server.request_counts import RequestCounts
from trilith.worker.metrics.label_metrics import PeriodMetrics

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.cluster.status_page.snapshot import JobSnapshot

EVERY_S = 2.0
# The sample counts for half an hour and for a day.
_FINE_SAMPLES = 900
_COARSE_SAMPLES = 720
# A coarse sample summarizes this many fine ones.
_FINE_PER_COARSE = 60
# Request metrics cover this many samples, because a few seconds are too few for a percentile.
_RECENT_SAMPLES = 15
# A summary of several samples has the maximum of these metrics, because a mean would hide their spikes.
PEAKS = ("staleness_s", "latency_p50_s", "latency_p99_s")


class Sample(NamedTuple):
    """A job's key metrics at one moment. Unknown values are NaN. Latencies cover the last half minute.

    staleness_s: The staleness of the live model on the worst ready replica.
    auc, user_auc, log_loss, rmse, calibration: For the first label's recent period.
    hit_rate, popular_hit_rate: HR@k of the model and of recently popular items, for the latest closed windows, or for
        all events until one closes.
    *_per_request, top_item_share: For the recent requests of a closed loop. lift*: For all its requests.
    """

    examples_per_s: float
    staleness_s: float
    auc: float
    user_auc: float
    log_loss: float
    rmse: float
    calibration: float
    requests_per_s: float
    latency_p50_s: float
    latency_p99_s: float
    rows: float
    hit_rate: float
    popular_hit_rate: float
    clicks_per_request: float
    top_item_share: float
    lift: float
    lift_low: float
    lift_high: float
    value_per_request: float


_UNKNOWN = Sample(*[float("nan")] * len(Sample._fields))


class SampleSeries(NamedTuple):
    """Samples over time: n wall-clock times, and float32[n, len(Sample._fields)] values."""

    every_s: float
    at_s: list[float]
    columns: F32


class StatusHistory:
    """The sample history of one job. Only one thread may call record(), but any thread may read."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Each sample is stored with its Unix time in seconds.
        self._fine: deque[tuple[float, Sample]] = deque(maxlen=_FINE_SAMPLES)
        self._coarse: deque[tuple[float, Sample]] = deque(maxlen=_COARSE_SAMPLES)
        self._since_coarse = 0
        # The total request counts at the previous sample, by replica number and process ID.
        self._requests: dict[tuple[int, str], RequestCounts] = {}
        # The length and the request counts of each recent sample's interval.
        self._recent_intervals: deque[tuple[float, RequestCounts]] = deque(maxlen=_RECENT_SAMPLES)
        self._previous_sample_s: float | None = None

    @property
    def lately(self) -> RequestCounts:
        """The counts of the requests received in the last 30 seconds."""
        with self._lock:
            return sum_records(RequestCounts, (requests for _, requests in self._recent_intervals))

    @property
    def latest(self) -> Sample:
        """The newest sample, or all NaN before the first."""
        with self._lock:
            return self._fine[-1][1] if self._fine else _UNKNOWN

    def record(self, job: JobSnapshot) -> None:
        """Add a sample of the job. Times must increase."""
        now_s = round(job.status.now_us / 1e6, 2)  # the precision that clients see
        span_s = 0.0 if self._previous_sample_s is None else now_s - self._previous_sample_s
        self._previous_sample_s = now_s
        requests = self._requests_since_sample(job)
        if span_s > 0:
            with self._lock:
                self._recent_intervals.append((span_s, requests))

        sample = _take_sample(job, self.lately, self._requests_per_s())
        with self._lock:
            self._fine.append((now_s, sample))
            self._since_coarse += 1
            if self._since_coarse == _FINE_PER_COARSE:
                self._since_coarse = 0
                latest = list(self._fine)[-_FINE_PER_COARSE:]
                self._coarse.append((now_s, _summarize([sample for _, sample in latest])))

    def series(self, after_s: float = 0.0, *, coarse: bool = False) -> SampleSeries:
        """Return the samples after a time. A coarse series ends with the fine samples that have no summary yet."""
        with self._lock:
            samples = list(self._fine)
            if coarse:
                samples = [*self._coarse, *samples[len(samples) - self._since_coarse :]]
        kept = [(at, sample) for at, sample in samples if at > after_s]
        every_s = EVERY_S * _FINE_PER_COARSE if coarse else EVERY_S
        columns = np.array([sample for _, sample in kept], np.float32)
        return SampleSeries(
            every_s, [at for at, _ in kept], columns.reshape(-1, len(Sample._fields))
        )

    def _requests_per_s(self) -> float:
        with self._lock:
            spans_s = sum(span_s for span_s, _ in self._recent_intervals)
            calls = sum(requests.calls for _, requests in self._recent_intervals)
        return calls / spans_s if spans_s else float("nan")

    def _requests_since_sample(self, job: JobSnapshot) -> RequestCounts:
        """Return the request counts since the last sample, summed over all replicas.

        A replica's first report is skipped, because its totals may span days.
        """
        totals = {
            (replica.replica, replica.process): replica.counts.requests for replica in job.replicas
        }
        known_replicas = {number for number, _ in self._requests}
        # A new process of a known replica has no earlier counts, so all its requests are new.
        increases = [
            counts.since(self._requests.get((number, process), RequestCounts()))
            for (number, process), counts in totals.items()
            if number in known_replicas
        ]
        self._requests = totals
        return sum_records(RequestCounts, increases)


def _take_sample(job: JobSnapshot, lately: RequestCounts, requests_per_s: float) -> Sample:
    status = job.status
    metrics = status.metrics
    recent = (status.labels[0].recent if status.labels else None) or PeriodMetrics(examples=0)

    def window_metric(name: str) -> float:
        value = metrics.get(f"window_{name}")
        return none_to_nan(metrics.get(name) if value is None else value)

    # Find the name of the metric, such as "hr@10". The empty name matches nothing, and gives NaN.
    hit_rate = next((name for name in metrics if name.removeprefix("hr@").isdigit()), "")
    return Sample(
        examples_per_s=status.examples_per_s,
        staleness_s=none_to_nan(job_staleness_s(job.replicas)),
        auc=none_to_nan(recent.auc),
        user_auc=none_to_nan(recent.user_auc),
        log_loss=none_to_nan(recent.log_loss),
        rmse=none_to_nan(recent.rmse),
        calibration=none_to_nan(recent.calibration),
        requests_per_s=requests_per_s if job.replicas else float("nan"),
        latency_p50_s=none_to_nan(lately.percentile_s(50)),
        latency_p99_s=none_to_nan(lately.percentile_s(99)),
        rows=sum(shard.rows for shard in status.shards),
        hit_rate=window_metric(hit_rate),
        popular_hit_rate=window_metric(f"{hit_rate}_popular"),
        clicks_per_request=none_to_nan(metrics.get("loop_recent_clicks_per_request")),
        top_item_share=none_to_nan(metrics.get("loop_recent_top_item_share")),
        lift=none_to_nan(metrics.get("loop_lift")),
        lift_low=none_to_nan(metrics.get("loop_lift_low")),
        lift_high=none_to_nan(metrics.get("loop_lift_high")),
        value_per_request=none_to_nan(metrics.get("loop_recent_value_per_request")),
    )


def _summarize(samples: list[Sample]) -> Sample:
    """Return the mean of each metric, or its maximum if it is one of PEAKS, ignoring NaN."""
    columns = np.array(samples, np.float64)
    known = ~np.isnan(columns)
    sums = np.where(known, columns, 0.0).sum(axis=0)
    counts = known.sum(axis=0)
    means = np.divide(sums, counts, out=np.full(len(sums), np.nan), where=counts > 0)
    peaks = np.fmax.reduce(columns, axis=0)
    return Sample(*np.where(np.isin(Sample._fields, PEAKS), peaks, means).tolist())
