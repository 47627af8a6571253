"""The metrics of a load test: latency, failures, staleness, and whether the target rate was reached."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.tools.load.open_loop import OK, UNSENT

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F64
    from trilith.tools.load.open_loop import Recording

PERCENTILES = {"p50": 50.0, "p90": 90.0, "p99": 99.0, "p99_9": 99.9, "max": 100.0}

# Warn if more than this fraction of requests is sent late, because that moves p99.
_FEW = 0.01
# A request counts as late if it is sent this long after it was due.
_LATE_S = 0.005
# Python computes on one core, so the load generator is saturated above this CPU use.
_BUSY = 0.85


@dataclass(frozen=True, slots=True)
class LoadSummary:
    """The metrics of one load test.

    asked_per_s: The target request rate. sent_per_s: The rate at which requests were actually sent.
    answered_per_s: The rate of timely successful responses. driver_cpu: The cores that this process used.
    latency_ms: Percentiles for successful requests, measured from their scheduled send time.
    failed: The number of failures per gRPC status (or UNSENT). faults: One error message per status.
    staleness_s: The age of the served weights. event_age_s: The age of the newest event they were trained on.
    epochs: The lowest and highest model version. unknown_ids: Mean IDs without an embedding per response.
    late: The fraction of requests sent late. driver_late: The fraction sent late although a thread was free.
    """

    requests: int
    seconds: float
    asked_per_s: float
    sent_per_s: float
    answered_per_s: float
    latency_ms: Mapping[str, float]
    failed: Mapping[str, int]
    faults: Mapping[str, str]
    staleness_s: Mapping[str, float]
    event_age_s: Mapping[str, float]
    newest_event_ts_us: int
    models: Mapping[str, int]
    epochs: tuple[int, int] | None
    unknown_ids: float
    late: float
    driver_late: float
    driver_cpu: float

    @property
    def success_count(self) -> int:
        return self.requests - sum(self.failed.values())

    @property
    def warning(self) -> str:
        """Why the servers did not receive the target load, or "" if they did."""
        if self.late <= _FEW:
            return ""
        if self.driver_late >= self.late / 2 or self.driver_cpu > _BUSY:
            return (
                f"the load generator is the bottleneck: {self.late:.0%} of the requests were sent late "
                f"while it used {self.driver_cpu:.2f} cores; lower the rate, or split it across load "
                "generators on several machines"
            )
        return (
            f"{self.late:.0%} of the requests were sent late because all callers were waiting for "
            "responses; the servers are at their limit, or --callers is too low"
        )

    def as_json(self) -> dict[str, Any]:
        return {**asdict(self), "warning": self.warning or None}


def summarize(recording: Recording) -> LoadSummary:
    """Compute the metrics of all requests that were due before the test ended."""
    statuses = np.array(recording.statuses)
    due = statuses != ""  # a request keeps the empty status if the test was stopped before it
    responded = statuses == OK
    sent = due & (statuses != UNSENT)
    # An unsent request has no start, so it lags until it was given up.
    lag_s = np.where(sent, recording.begun_s, recording.ended_s) - recording.due_s
    late = due & (lag_s > _LATE_S)

    # Each rate counts until its last event, but at least until the last request was due.
    # If the only request was due at 0, the length of the whole test is used instead.
    seconds = float(np.max(recording.due_s, where=due, initial=0.0)) or recording.ended_at_s
    seconds = max(seconds, 1e-9)
    sent_s = max(float(np.max(recording.begun_s, where=sent, initial=0.0)), seconds)
    responded_s = max(float(np.max(recording.ended_s, where=responded, initial=0.0)), seconds)

    failed = Counter(statuses[due & ~responded].tolist())
    newest_us = recording.newest_event_ts_us[responded]
    epochs = recording.epochs[responded]
    requests = int(due.sum())
    responses = int(responded.sum())
    return LoadSummary(
        requests=requests,
        seconds=seconds,
        asked_per_s=requests / seconds,
        sent_per_s=int(sent.sum()) / sent_s,
        answered_per_s=responses / responded_s,
        latency_ms=percentiles((recording.ended_s - recording.due_s)[responded] * 1e3),
        failed=dict(failed.most_common()),
        faults=dict(recording.faults),
        staleness_s=percentiles(recording.staleness_s[responded]),
        event_age_s=percentiles((recording.sent_us[responded] - newest_us)[newest_us > 0] / 1e6),
        newest_event_ts_us=int(newest_us[-1]) if responses else 0,
        models=dict(recording.models),
        epochs=(int(epochs.min()), int(epochs.max())) if responses else None,
        unknown_ids=recording.unknown_ids / max(responses, 1),
        late=int(late.sum()) / max(requests, 1),
        driver_late=int((late & recording.had_caller).sum()) / max(requests, 1),
        driver_cpu=recording.cpu_s / max(recording.ended_at_s, 1e-9),
    )


def percentiles(values: F64) -> dict[str, float]:
    """Return the percentiles by name, or nothing if there are no values."""
    if not len(values):
        return {}
    results = np.percentile(values, list(PERCENTILES.values()))
    return dict(zip(PERCENTILES, results.tolist(), strict=True))
