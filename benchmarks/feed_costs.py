"""Measure the CPU microseconds per request in each process of a busy feed (docs/guides/sizing.md).

    python -m benchmarks.feed_costs [--quick] [--json FILE]

The job of benchmarks.feed_loop gets top-10 requests from its 11,000 users, and 30% get a click. Its stages run one after
another on 2,500 requests, which is one model version at 10,000 requests per second.

respond: A serving process, without gRPC. events: The events service with its client. join: The joiner.
publish, apply: All shards, to encode a model version, and each replica, to apply it. Sending it is left out.
workers_N, busiest_shard_N: Training with N shards and full batches, as recorded by benchmarks.scaling.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import multiprocessing
import tempfile
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

import numpy as np

from benchmarks.feed_loop import write_job
from benchmarks.feed_requests import PatientCaller
from benchmarks.harness import finish, notify, parse_options
from benchmarks.scaling.jobs import run_trilith
from benchmarks.scaling.measurement import MATURE_EXAMPLES, Shape, Subject
from trilith.base.clock import SystemClock
from trilith.engine.engine import Engine
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.events_service.server import EventsServer
from trilith.ingest.joiner.process import JoinerProcess
from trilith.job import load_job
from trilith.job.opening.join import open_join
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.ps.block.codec import decode_block, encode_block
from trilith.ps.net.selection import apply_selection
from trilith.serving.recommend_messages import build_recommend_request
from trilith.serving.replica.served_blocks import build_replica, replication_selection
from trilith.serving.server.handlers import ModelHandlers
from trilith.serving.server.impressions import ImpressionLog, ImpressionSink
from trilith.serving.server.metrics import ServingMetrics

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pyarrow as pa

    from benchmarks.harness import Figures

_USERS, _K, _CLICK_SHARE = 11_000, 10, 0.3


def _run_stages(file: Path, requests: int) -> Figures:
    """Return the costs except those of training, and leave a store that has just begun to train on the requests."""
    costs: Figures = {}

    @contextmanager
    def stage(name: str) -> Iterator[None]:
        notify(name)
        began_s = time.process_time()
        yield
        costs[f"{name}_us"] = 1e6 * (time.process_time() - began_s) / requests

    clock, job, rng = SystemClock(), load_job(file), np.random.default_rng(1)
    plan: Any = resolve_plan(job, follow=True)
    warm_up(plan)
    engine, replica = Engine(plan, clock), build_replica(plan.shards, clock)
    engine.train(plan.source.stage_source("history"), lambda: None, passes=1)
    replica.apply(engine.shards[0].export(clock.now_us()))
    shown: list[pa.RecordBatch] = []
    metrics, sink = ServingMetrics(replica), ImpressionSink(plan.serve.impressions, shown.append)
    log = ImpressionLog(sink, metrics, clock, plan.serve.gather_s)
    predictor = plan.predictor(replica, clock)
    handlers: Any = ModelHandlers(predictor, metrics, clock, 10_000, impressions=log)
    handlers.warm_up_model()
    handlers.recommender.wait_loaded(120.0)
    with closing(handlers.recommender), stage("respond"), closing(log):
        for user in rng.integers(_USERS, size=requests):
            request = build_recommend_request({"user": f"u{user}"}, _K, None, None)
            handlers.recommend(request, PatientCaller())
    events = EventsServer(file.with_name("events"))
    with events, EventsClient(events.address) as client, stage("events"):
        for records in shown:
            clicks = records.filter(rng.random(len(records)) < _CLICK_SHARE / _K)
            rows = clicks.select(["request_id", "item", "event_ts_us"]).to_pylist()
            client.append("impressions", records)
            client.append("actions", [row | {"action": "click"} for row in rows])
            client.flush()
    with open_join(job, follow=False) as join, JoinerProcess(join) as joiner, stage("join"):
        joiner.run(threading.Event())
    source: Any = resolve_plan(job).source
    before = engine.ledger.examples
    with mock.patch.object(engine, "clear_removal_log"):  # which also forgets the changed rows
        engine.train(source.stage_source("live"), lambda: None, passes=1)
    if (trained := engine.ledger.examples - before) != _K * requests:
        raise RuntimeError(f"{requests:,} requests gave {trained:,} examples")
    with stage("publish"):
        block = apply_selection(
            engine.shards[0].seal(clock.now_us()), replication_selection(plan.shards)
        )
        encoded = encode_block(block)
    with stage("apply"):
        replica.apply(decode_block(encoded))
    run_trilith("train", file, "--no-report", "--max-examples", before + trained // 10)
    return costs | {"sync_bytes": len(encoded) / requests}


def main() -> None:
    options = parse_options(__doc__)
    with tempfile.TemporaryDirectory(prefix="trilith-feed-") as folder:
        file = write_job(Path(folder, "feed"))
        # A process that has used gRPC cannot fork the workers.
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
            costs = child.submit(_run_stages, file, 250 if options.quick else 2_500).result()
        subject = Subject(file, file.with_name("store"), None, added_age=MATURE_EXAMPLES)
        for shards in (2, 4, 8):
            notify(f"training with {shards} shards")
            row = subject.measure(Shape(1, shards), None)
            for kind in ("workers", "busiest_shard"):
                costs[f"{kind}_{shards}_us"] = _K * row[f"{kind}_us"]
    finish(options, costs)


if __name__ == "__main__":
    main()
