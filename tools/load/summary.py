"""The figures of a load: latency, failures, freshness, and whether it was the load that was asked for."""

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

# A share of the requests that may begin late before it is said: a hundredth moves p99.
_FEW = 0.01
# Requests that begin this late were not sent when they were due.
_LATE_S = 0.005
# A Python process computes on one core at a time; from here on it is busy.
_BUSY = 0.85


@dataclass(frozen=True, slots=True)
class LoadSummary:
    """requests: that were due. asked_per_s: at which they were; sent_per_s: at which they were sent, answered_per_s: at
    which they were answered within their deadline. latency_ms: percentiles by name, of answers, from the moment at which a
    request was due. failed: by gRPC status, or UNSENT; faults: an error of each. staleness_s: the age of the weights,
    event_age_s: of the newest event that they had learned from, when an answer was asked for. newest_event_ts_us: of the last.
    epochs: the first and the last. unknown_ids: ids without a row in an answer, on the average. late: the share of requests
    that were sent late, driver_late: that of those for which a caller was waiting. driver_cpu: cores that this
    process used.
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
    def answered(self) -> int:
        return self.requests - sum(self.failed.values())

    @property
    def warning(self) -> str:
        """Why the servers did not get the load that was asked for; empty if they did."""
        if self.late <= _FEW:
            return ""
        if self.driver_late >= self.late / 2 or self.driver_cpu > _BUSY:
            return (
                f"this driver is the limit: {self.late:.0%} of the requests were sent late, while it had "
                f"{self.driver_cpu:.2f} cores; ask for less, or start drivers on other machines, each with its share of "
                "the rate"
            )
        return (
            f"{self.late:.0%} of the requests were sent late, since all callers were waiting for answers: the servers are at "
            "their limit, or --callers is too low"
        )

    def as_json(self) -> dict[str, Any]:
        return {**asdict(self), "warning": self.warning or None}


def summarise(recording: Recording) -> LoadSummary:
    """The figures of all requests that were due before the end."""
    statuses = np.array(recording.statuses)
    due = statuses != ""
    answered = statuses == OK
    sent = due & (statuses != UNSENT)
    lag_s = np.where(sent, recording.begun_s, recording.ended_s) - recording.due_s
    late = due & (lag_s > _LATE_S)
    # A single request may be due at 0.
    seconds = float(np.max(recording.due_s, where=due, initial=0.0)) or recording.ended_at_s
    seconds = max(seconds, 1e-9)
    sent_s = max(float(np.max(recording.begun_s, where=sent, initial=0.0)), seconds)
    failed = Counter(statuses[due & ~answered].tolist())
    newest_us = recording.newest_event_ts_us[answered]
    epochs = recording.epochs[answered]
    n, answers = int(due.sum()), int(answered.sum())
    return LoadSummary(
        requests=n,
        seconds=seconds,
        asked_per_s=n / seconds,
        sent_per_s=int(sent.sum()) / sent_s,
        answered_per_s=answers
        / max(float(np.max(recording.ended_s, where=answered, initial=0.0)), seconds),
        latency_ms=percentiles((recording.ended_s - recording.due_s)[answered] * 1e3),
        failed=dict(failed.most_common()),
        faults=dict(recording.faults),
        staleness_s=percentiles(recording.staleness_s[answered]),
        event_age_s=percentiles((recording.sent_us[answered] - newest_us)[newest_us > 0] / 1e6),
        newest_event_ts_us=int(newest_us[-1]) if answers else 0,
        models=dict(recording.models),
        epochs=(int(epochs.min()), int(epochs.max())) if answers else None,
        unknown_ids=recording.unknown_ids / max(answers, 1),
        late=int(late.sum()) / max(n, 1),
        driver_late=int((late & recording.had_caller).sum()) / max(n, 1),
        driver_cpu=recording.cpu_s / max(recording.ended_at_s, 1e-9),
    )


def percentiles(values: F64) -> dict[str, float]:
    """By name; none of no values."""
    if not len(values):
        return {}
    found = np.percentile(values, list(PERCENTILES.values()))
    return dict(zip(PERCENTILES, found.tolist(), strict=True))
