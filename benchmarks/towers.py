"""Measure retrieval from a million items with a two-tower module that keeps training.

    python -m benchmarks.towers [--quick] [--json FILE]       (needs the torch extra and 4 GB of memory)

--quick uses 100,000 items. The model trains from scratch, as fast as one thread can, and a replica gets all its
changes several times a second. Requests go to the replica's handlers, without gRPC. Training and the catalog both
pause while the exact top 100 are computed, so the catalog gains no time from a measurement. A new model's layers
change much faster than a trained model's, so the two halves of the run are reported separately.
"""

from __future__ import annotations

import os

os.environ.setdefault("OMP_NUM_THREADS", "1")

import sys
import threading
import time
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import numpy as np
import pyarrow as pa

import trilith
from benchmarks.harness import finish, median, notify, parse_options, rss_bytes, seconds
from trilith.base.clock import SystemClock
from trilith.base.switching import SWITCH_INTERVAL_S
from trilith.model.batch import Batch
from trilith.model.fids import IDENTITY_MASK
from trilith.recommend.serving.towers import build_factoriser
from trilith.serving.recommend_messages import build_recommend_request
from trilith.serving.replica.served_blocks import build_replica
from trilith.serving.server.handlers import ModelHandlers
from trilith.serving.server.metrics import ServingMetrics

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.base.arrays import I64

K, TOPICS, HISTORY, BATCH = 100, 1_000, 10, 512
_USERS, _ROUNDS, _BATCHES_PER_SYNC = 40, 6, 8


