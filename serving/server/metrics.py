"""The Prometheus metrics of a Predict server, and the HTTP endpoint that exposes them."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from trilith.base.clock import SystemClock
from trilith.base.metrics import none_to_nan
from trilith.base.rpc.listening import PortUnavailableError
from trilith.base.rpc.tokens import TokenChecker
from trilith.serving.errors import ServerStartError
from trilith.serving.server.rejections import CauseNames
from trilith.serving.server.request_counts import (
    ANSWERS,
    COUNTED_METHODS,
    DROPPED,
    LATENCY,
    LATENCY_BUCKETS_S,
    REJECTED,
    REMOVED,
    REQUESTS,
    UNUSED,
    WRITTEN,
    predictions_by_model,
    request_counts,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from grpc import StatusCode
    from prometheus_client.samples import Sample

    from trilith.base.rpc import web
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import TokenSource
    from trilith.base.rpc.web_server import WebServer
    from trilith.serving.errors import BadRequestError, WrongModelError
    from trilith.serving.replica.replica import Replica
    from trilith.serving.server.request_counts import RequestCounts

_CANDIDATE_BUCKETS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000)


# Requests recorded per batch. A larger batch would noticeably delay the request that flushes it.
_AT_ONCE = 32


class ServingMetrics:
    """The Prometheus metrics of one server, in their own registry.

    live: The replica of the main model, as opposed to a challenger. Update it when the main model changes.
    """

    def __init__(self, replica: Replica) -> None:
        self.live = replica
        self.registry = CollectorRegistry()
        # Record in batches, because code that is already in the CPU cache runs five times as fast.
        self._calls: deque[tuple[str, str, float]] = deque()
        self._predictions: deque[tuple[int, Mapping[str, int]]] = deque()
        # This object is registered first, so that a scrape calls collect(), which flushes the batches, before it reads
        # the other metrics.
        self.registry.register(self)

        counter = partial(Counter, registry=self.registry)
        histogram = partial(Histogram, registry=self.registry)
        self._requests = counter(
            REQUESTS, "Requests handled, by method and gRPC status code.", ("method", "code")
        )
        self._latency = histogram(
            LATENCY,
            "Time from the start of a request in a server thread to its response.",
            ("method",),
            buckets=LATENCY_BUCKETS_S,
        )
        # Cache these, because labels() costs as much as recording a value.
        self._by_outcome: dict[tuple[str, str], tuple[Counter, Histogram]] = {}
        self._rejections: dict[tuple[str, StatusCode], Counter] = {}
        # The request counts at which the latency histogram was last read, and its samples.
        self._cached_latency: tuple[list[Sample], list[Sample]] = [], []

        self._candidates = histogram(
            "trilith_serving_candidates",
            "Number of candidates per successful request.",
            buckets=_CANDIDATE_BUCKETS,
        )
        self._unknown = counter(
            "trilith_serving_unknown_fids",
            "Distinct feature IDs in requests that have no embedding, by table.",
            ("table",),
        )
        self._removed = counter(
            REMOVED,
            "Requests with a feature that the job has removed, which is accepted and ignored.",
            ("feature",),
        )
        self._rejected = counter(
            REJECTED,
            "Predict, Recommend and Lookup requests that were invalid, by cause.",
            ("cause",),
        )
        self._causes = CauseNames()
        self.answers = counter(
            ANSWERS,
            "Predictions served, by model. Counted only while the server has several models.",
            ("model",),
        )

        self.impressions = counter(
            WRITTEN, "Impressions that were written to the impression stream."
        )
        self._dropped = counter(
            "trilith_serving_impressions_dropped",
            "Impressions that were dropped because the queue was full or the stream could not be written.",
        )
        self._dropped_by_reason = counter(
            DROPPED, "Impressions that were dropped, by reason.", ("reason",)
        )
        self.impressions_unused = counter(
            UNUSED, "Impressions that were discarded because the client did not use the response."
        )
        self.impressions_unconfirmed = counter(
            "trilith_serving_impressions_unconfirmed",
            "Impressions that were logged although the client never confirmed that it used the response.",
        )

        self._new_gauge(
            "staleness_seconds", "Staleness of the live model; NaN until ready."
        ).set_function(lambda: none_to_nan(self.live.staleness_s()))
        self._new_gauge(
            "newest_event_timestamp_seconds",
            "Event time (Unix seconds) of the newest event that the live model was trained on; NaN "
            "until ready.",
        ).set_function(lambda: _newest_event_ts_s(self.live))
        self._new_gauge("ready", "1 once the replica has loaded a complete model.").set_function(
            lambda: float(replica.ready)
        )
        self._new_gauge(
            "held",
            "1 while model updates are paused by an operator or by the model quality guard, otherwise 0.",
        ).set_function(lambda: float(replica.is_held))
        self._new_gauge("rows", "Number of embeddings in the live model.").set_function(
            lambda: float(self.live.stats().rows)
        )
        self._new_gauge(
            "blocks_applied",
            "Number of blocks (incremental model updates) that the replica has applied.",
        ).set_function(lambda: float(replica.stats().blocks_applied))

    def observe_call(self, method: str, code: str, seconds: float) -> None:
        """Record the status code and latency of a finished request."""
        self._calls.append((method, code, seconds))
        if len(self._calls) >= _AT_ONCE:
            self._flush_measurements()

    def observe_rejection(self, method: str, code: StatusCode) -> None:
        """Record a request that was rejected before it started."""
        series = self._rejections.get((method, code))
        if series is None:
            series = self._rejections[method, code] = self._requests.labels(method, code.name)
        series.inc()

    def observe_invalid(self, method: str, error: BadRequestError | WrongModelError) -> None:
        """Record why a request was invalid. Its status code is recorded separately."""
        if method in COUNTED_METHODS:
            self._rejected.labels(self._causes.of(error)).inc()

    def observe_removed(self, features: Iterable[str]) -> None:
        """Record a request that has these removed features."""
        for feature in features:
            self._removed.labels(feature).inc()

    def observe_prediction(self, candidates: int, unknown_fids: Mapping[str, int]) -> None:
        """Record a prediction's numbers of candidates and unknown feature IDs. observe_call() flushes them."""
        self._predictions.append((candidates, unknown_fids))

    def observe_drop(self, reason: str, impressions: int) -> None:
        """Record impressions that will not be written."""
        self._dropped.inc(impressions)
        self._dropped_by_reason.labels(reason).inc(impressions)

    def request_counts(self) -> RequestCounts:
        self._flush_measurements()
        calls = _collect_samples(self._requests)
        cached_calls, latencies = self._cached_latency
        if calls != cached_calls:  # the histogram is slow to read, and each heartbeat needs it
            latencies = _collect_samples(self._latency)
            self._cached_latency = calls, latencies
        logged = _collect_samples(
            self.impressions, self.impressions_unused, self._dropped_by_reason
        )
        noted = _collect_samples(self._removed, self._rejected)
        # A sample starts with its name, labels and value.
        return request_counts(sample[:3] for sample in (*calls, *latencies, *logged, *noted))

    def predictions_by_model(self) -> dict[str, int]:
        """Return each model's prediction count, which grows only while the server has several models."""
        return predictions_by_model(sample[:3] for sample in _collect_samples(self.answers))

    def collect(self) -> tuple[()]:
        """Add buffered measurements to the Prometheus metrics before a scrape, and return no samples."""
        self._flush_measurements()
        return ()

    def _flush_measurements(self) -> None:
        """Add the buffered request measurements to the Prometheus metrics. Thread-safe."""
        with suppress(IndexError):
            while True:
                method, code, seconds = self._calls.popleft()
                series = self._by_outcome.get((method, code))
                if series is None:
                    series = self._requests.labels(method, code), self._latency.labels(method)
                    self._by_outcome[method, code] = series
                requests, latency = series
                latency.observe(seconds)
                requests.inc()  # last, so that request_counts() notices every new latency

        with suppress(IndexError):
            while True:
                candidates, unknown_fids = self._predictions.popleft()
                self._candidates.observe(candidates)
                for table, count in unknown_fids.items():
                    if count:
                        self._unknown.labels(table).inc(count)

    def _new_gauge(self, name: str, text: str) -> Gauge:
        return Gauge(f"trilith_replica_{name}", text, registry=self.registry)


def _collect_samples(*metrics: Counter | Histogram) -> list[Sample]:
    return [
        sample for metric in metrics for family in metric.collect() for sample in family.samples
    ]


def _newest_event_ts_s(replica: Replica) -> float:
    return replica.version().newest_event_ts_us / 1e6 if replica.ready else float("nan")


def serve_metrics(
    host: str,
    port: int,
    registry: CollectorRegistry,
    *,
    shares_port: bool = False,
    tokens: Sequence[TokenSource] = (),
    tls: Tls | None = None,
) -> WebServer:
    """Serve the metrics of a registry at every path. Raises ServerStartError if the port is unavailable.

    The labels repeat names that callers have sent, so pass the `tokens` and `tls` of the prediction server.
    """
    from trilith.base.rpc.web_server import WebServer, metrics_response, token_rejection

    checker = TokenChecker(tokens, SystemClock()) if tokens else None

    def respond(request: web.BaseRequest) -> web.Response:
        rejection = None if checker is None else token_rejection(checker, request)
        return metrics_response(registry, request) if rejection is None else rejection

    try:
        return WebServer(host, port, respond, tls, shares_port=shares_port)
    except PortUnavailableError as error:
        raise ServerStartError(f"the metrics address {error}") from error
