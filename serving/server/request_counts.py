"""The request counts that a replica reports, by status code and by latency."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

from trilith.base.metrics import counter

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

# Six buckets per decade from 0.1 ms to 10 s, which keeps percentiles accurate to a few percent.
LATENCY_BUCKETS_S = (
    *(digit * 10.0**power for power in range(-4, 1) for digit in (1.0, 1.5, 2.0, 3.0, 5.0, 7.0)),
    10.0,
)
OK = "OK"

REQUESTS = "trilith_serving_requests"
LATENCY = "trilith_serving_latency_seconds"
WRITTEN = "trilith_serving_impressions"
UNUSED = "trilith_serving_impressions_unused"
DROPPED = "trilith_serving_impressions_dropped_by_reason"
REMOVED = "trilith_serving_removed_features"
REJECTED = "trilith_serving_rejected_requests"
ANSWERS = "trilith_serving_answers"
# The methods of user traffic, which the job's status counts. Only a server's own metrics have the others.
COUNTED_METHODS = ("Predict", "Recommend", "Lookup")
DROP_REASONS = "queue full", "write failed", "too large", "invalid"
QUEUE_FULL, WRITE_FAILED, TOO_LARGE, INVALID = DROP_REASONS


@dataclass(frozen=True, slots=True)
class RequestCounts:
    """The Predict, Recommend and Lookup requests since the server started, and their impressions.

    by_latency: Non-cumulative counts per LATENCY_BUCKETS_S bucket plus overflow, or empty if none were timed.
    total_s: The sum of the latencies.
    """

    by_code: Mapping[str, int] = counter(
        "serving_predictions", "Predict, Recommend and Lookup requests, by gRPC status.", by="code"
    )
    by_latency: tuple[int, ...] = ()
    total_s: float = 0.0
    unused_impressions: int = counter(
        "serving_unused_impressions",
        "Impressions that a replica discarded because the client did not use the response.",
    )
    written_impressions: int = counter(
        "serving_written_impressions", "Impressions that a replica wrote to the impression stream."
    )
    dropped_impressions: Mapping[str, int] = counter(
        "serving_dropped_impressions",
        "Impressions that a replica could not write, by reason.",
        by="reason",
        keys=DROP_REASONS,  # Prometheus's rate() misses the first value of a new series
    )
    removed_features: Mapping[str, int] = counter(
        "serving_removed_feature_requests",
        "Requests with a feature that the job has removed, which replicas accept and ignore.",
        by="feature",
    )
    rejected: Mapping[str, int] = counter(
        "serving_rejections",
        "Predict, Recommend and Lookup requests that were invalid, by cause.",
        by="cause",
    )

    @property
    def success_count(self) -> int:
        """The number of successful requests."""
        return self.by_code.get(OK, 0)

    @property
    def calls(self) -> int:
        return sum(self.by_code.values())

    def since(self, before: RequestCounts) -> RequestCounts:
        """Return the counts since an earlier snapshot, or all counts if the server has restarted."""
        by_code = {code: n - before.by_code.get(code, 0) for code, n in self.by_code.items()}
        earlier = before.by_latency or (0,) * len(self.by_latency)
        by_latency = tuple(n - m for n, m in zip(self.by_latency, earlier, strict=False))
        has_restarted = min((*by_code.values(), *by_latency), default=0) < 0
        if has_restarted:
            return self

        dropped = Counter(self.dropped_impressions) - Counter(before.dropped_impressions)
        return RequestCounts(
            by_code=by_code,
            by_latency=by_latency,
            total_s=self.total_s - before.total_s,
            unused_impressions=self.unused_impressions - before.unused_impressions,
            written_impressions=self.written_impressions - before.written_impressions,
            dropped_impressions=dict(dropped),
            removed_features=dict(
                Counter(self.removed_features) - Counter(before.removed_features)
            ),
            rejected=dict(Counter(self.rejected) - Counter(before.rejected)),
        )

    def percentile_s(self, percent: float) -> float | None:
        """Estimate a latency percentile from the buckets, or return None if there were no requests."""
        cumulative = list(accumulate(self.by_latency))
        if not cumulative or not cumulative[-1]:
            return None

        rank = cumulative[-1] * percent / 100
        bucket = bisect_left(cumulative, rank)
        if bucket >= len(LATENCY_BUCKETS_S):
            return LATENCY_BUCKETS_S[-1]

        # Interpolate linearly within the bucket.
        low = LATENCY_BUCKETS_S[bucket - 1] if bucket else 0.0
        below = cumulative[bucket - 1] if bucket else 0
        share = (rank - below) / self.by_latency[bucket] if self.by_latency[bucket] else 1.0
        return low + share * (LATENCY_BUCKETS_S[bucket] - low)


def predictions_by_model(samples: Iterable[tuple[str, Mapping[str, str], float]]) -> dict[str, int]:
    """Sum each model's predictions in Prometheus (name, labels, value) samples."""
    counts = Counter[str]()
    for name, labels, value in samples:
        if name == f"{ANSWERS}_total":
            counts[labels["model"]] += int(value)
    return dict(counts)


def request_counts(samples: Iterable[tuple[str, Mapping[str, str], float]]) -> RequestCounts:
    """Build RequestCounts from a server's Prometheus (name, labels, value) samples."""
    by_code: dict[str, int] = {}
    cumulative: dict[float, int] = {}
    total_s = 0.0
    unused = 0
    written = 0
    dropped = Counter[str]()
    removed = Counter[str]()
    rejected = Counter[str]()
    for name, labels, value in samples:
        if name == f"{UNUSED}_total":
            unused += int(value)
        elif name == f"{WRITTEN}_total":
            written += int(value)
        elif name == f"{DROPPED}_total":
            dropped[labels["reason"]] += int(value)
        elif name == f"{REMOVED}_total":
            removed[labels["feature"]] += int(value)
        elif name == f"{REJECTED}_total":
            rejected[labels["cause"]] += int(value)

        if labels.get("method") not in COUNTED_METHODS:
            continue
        if name == f"{REQUESTS}_total":
            by_code[labels["code"]] = by_code.get(labels["code"], 0) + int(value)
        elif name == f"{LATENCY}_bucket":
            bound = float(labels["le"])
            cumulative[bound] = cumulative.get(bound, 0) + int(value)
        elif name == f"{LATENCY}_sum":
            total_s += value

    counts = [cumulative[bound] for bound in sorted(cumulative)]
    return RequestCounts(
        by_code=by_code,
        by_latency=tuple(count - below for below, count in pairwise([0, *counts])),
        total_s=total_s,
        unused_impressions=unused,
        written_impressions=written,
        dropped_impressions=dict(dropped),
        removed_features=dict(removed),
        rejected=dict(rejected),
    )
