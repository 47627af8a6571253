"""Compare the CPU time of a feed's request with a plain recommender's, for a small and a large catalog.

    python -m benchmarks.feed_requests [--quick] [--json FILE]       (needs 6 GB of memory)

100,000 users have five events each, in the log of benchmarks.recommender. Both models read one replica, and
respond in turns to the same users, whom the feed has already shown three slates. A request is a top-10 call of the
server's handler, without gRPC. The feed is timed with and without building its impressions.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import time
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

import trilith
from benchmarks.harness import finish, median, notify, parse_options
from benchmarks.recommender import log_of
from trilith.base.clock import SystemClock
from trilith.serving.config import ImpressionSettings
from trilith.serving.recommend.messages import build_recommend_request
from trilith.serving.replica.served_blocks import build_replica
from trilith.serving.server.handlers import ModelHandlers
from trilith.serving.server.impressions import ImpressionLog, ImpressionSink
from trilith.serving.server.metrics import ServingMetrics

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.engine.engine import Engine

_SMALL, _EVENTS_PER_USER, _MEASURED_USERS, _ROUNDS = 10_000, 5, 200, 9


class _Caller:
    def is_active(self) -> bool:
        return True

    def time_remaining(self) -> None:
        return None


def _engine(model: trilith.Model) -> Engine:
    return model._require_engine("the benchmark")  # noqa: SLF001


def train_feed(items: int, users: int) -> trilith.Model:
    """Return a feed with a catalog, outside events, and impressions for the first users."""
    random = np.random.default_rng(1)
    log = log_of(users * _EVENTS_PER_USER)
    events = {"user": np.sort(random.integers(0, users, len(log)))[::-1]}
    events["item"] = log["item"].to_numpy() % _SMALL * (items // _SMALL)
    model = trilith.Model("recommender", label="click").fit({"item": np.arange(items)})
    model.partial_fit(pa.table(events))
    for _ in range(3):
        slates = {user: model.recommend(user) for user in range(_MEASURED_USERS)}
        model.partial_fit(
            [
                {"user": user, "item": item, "position": at, "click": int(random.random() < 0.05)}
                | {"request_id": slate.request_id}
                for user, slate in slates.items()
                for at, item in enumerate(slate.items)
            ]
        )
    return model


def request_us(items: int, users: int) -> Figures:
    """Return the median CPU time of a request to each model, and the median ratios of the rounds."""
    clock, feed = SystemClock(), _engine(train_feed(items, users))
    plain = _engine(trilith.Model("recommender").fit({"user": [1], "item": [1]}))
    replica = build_replica(feed.spec.shards, clock)
    replica.apply(feed.shards[0].export(clock.now_us()))
    metrics, caller = ServingMetrics(replica), _Caller()
    requests = [
        build_recommend_request({"user": user}, 10, None, None) for user in range(_MEASURED_USERS)
    ]

    def timed(engine: Engine, *, logs: bool) -> float:
        sink = ImpressionSink(ImpressionSettings(item="item"), lambda _: None)
        log = ImpressionLog(sink, metrics) if logs else None
        predictor = engine.spec.predictor(replica, clock)
        handlers: Any = ModelHandlers(predictor, metrics, clock, 10_000, impressions=log)
        handlers.warm_up_model()
        began_s = time.process_time()
        for request in requests:
            handlers.recommend(request, caller)
        if log is not None:
            log.close()
        return 1e6 * (time.process_time() - began_s) / len(requests)

    plain_us, feed_us, logging_us = np.transpose(
        [
            (timed(plain, logs=False), timed(feed, logs=False), timed(feed, logs=True))
            for _ in range(_ROUNDS)
        ]
    )
    return {
        "recommender_us": median(plain_us.tolist()),
        "feed_us": median(feed_us.tolist()),
        "feed_vs_recommender": median((feed_us / plain_us).tolist()),
        "logging_feed_vs_recommender": median((logging_us / plain_us).tolist()),
    }


def main() -> None:
    options = parse_options(__doc__)
    large, users = (30_000, 5_000) if options.quick else (1_000_000, 100_000)
    figures: Figures = {}
    for name, items in (("small", _SMALL), ("large", large)):
        notify(f"{items:,} items")
        figures |= {f"{name}_{key}": value for key, value in request_us(items, users).items()}
    figures["large_vs_small"] = figures["large_feed_us"] / figures["small_feed_us"]
    finish(options, figures)


if __name__ == "__main__":
    main()