class Service:
    """A model that trains, and a replica that serves it."""

    def __init__(self, items: int) -> None:
        self.items, self.examples = items, 0
        self._rng, self._clock = np.random.default_rng(0), SystemClock()
        self._model = trilith.Model(
            {
                "kind": "torch",
                "module": "benchmarks.two_tower:TwoTower",
                "dim": 32,
                "threads": 1,
                "served_by": "torch",
            },
            label="click",
            event_time={"records_per_s": 1_000},
            features=[
                {"name": "item", "kind": "categorical"},
                {"name": "topic", "kind": "categorical", "attribute_of": "item"},
                {"name": "watched", "kind": "sequence", "of": "item", "last": HISTORY},
            ],
            tables={"default": {"optimizer": {"kind": "adagrad", "learning_rate": 0.05}}},
            dense={"optimizer": {"kind": "adam"}},
            train={"batch_size": BATCH},
            serve={"recommend": {"item": "item"}},
        )
        self._model.partial_fit(self._events())
        self._add_items(np.arange(items))
        engine: Any = self._model._require_engine("the benchmark")  # noqa: SLF001
        self._shard, self._replica = (
            engine.shards[0],
            build_replica(engine.spec.shards, self._clock),
        )
        engine.clear_removal_log = lambda: None  # it would drop the changes before they are sealed
        self._shard.seal(self._clock.now_us())
        self._replica.apply(self._shard.export(self._clock.now_us()))
        self._predictor = engine.spec.predictor(self._replica, self._clock)
        metrics = ServingMetrics(self._replica)
        self.handlers: Any = ModelHandlers(
            self._predictor, metrics, self._clock, 10_000, recommend=engine.spec.recommend
        )
        self.handlers.warm_up_model()
        self._caller = Mock(is_active=lambda: True, time_remaining=lambda: None)
        recommender: Any = self.handlers.recommender
        self._keeper, self.pause = recommender.keeper, threading.Lock()
        put = self._keeper.catalog.put

        def put_unless_paused(*given: Any) -> Any:
            with self.pause:
                return put(*given)

        self._keeper.catalog.put = put_unless_paused

    def visits(self, n: int) -> I64:
        """Draw n lists of items from neighboring topics. Within a topic, popularity follows Zipf's law."""
        shape = n, 1 + HISTORY
        topics = self._rng.integers(TOPICS, size=(n, 1)) + self._rng.integers(5, size=shape)
        ranks = (self.items // TOPICS + 1) ** self._rng.random(shape) - 1
        return np.asarray(ranks.astype(np.int64) * TOPICS + topics % TOPICS)

    def train(self) -> None:
        self._model.partial_fit(self._events())
        self._replica.apply(self._shard.seal(self._clock.now_us()))
        self.examples += BATCH * _BATCHES_PER_SYNC

    def recommend(self, watched: I64, **where: Any) -> I64:
        request = build_recommend_request({"watched": watched.tolist()}, K, where, None)
        request.include_had = True
        return np.array(self.handlers.recommend(request, self._caller).items, np.int64)

    def publish(self, item: int) -> None:
        """Add an item, and keep training until a request returns it."""
        self._add_items(np.array([item]))
        for _ in range(100):
            self.train()
            if item in self.recommend(np.arange(HISTORY), item=item):
                return
        sys.exit("a new item was never retrieved")

    def exact(self, histories: I64) -> I64:
        """Return each user's top items by the replica's current weights. forward() is the towers' dot product."""
        towers, items = build_factoriser(self._predictor), self._keeper.catalog.items
        times = np.zeros(1, np.int64)
        users = []
        for watched in histories.tolist():
            columns: Any = {"watched": [watched], "item": [0], "topic": [0]}
            given = self._predictor.spec.extract(pa.record_batch(columns), times)
            users.append(towers.user_vector(Batch(1, given.columns, given.dense, times)))
        fids = items.fids[items.is_there]
        chunks = (towers.item_factors(part).factors for part in np.array_split(fids, 200))
        scores = np.hstack([np.array(users) @ factors[:, 1:].T for factors in chunks])
        return (
            np.array([fids[np.argpartition(-row, K)[:K]] for row in scores], np.int64)
            & IDENTITY_MASK
        )

    def _add_items(self, items: I64) -> None:
        self._model.update_items(pa.table({"item": items, "topic": items % TOPICS}))

    def _events(self) -> pa.Table:
        visits = self.visits(BATCH * _BATCHES_PER_SYNC)
        watched = pa.FixedSizeListArray.from_arrays(pa.array(visits[:, 1:].ravel()), HISTORY)
        columns: Any = {"item": visits[:, 0], "topic": visits[:, 0] % TOPICS, "watched": watched}
        return pa.table(columns | {"click": np.ones(len(visits), np.int64)})


def measure(items: int, round_s: float) -> Figures:
    service = Service(items)
    before = rss_bytes()
    figures = {"catalog_load_s": seconds(service.handlers.start, wait=True)}
    figures["catalog_bytes_per_item"] = (rss_bytes() - before) / items
    [thread] = (thread for thread in threading.enumerate() if thread.name == "catalog")
    catalog_clock = time.pthread_getcpuclockid(thread.ident or 0)
    shares, request_ms, new_item_s, cores = [], [], [], []
    for number in range(_ROUNDS):
        began_s, began_cpu_s = time.monotonic(), time.clock_gettime(catalog_clock)
        new_item_s.append(seconds(service.publish, items + number))
        while (elapsed_s := time.monotonic() - began_s) < round_s:
            service.train()
        cores.append((time.clock_gettime(catalog_clock) - began_cpu_s) / elapsed_s)
        with service.pause:
            histories, began_cpu_s = service.visits(_USERS)[:, 1:], time.thread_time()
            found = [*map(service.recommend, histories)]
            request_ms.append(1e3 * (time.thread_time() - began_cpu_s) / _USERS)
            shares.append(
                float(np.mean([*map(np.isin, service.exact(histories), found, strict=True)]))
            )
        notify(f"after {service.examples:,} examples, the search finds {shares[-1]:.1%}")
    service.handlers.close()
    return figures | {
        "examples_per_s": service.examples / (_ROUNDS * round_s),
        "top_100_found_first_half": float(np.mean(shares[: _ROUNDS // 2])),
        "top_100_found_second_half": float(np.mean(shares[_ROUNDS // 2 :])),
        "new_item_most_s": max(new_item_s),
        "request_cpu_ms": median(request_ms),
        "catalog_cores": median(cores),
    }


def main() -> None:
    options = parse_options(__doc__, ("torch",))
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    finish(options, measure(100_000, 5.0) if options.quick else measure(1_000_000, 20.0))


if __name__ == "__main__":
    main()
