"""The server processes for benchmarks.predict.

    python -m benchmarks.predict_server lr|fm|deepfm      a Predict server with synthetic rows
    python -m benchmarks.predict_server counted           DeepFM with 12 item statistics
    python -m benchmarks.predict_server bare ANSWER       a bare gRPC server that returns this file's bytes

A server prints its gRPC port, followed by its HTTP port if it has one. Each line on standard input sets the number of row
updates per second. The server exits when standard input closes.
"""

from __future__ import annotations

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import grpc
import numpy as np
import pyarrow as pa

from benchmarks.harness import notify
from trilith.base.clock import SystemClock
from trilith.model.features import Categorical, FeatureSpec
from trilith.model.features.statistic import VIEW, CounterKey, Statistic
from trilith.model.features.statistics import EVERY_ID, Statistics
from trilith.model.fids import column_fids, slot_prefix
from trilith.model.models import build_model
from trilith.model.pipeline import Pipeline
from trilith.model.stages.normalized import QUANTILES
from trilith.model.stages.stage import PipelineSpec
from trilith.ps.block.block import Block, DenseDelta, TableDelta
from trilith.ps.kernels.counters import LAST, TICK_S
from trilith.ps.optimizers import BASE_RATE, AdaGrad
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table import TableSpec
from trilith.serving.config import ServingConfig
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import TableStore
from trilith.serving.server.server import PredictServer

if TYPE_CHECKING:
    from trilith.base.arrays import U64
    from trilith.model.model import Model
    from trilith.serving.replica.row_store import StoreFactory

TABLE = "embedding"
# By feature, how many ids it has. Those that begin with "text_" are sent as text.
CONTEXT = {
    "user_id": 200_000,
    "city": 5_000,
    "language": 50,
    "text_country": 200,
    "age": 100,
    "gender": 3,
    "income": 10,
    "joined_week": 500,
    "visits": 100,
    "last_item": 50_000,
    "last_category": 1_000,
    "text_device": 300,
    "text_browser": 50,
    "os": 30,
    "page": 2_000,
    "page_position": 20,
    "text_referrer": 1_000,
    "campaign": 3_000,
}
CANDIDATES = {
    "item_id": 50_000,
    "seller": 10_000,
    "category": 1_000,
    "text_brand": 5_000,
    "price": 200,
    "discount": 20,
    "rating": 50,
    "sales": 100,
    "item_age": 100,
    "stock": 20,
    "text_color": 100,
    "image_cluster": 1_000,
}
_DEEPFM: tuple[str, dict[str, object]] = ("deepfm", {"dim": 16, "hidden": [256, 128]})
OPTIONS: dict[str, tuple[str, dict[str, object]]] = {
    "lr": ("logistic", {}),
    "fm": ("fm", {"dim": 16}),
    "deepfm": _DEEPFM,
    "counted": _DEEPFM,
}
_HOUR_S, _DAY_S = 3_600, 86_400
# Rows are written so often, as a replica's blocks come.
_SYNC_S = 0.1
_THREADS = 4


@cache
def features(kind: str = "deepfm") -> FeatureSpec:
    """30 slots of one table; a dozen statistics for "counted"."""
    names = (*CONTEXT, *CANDIDATES)
    ids = tuple(Categorical(name, name, slot, TABLE) for slot, name in enumerate(names, start=1))
    if kind != "counted":
        return FeatureSpec(ids)
    statistics = _dozen_statistics()
    return FeatureSpec((*ids, *statistics.inputs), enrichers=(statistics,))


def _dozen_statistics() -> Statistics:
    """Of items: what an hour and a day say of views and clicks, when that was, and how it is to the page."""
    item = CounterKey(("item_id",))
    windows_s = (_HOUR_S, _DAY_S)
    rates = [Statistic(item, "rate", "click", window_s) for window_s in windows_s]
    inputs = (
        *(
            Statistic(item, "count", outcome, window_s)
            for outcome in (VIEW, "click")
            for window_s in windows_s
        ),
        *rates,
        *(replace(rate, context="lead") for rate in rates),
        replace(rates[-1], context="rank"),
        Statistic(item, "age"),
        Statistic(item, "since", VIEW),
        Statistic(item, "since", "click"),
    )
    return Statistics((item,), inputs, ("click",), windows_s)


def values_of(name: str, numbers: np.ndarray) -> list[int] | list[str]:
    """What is sent for these ids of a feature."""
    if name.startswith("text_"):
        return [f"{name[5:]} {number}" for number in numbers.tolist()]
    sent: list[int] = numbers.tolist()
    return sent


def every_fid() -> U64:
    """The fids of all features."""
    sizes = {**CONTEXT, **CANDIDATES}
    found = []
    for slot, (name, size) in enumerate(sizes.items(), start=1):
        column = pa.array(values_of(name, np.arange(size)))
        found.append(column_fids(slot_prefix(name, slot), column))
    return np.concatenate(found)


def model_of(kind: str) -> Model:
    """The model as a job makes it."""
    name, options = OPTIONS[kind]
    layout = features(kind).layout
    return Pipeline(lambda inner: build_model(name, inner, options), PipelineSpec(layout))


