"""How a job stood over time: the last half hour every other second, the last day every two minutes."""

from __future__ import annotations

import threading
from collections import deque
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.cluster.status_page.trainers import answers_itself
from trilith.serving.server.request_counts import RequestCounts, together

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.cluster.status_page.snapshot import JobSnapshot

EVERY_S = 2.0
# Half an hour, and a day.
_FINE, _COARSE = 900, 720
_FINE_PER_COARSE = 60
# Requests are counted over so many samples: a few seconds have too few for a percentile.
_LATELY = 15


class Sample(NamedTuple):
    """A job at one moment; NaN: not known. staleness_s: from reading an example to serving what it taught, on the
    replica furthest behind; while nothing reaches it, the age of what it serves; not known while another job's model
    answers. auc, log_loss, rmse, calibration: of the
    latest closed window of event time; before there is one, of all examples. latency: of the last half minute.
    """

    examples_per_s: float
    staleness_s: float
    auc: float
    log_loss: float
    rmse: float
    calibration: float
    requests_per_s: float
    latency_p50_s: float
    latency_p99_s: float
    rows: float


_UNKNOWN = Sample(*[float("nan")] * len(Sample._fields))


class Series(NamedTuple):
    """at_s: float64[n], wall time; columns: float32[n, len(Sample._fields)]."""

    every_s: float
    at_s: list[float]
    columns: F32


class History:
    """Samples of one job. note() is one thread's; the rest may be asked by any."""

    def __init__(self) -> None:
        self._changing = threading.Lock()
        self._fine: deque[tuple[float, Sample]] = deque(maxlen=_FINE)
        self._coarse: deque[tuple[float, Sample]] = deque(maxlen=_COARSE)
        self._since_coarse = 0
        self._requests: dict[tuple[int, str], RequestCounts] = {}
        # What each sample's time span had.
        self._lately: deque[tuple[float, RequestCounts]] = deque(maxlen=_LATELY)
        self._before_s: float | None = None

    @property
    def lately(self) -> RequestCounts:
        """Calls to Predict of the last half minute."""
        with self._changing:
            return together(requests for _, requests in self._lately)

    @property
    def latest(self) -> Sample:
        """The newest; nothing is known before the first."""
        with self._changing:
            return self._fine[-1][1] if self._fine else _UNKNOWN

    def note(self, job: JobSnapshot) -> None:
        """Take in how a job stands. Times must rise."""
        now_s = round(job.status.now_us / 1e6, 2)  # as it is told
        span_s = 0.0 if self._before_s is None else now_s - self._before_s
        self._before_s = now_s
        requests = self._new_requests(job)
        if span_s > 0:
            with self._changing:
                self._lately.append((span_s, requests))
        sample = _sample(job, self.lately, self._requests_per_s())
        with self._changing:
            self._fine.append((now_s, sample))
            self._since_coarse += 1
            if self._since_coarse == _FINE_PER_COARSE:
                self._since_coarse = 0
                latest = list(self._fine)[-_FINE_PER_COARSE:]
                self._coarse.append((now_s, _mean([one for _, one in latest])))

    def series(self, after_s: float = 0.0, *, coarse: bool = False) -> Series:
        """What was noted after a moment."""
        with self._changing:
            kept = [
                (at, one) for at, one in (self._coarse if coarse else self._fine) if at > after_s
            ]
        every_s = EVERY_S * _FINE_PER_COARSE if coarse else EVERY_S
        columns = np.array([one for _, one in kept], np.float32)
        return Series(every_s, [at for at, _ in kept], columns.reshape(-1, len(Sample._fields)))

    def _requests_per_s(self) -> float:
        with self._changing:
            spans_s = sum(span_s for span_s, _ in self._lately)
            calls = sum(requests.calls for _, requests in self._lately)
        return calls / spans_s if spans_s else float("nan")

    def _new_requests(self, job: JobSnapshot) -> RequestCounts:
        """What came since the last sample, on all replicas.

        One that has been started again began with nothing; one that is heard of for the first time may have answered for days.
        """
        known = {(one.replica, one.process): one.counts.requests for one in job.replicas}
        heard = {replica for replica, _ in self._requests}
        new = together(
            counts.since(self._requests.get((replica, process), RequestCounts()))
            for (replica, process), counts in known.items()
            if replica in heard
        )
        self._requests = known
        return new


def _sample(job: JobSnapshot, lately: RequestCounts, requests_per_s: float) -> Sample:
    status, ready = job.status, [one for one in job.replicas if one.status.ready]
    metrics = status.metrics

    def window(name: str) -> float:
        value = metrics.get(f"window_{name}")
        return _or_nan(metrics.get(name) if value is None else value)

    return Sample(
        examples_per_s=status.examples_per_s,
        staleness_s=max(
            (
                seconds
                for one in ready
                for seconds in (*one.counts.staleness_by_shard_s.values(), one.status.age_s)
                if one.counts.staleness_by_shard_s
                and seconds is not None
                and answers_itself(status)
            ),
            default=float("nan"),
        ),
        auc=window("auc"),
        log_loss=window("log_loss"),
        rmse=window("rmse"),
        calibration=window("calibration"),
        requests_per_s=requests_per_s if job.replicas else float("nan"),
        latency_p50_s=_or_nan(lately.percentile_s(50)),
        latency_p99_s=_or_nan(lately.percentile_s(99)),
        rows=sum(shard.rows for shard in status.shards),
    )


def _mean(samples: list[Sample]) -> Sample:
    """Of what is known."""
    columns = np.array(samples, np.float64)
    known = ~np.isnan(columns)
    sums, counts = np.where(known, columns, 0.0).sum(axis=0), known.sum(axis=0)
    means = np.divide(sums, counts, out=np.full(len(sums), np.nan), where=counts > 0)
    return Sample(*means.tolist())


def _or_nan(value: float | None) -> float:
    return float("nan") if value is None else value
