"""Measure top-100 retrieval from 100 k, 1 M and 10 M items: search time compared with Faiss, and request latency during updates.

    python -m benchmarks.recommend [--quick] [--json FILE]       (needs the search extra and 8 GB of memory)

Vectors have 16 normally distributed components, so indexes cannot exploit clusters. Searches run one query at a time on one
thread. Request latency is measured for a factorization machine, from request message to response message, without gRPC.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import importlib
import json
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from benchmarks.harness import finish, median, notify, parse_options, seconds
from trilith.base.clock import SystemClock
from trilith.base.switching import SWITCH_INTERVAL_S
from trilith.job import parse_job
from trilith.job.planner import resolve_job_config
from trilith.model.features.enricher import Examples
from trilith.ps.block.block import TableDelta
from trilith.ps.shard.shard import Shard
from trilith.ps.state.names import encode_names
from trilith.recommend.serving.approximate import IvfIndex
from trilith.recommend.serving.catalog import ItemCatalog
from trilith.recommend.serving.factors import ItemFactors
from trilith.serving.recommend_messages import build_recommend_request
from trilith.serving.replica.served_blocks import build_replica
from trilith.serving.server.handlers import ModelHandlers
from trilith.serving.server.metrics import ServingMetrics

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from benchmarks.harness import Figures
    from trilith.base.arrays import F32, I64, U64

DIM, K, USERS, BRANDS = 16, 100, 1_000, 10
CHANGES_PER_S, SYNC_S = 10_000, 0.25
# A graph of more takes minutes to build.
MOST_IN_GRAPH = 100_000
_AT_ONCE = 250_000


def compare_searches(n: int) -> Figures:
    """Each search with its share of the true best."""
    faiss: Any = importlib.import_module("faiss")
    faiss.omp_set_num_threads(1)
    rng, catalog, flat = np.random.default_rng(1), ItemCatalog(DIM, ()), faiss.IndexFlatIP(1 + DIM)
    factors = rng.standard_normal((n, 1 + DIM), np.float32)
    catalog.put(np.arange(n, dtype=np.uint64), ItemFactors(factors, {}))
    flat.add(factors)
    items = catalog.items
    groups = IvfIndex(items)
    notify(f"{n:,} items: grouped in {seconds(groups.extend, items, len(items.fids)):.1f} s")
    searches: dict[str, Callable[[F32], Any]] = {
        "faiss_flat": lambda query: flat.search(query[None], K)[1][0],
        "exact": lambda query: items.top_k(query[1:], K, items.is_there),
        "faiss_ivf": lambda query: groups.top_k(query[1:], K),
    }
    if n <= MOST_IN_GRAPH:
        graph = faiss.IndexHNSWFlat(1 + DIM, 16, faiss.METRIC_INNER_PRODUCT)
        graph.hnsw.efSearch = 2 * K
        notify(f"  HNSW index built in {seconds(graph.add, factors):.1f} s")
        searches["faiss_hnsw"] = lambda query: graph.search(query[None], K)[1][0]
    queries = rng.standard_normal((30, 1 + DIM), np.float32)
    queries[:, 0] = 1
    truth, metrics = [*map(searches["faiss_flat"], queries)], {}
    for name, search in searches.items():
        found = [np.isin(best, search(query)) for query, best in zip(queries, truth, strict=True)]
        metrics[f"{name}_recall_{n}"] = float(np.mean(found))
        metrics[f"{name}_ms_{n}"] = 1e3 * median([seconds(search, query) for query in queries])
    return metrics | {
        f"exact_vs_flat_{n}": metrics[f"faiss_flat_ms_{n}"] / metrics[f"exact_ms_{n}"]
    }


class Shop:
    """A replica with n items, which is given made-up blocks. Each moves event time on by a second; seen_s: of each item."""

    def __init__(self, n: int, ttl_s: int, shortlist: int) -> None:
        job = {
            "job": "shop",
            "source": {"format": "synthetic"},
            "features": [
                {"name": "user", "kind": "categorical"},
                {"name": "item", "kind": "categorical", "ttl": f"{ttl_s}s"},
                {"name": "brand", "kind": "categorical", "attribute_of": "item"},
            ],
            "model": {"kind": "fm", "dim": DIM},
            "serve": {"recommend": {"item": "item", "shortlist": shortlist}},
        }
        plan, clock = resolve_job_config(parse_job(json.dumps(job))), SystemClock()
        self._examples, self._shard, self._rng = (
            plan.examples,
            Shard(plan.shards[0]),
            np.random.default_rng(2),
        )
        self._replica = build_replica(plan.shards, clock)
        self._writing = threading.Lock()
        self.n, self.now_s, self.seen_s = n, 1, np.zeros(2 * n, np.int64)
        self._apply(
            {"default": (np.arange(USERS, dtype=np.uint64) | np.uint64(1 << 48), self._rows(USERS))}
        )
        for begin in range(0, n, _AT_ONCE):
            self.show(np.arange(begin, min(begin + _AT_ONCE, n)))
        predictor = plan.predictor(self._replica, clock)
        self._answers = ModelHandlers(
            predictor, ServingMetrics(self._replica), clock, 10_000, recommend=plan.serve.recommend
        )
        self._answers.warm_up_model()
        self.loaded_s = seconds(self._answers.start, wait=True)
        recommender: Any = self._answers.recommender
        settings: Any = plan.serve.recommend
        _wait_for(lambda: n <= settings.exact_up_to or recommender.keeper.groups is not None)

    def show(self, items: I64, worth: float = 0.0) -> None:
        """Give items new rows. The brand of each is its last digit."""
        with self._writing:
            columns: Any = {
                "user": items * 0,
                "item": items,
                "brand": items % BRANDS,
                "click": items * 0,
            }
            batch = self._examples.assemble(pa.record_batch(columns), items * 0).batch
            fids, rows = batch.columns["item"].fids, self._rows(len(items))
            [(attributes, kept)] = self._examples.features.enrichment.run(
                Examples.for_training(batch, items * 0),
                lambda keys: {n: np.zeros((len(ids), 5), np.float32) for n, ids in keys.items()},
            )
            rows[:, 0] += worth
            self.seen_s[items] = self.now_s + 1
            names = encode_names(fids, items.astype("S48").astype(object))
            self._apply(
                {attributes.table: (kept.fids, kept.updates), **names, "default": (fids, rows)}
            )

    def best(self, user: int, k: int, **where: Any) -> I64:
        request = build_recommend_request({"user": user % USERS}, k, where, None)
        return np.array(self._answers.recommend(request, self).items, np.int64)

    @contextmanager
    def changing_items(self) -> Iterator[None]:
        """Items change meanwhile; afterwards it answers no more."""
        done, rng = threading.Event(), np.random.default_rng(3)

        def change() -> None:
            due_s = time.monotonic()
            while not done.wait(max(due_s - time.monotonic(), 0)):
                self.show(rng.choice(self.n, round(CHANGES_PER_S * SYNC_S), replace=False))
                due_s += SYNC_S

        with ThreadPoolExecutor(1) as threads:
            changes = threads.submit(change)
            try:
                yield
            finally:
                done.set()
                self._answers.close()
            changes.result()

    def is_active(self) -> bool:
        """As a caller."""
        return True

    def time_remaining(self) -> None:
        """As a caller."""

    def _rows(self, n: int) -> F32:
        return self._rng.standard_normal((n, 1 + DIM), np.float32) * np.float32(0.2)

    def _apply(self, rows: dict[str, tuple[U64, F32]]) -> None:
        now_s = self.now_s + 1
        tables = {
            name: TableDelta(fids, np.full(len(fids), now_s, np.uint32), own, own[:, :0], fids[:0])
            for name, (fids, own) in rows.items()
        }
        self._replica.apply(
            replace(self._shard.seal(0), tables=tables, event_ts_us=now_s * 1_000_000)
        )
        self.now_s = now_s


def _wait_for(is_so: Callable[[], bool]) -> None:
    until_s = time.monotonic() + 300
    while not is_so():
        if time.monotonic() > until_s:
            sys.exit("the catalog did not follow its replica within five minutes")
        time.sleep(0.002)


def measure_under_updates(n: int, answers: int) -> Figures:
    """Latency, and how long after its block a new item that beats all others is answered."""
    shop = Shop(n, ttl_s=86_400, shortlist=500)
    notify(f"{n:,} items: loaded by a server in {shop.loaded_s:.1f} s")

    def arrive(item: int) -> None:
        shop.show(np.array([item]), worth=5.0)
        _wait_for(lambda: item in shop.best(0, K))

    with shop.changing_items():
        each_ms = [1e3 * seconds(shop.best, user, K) for user in range(answers)]
        fresh_s = [seconds(arrive, item) for item in range(n, n + 9)]
    return {
        f"answer_p50_ms_{n}": median(each_ms),
        f"answer_p99_ms_{n}": float(np.quantile(each_ms, 0.99)),
        f"new_item_s_{n}": median(fresh_s),
    }


def count_wrong(answers: int) -> Figures:
    """Of 20,000 items about half have expired at any time, others four times a second."""
    ttl_s, expired, filtered, returned = 4, 0, 0, 0
    shop = Shop(20_000, ttl_s, shortlist=20)
    with shop.changing_items():
        for number in range(answers):
            brands, requested_s = [number % BRANDS, number % 7], shop.now_s
            found = shop.best(number, 10, brand=brands)
            expired += int((shop.seen_s[found] + ttl_s < requested_s).sum())
            filtered += int((~np.isin(found % BRANDS, brands)).sum())
            returned += len(found)
            if (number + 1) % 2_000 == 0:
                notify(f"{number + 1:,} of {answers:,} responses checked")
    return {"items_returned": returned, "expired_returned": expired, "filtered_returned": filtered}


def main() -> None:
    """Run it."""
    options = parse_options(str(__doc__).splitlines()[0], ("faiss",))
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    metrics: Figures = {}
    for n in (100_000,) if options.quick else (100_000, 1_000_000, 10_000_000):
        metrics |= compare_searches(n) | measure_under_updates(n, 2_000)
    finish(options, metrics | count_wrong(3_000 if options.quick else 10_000))


if __name__ == "__main__":
    main()