def first_block(model: Model, kind: str = "deepfm") -> Block:
    """Every row, and the dense variables."""
    rng = np.random.default_rng(1)
    fids = every_fid()
    weights = rng.normal(0, 0.05, (len(fids), model.row_width)).astype(np.float32)
    dense = {
        name: DenseDelta(
            rng.normal(0, 0.05, shape.shape).astype(np.float32), np.empty(0, np.float32)
        )
        for name, shape in model.dense_shapes().items()
    }
    dense[BASE_RATE] = DenseDelta(np.array([1e6, 0.03], np.float32), np.empty(0, np.float32))
    if QUANTILES in dense:
        # Of how many numbers, and where they lie.
        dense[QUANTILES].weights.sort(axis=1)
        dense[QUANTILES].weights[:, 0] = 1e6
    now_us = SystemClock().now_us()
    tables = {TABLE: _delta(fids, weights)}
    statistics = features(kind).statistics
    if statistics is not None:
        tables[statistics.table] = _statistics_delta(statistics, now_us)
    return Block(
        model="bench",
        shard=0,
        generation=0,
        epoch=1,
        base=True,
        event_ts_us=now_us,
        sealed_us=now_us,
        has_new_examples=False,
        positions={},
        tables=tables,
        dense=dense,
        filters={},
    )


def _statistics_delta(statistics: Statistics, now_us: int) -> TableDelta:
    """What was counted of every item lately: each was shown some hundred times."""
    slot = 1 + [*CONTEXT, *CANDIDATES].index("item_id")
    fids = column_fids(
        slot_prefix("item_id", slot),
        pa.array(values_of("item_id", np.arange(CANDIDATES["item_id"]))),
    )
    fids = np.append(fids, EVERY_ID)
    rule = statistics.rule
    rng = np.random.default_rng(5)
    rows = rng.integers(0, 200, (len(fids), rule.layout.width)).astype(np.uint32)
    times = rows[:, : rule.layout.mark_at]
    times[:] = now_us // (1_000_000 * TICK_S) - times
    times[:, LAST] = times.max(axis=1)
    return _delta(fids, rows.view(np.float32))


def _delta(fids: U64, weights: np.ndarray) -> TableDelta:
    return TableDelta(
        fids=fids,
        last_seen_s=np.zeros(len(fids), np.uint32),
        weights=weights,
        state=np.empty((len(fids), 0), np.float32),
        removed=np.empty(0, np.uint64),
    )


class Changes(threading.Thread):
    """Applies blocks to a replica, with so many rows a second."""

    def __init__(self, replica: Replica, base: Block) -> None:
        super().__init__(daemon=True)
        self._replica, self._last = replica, base
        self._rng = np.random.default_rng(2)
        self._rows = 0
        self._begins = threading.Event()

    def set_rate(self, rows_per_s: int) -> None:
        """From now on."""
        self._rows = round(rows_per_s * _SYNC_S)
        if self._rows:
            self._begins.set()
        else:
            self._begins.clear()

    def run(self) -> None:
        every = self._last.tables[TABLE]
        over = threading.Event()
        while self._begins.wait():
            chosen = self._rng.integers(0, len(every.fids) - self._rows)
            some = slice(chosen, chosen + self._rows)
            self._last = replace(
                self._last,
                base=False,
                epoch=self._last.epoch + 1,
                sealed_us=SystemClock().now_us(),
                tables={TABLE: _delta(every.fids[some], every.weights[some])},
                # Blocks that come over the network have arrays of their own.
                dense={
                    name: replace(delta, weights=delta.weights.copy())
                    for name, delta in self._last.dense.items()
                },
            )
            self._replica.apply(self._last)
            over.wait(_SYNC_S)


def serve_model(kind: str) -> None:
    """Serve one of OPTIONS until the input ends."""
    clock = SystemClock()
    model = model_of(kind)
    table = TableSpec(
        TABLE, model.row_width, AdaGrad(), Initializer("normal", 0.01, model.leading_zeros)
    )
    stores: dict[str, StoreFactory] = {TABLE: lambda: TableStore(table, seed=1)}
    statistics = features(kind).statistics
    if statistics is not None:
        counts = statistics.table_spec(dict.fromkeys(statistics.key_features, 1))
        stores[statistics.table] = lambda: TableStore(counts, seed=1)
    replica = Replica("bench", stores, clock, dense=model.dense_shapes())
    base = first_block(model, kind)
    replica.apply(base)
    changes = Changes(replica, base)
    changes.start()
    predictor = Predictor(features(kind), lambda: model_of(kind), replica, clock)
    with PredictServer(predictor, clock, ServingConfig(http_port=0)) as server:
        notify(f"{server.port} {server.http_port}")
        for line in sys.stdin:
            changes.set_rate(int(line))


def serve_bytes(response: bytes) -> None:
    """Answer every call with these bytes."""
    handler: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(
        lambda _request, _context: response
    )
    server = grpc.server(ThreadPoolExecutor(_THREADS))
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler("trilith.serving.v1.Predict", {"Predict": handler})]
    )
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    notify(str(port))
    sys.stdin.read()
    server.stop(0)


def main() -> None:
    """Serve what the command line says."""
    if sys.argv[1] == "bare":
        serve_bytes(Path(sys.argv[2]).read_bytes())
    else:
        serve_model(sys.argv[1])


if __name__ == "__main__":
    main()
