"""Measure a recommender with default settings: training speed while a replica syncs, latency, memory and sync traffic.

    python -m benchmarks.recommender [--quick] [--json FILE]       (needs 6 GB of memory)

The synthetic log has 20,000 items with Zipf popularity, and 30 events per user on average. Speed is that of the log's last three
quarters, in a process that also serves. A factorization machine trains on the same log for comparison. Latency is that of top-20
requests over gRPC, one at a time, to a process that has trained on a million more items. The requests are for the log's users,
whose items have long lists. Predict requests with one candidate to the factorization machine show the cost of a call.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import itertools
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.harness import finish, median, medians, notify, parse_options, rss_bytes, seconds
from benchmarks.served_job import serving
from trilith.base.clock import SystemClock
from trilith.base.switching import SWITCH_INTERVAL_S
from trilith.cluster.fleet.local.run import LocalRun
from trilith.engine.engine import Engine
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.model.deleted_ids import USERS
from trilith.ps.block.log import payload_bytes
from trilith.ps.shard.shard import Shard
from trilith.ps.state.names import filter_name_tables
from trilith.recommend.model.tables import ITEMS, NEIGHBORS, SEEN
from trilith.serving.client import PredictClient
from trilith.serving.errors import PredictError
from trilith.serving.replica.row_store import make_store_factories

if TYPE_CHECKING:
    from collections.abc import Callable

    from benchmarks.harness import Figures
    from trilith.model.batch import Batch

ITEMS_IN_LOG, EVENTS_PER_USER, ACTIVE_USERS, K = 20_000, 30, 1_000, 20
RECOMMENDER = {"model": {"kind": "recommender", "user": "user", "item": "item"}}
FM = {"model": {"kind": "fm"}, "label": {"column": "click"}}
_FIRST_US, _STEP_US = 1_700_000_000_000_000, 10_000
_MEASURED_ROWS, _ROWS_AT_ONCE = 100_000, 1_000
_TRAINING_S = 240.0


def log_of(events: int, rare_items: int = 0) -> pa.Table:
    """Return a log in which half of the events stay near their user's taste. Each rare item has one earlier event."""
    rng = np.random.default_rng(1)
    users = np.arange(events) // EVENTS_PER_USER + rng.integers(0, ACTIVE_USERS, events)
    shares = 1 / np.arange(10, ITEMS_IN_LOG + 10)
    popular = rng.choice(ITEMS_IN_LOG, events, p=shares / shares.sum())
    near = popular[users] + rng.integers(0, 100, events)
    items = np.where(rng.random(events) < 0.5, near, popular) % ITEMS_IN_LOG
    rare = np.arange(rare_items)
    users, items = np.append(events + rare // 2, users), np.append(ITEMS_IN_LOG + rare, items)
    times_us = _FIRST_US + _STEP_US * np.arange(len(items))
    return pa.table({"user": users, "item": items, "time": times_us, "click": items % 2})


def job_of(folder: Path, log: pa.Table, keys: dict[str, Any]) -> Path:
    """Write a log and its job to a new folder, and return the job file."""
    folder = Path(tempfile.mkdtemp(dir=folder))
    pq.write_table(log, folder / "log.parquet")
    job = {
        "job": "shop",
        "source": {"format": "parquet", "path": "log.parquet"},
        "event_time": {"column": "time", "unit": "us"},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "serve": {"listen": "127.0.0.1:0"},
        "admin": {"listen": "127.0.0.1:0"},
        "status_page": {"listen": "127.0.0.1:0"},
    }
    (folder / "job.yaml").write_text(json.dumps(job | keys))
    return folder / "job.yaml"


def speed(job: Path, name: str) -> Figures:
    """Return the events per second, and per second of the process's CPU time, while a replica syncs."""
    plan, marks = resolve_plan(load_job(job)), []

    def mark(_: object, batch: Batch, __: object) -> None:
        marks.append((batch.size, time.perf_counter(), time.process_time()))

    warm_up(plan)
    with LocalRun(plan, clock=SystemClock(), serve=True, on_batch=mark) as run:
        run.start_servers()
        run.run()
    sizes, wall_s, cpu_s = np.array(marks[len(marks) // 4 :]).T
    return {
        f"{name}_events_per_s": sizes[1:].sum() / np.ptp(wall_s),
        f"{name}_events_per_cpu_s": sizes[1:].sum() / np.ptp(cpu_s),
    }


def latencies_ms(
    job: Path, log: pa.Table, call: Callable[[PredictClient, int], Any]
) -> list[float]:
    """Return the latency of a request for each of the log's latest events, once all events are served."""
    users, last_us = log["user"].to_numpy()[-2_000:].tolist(), log["time"][-1].as_py()
    with serving(job) as (_, address), PredictClient(address, timeout_s=30.0) as client:
        until_s = time.monotonic() + _TRAINING_S
        while not _has_reached(client, call, last_us):
            if time.monotonic() > until_s:
                sys.exit(f"the server did not train on its log within {_TRAINING_S:g} s")
            time.sleep(0.5)
        return [1e3 * seconds(call, client, user) for user in users]


def _has_reached(client: PredictClient, call: Callable[..., Any], event_ts_us: int) -> bool:
    try:
        return bool(call(client, 0).version.newest_event_ts_us >= event_ts_us)
    except PredictError:  # it is not ready
        return False


def sync_bytes(job: Path, batches: int) -> Figures:
    """Return the bytes that a replica receives per event, with a model version after every `batches` batches."""
    plan = resolve_plan(load_job(job))
    engine, sizes, calls = Engine(plan, SystemClock()), [], itertools.count(1)

    def publish() -> None:
        if next(calls) % batches == 0:
            sizes.append((engine.ledger.examples, payload_bytes(engine.shards[0].seal(0))))

    engine.train(plan.source, publish, passes=1)
    events, size_bytes = np.array(sizes[len(sizes) // 2 :]).T
    interval = np.ptp(events) / (len(events) - 1)
    return {f"sync_bytes_per_event_at_{interval:.0f}": size_bytes[1:].sum() / np.ptp(events)}


def memory(job: Path) -> Figures:
    """Return the resident bytes of an item with both lists, of a user, and of a pair of a user and an item."""
    [spec] = resolve_plan(load_job(job)).shards
    tables = {table.name: table for table in spec.tables}
    names = filter_name_tables(tables)[0]
    parts = {
        "item": ("default", names, ITEMS, NEIGHBORS, NEIGHBORS),
        "user": ("default", USERS),
        "seen_pair": (SEEN,),
    }

    def row_bytes(name: str, *, in_shard: bool) -> float:
        table, stamps = tables[name], np.ones(_ROWS_AT_ONCE, np.uint32)
        rows = np.ones((_ROWS_AT_ONCE, table.width), np.float32)
        state = np.zeros((_ROWS_AT_ONCE, table.state_width), np.float32)
        store: Any = Shard(spec).table(name) if in_shard else make_store_factories([spec])[name]()
        prefix, sizes = np.uint64(table.slots[0].slot << 48), []
        for fids in np.arange(2 * _MEASURED_ROWS, dtype=np.uint64).reshape(-1, _ROWS_AT_ONCE):
            store.upsert(fids | prefix, rows, *([state] if in_shard else []), stamps)
            if len(store) % _MEASURED_ROWS == 0:
                sizes.append(rss_bytes())
        return (sizes[1] - sizes[0]) / _MEASURED_ROWS

    return {
        f"{what}_bytes_in_{place}": sum(
            row_bytes(table, in_shard=place == "shard") for table in own
        )
        for what, own in parts.items()
        for place in ("shard", "replica")
    }


def main() -> None:
    """Run the benchmark."""
    options = parse_options(str(__doc__).splitlines()[0])
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    events, rare_items = (60_000, 20_000) if options.quick else (400_000, 1_000_000)
    log, large = log_of(events), log_of(events, rare_items)
    with tempfile.TemporaryDirectory(prefix="trilith-recommender-") as made:
        folder = Path(made)
        job, fm = job_of(folder, log, RECOMMENDER), job_of(folder, log, FM)
        notify("memory and sync traffic")
        metrics = memory(job) | sync_bytes(job, 1) | sync_bytes(job, 20)
        notify("training")
        rounds = range(1 if options.quick else 3)
        metrics |= medians([speed(job, "recommender") | speed(fm, "fm") for _ in rounds])
        metrics |= speed(job_of(folder, log, RECOMMENDER | {"store": {"url": "store"}}), "saving")
        metrics["speed_vs_fm"] = metrics["recommender_events_per_s"] / metrics["fm_events_per_s"]
        notify(f"requests with {ITEMS_IN_LOG + rare_items:,} items")
        top_ms = latencies_ms(
            job_of(folder, large, RECOMMENDER),
            large,
            lambda client, user: client.recommend({"user": user}, K),
        )
        one_ms = latencies_ms(
            fm, log, lambda client, user: client.predict({"user": user}, [{"item": 1}])
        )
    metrics |= {
        "recommend_p50_ms": median(top_ms),
        "recommend_p99_ms": float(np.quantile(top_ms, 0.99)),
        "predict_p50_ms": median(one_ms),
        "latency_vs_predict": median(top_ms) / median(one_ms),
    }
    finish(options, metrics)


if __name__ == "__main__":
    main()
