"""Measure the CPU time of a feed's request, by the size of the catalog or relative to another commit.

    python -m benchmarks.feed_requests [--quick] [--json FILE]       (needs 6 GB of memory)
    python -m benchmarks.feed_requests --against REV [--checkout FOLDER]

A request is a top-10 call of the server's handler, without gRPC, for a user whom the feed has shown three slates.
Its time includes logging its impressions. 4,000 users have 25 events each, in the log of benchmarks.recommender.
Each row has its own process, and nine rounds alternate between the processes.

small: 10,000 items with a topic. large: A million such items. --against leaves this row out.
filtered: 10,000 items with five attributes, among them a list and a number. Requests have a device as context, and a
    filter on the price that half of the items pass.
ROW_us: The CPU time of a request. ROW_speedup: The other commit's time, relative to this tree's.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import sys
import time
from contextlib import ExitStack
from queue import SimpleQueue
from subprocess import PIPE, Popen
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

import trilith
from benchmarks.harness import finish, medians, notify, parse_options
from benchmarks.other_tree import this_tree, tree_of
from benchmarks.recommender import log_of
from trilith.base.clock import SystemClock
from trilith.serving import predict_pb2 as pb
from trilith.serving.config import ImpressionSettings
from trilith.serving.replica.served_blocks import build_replica
from trilith.serving.requests import row_wise_request
from trilith.serving.server.handlers import ModelHandlers
from trilith.serving.server.impressions import ImpressionLog, ImpressionSink
from trilith.serving.server.metrics import ServingMetrics

if TYPE_CHECKING:
    from collections.abc import Callable

    from benchmarks.other_tree import Tree
    from trilith.base.arrays import I64
    from trilith.engine.engine import Engine

_SMALL, _EVENTS_PER_USER, _MEASURED_USERS, _ROUNDS = 10_000, 25, 200, 9
_K, _DEADLINE_S = 10, 120.0
_ATTRIBUTES = dict.fromkeys(("topic", "author", "language"), "categorical")
_ATTRIBUTES |= {"tags": "multi_valued", "price": "numeric"}


class PatientCaller:
    def is_active(self) -> bool:
        return True

    def time_remaining(self) -> None:
        return None


def _engine(model: trilith.Model) -> Engine:
    return model._require_engine("the benchmark")  # noqa: SLF001


def attributes_of(items: I64) -> dict[str, Any]:
    """Return the columns of five attributes. Items with adjacent numbers tend to have the same users and topic."""
    return {
        "topic": items // 50 % 40,
        "author": items // 7 % 1_000,
        "language": items % 5,
        "tags": pa.FixedSizeListArray.from_arrays(
            pa.array(
                np.column_stack([items % 31, 31 + items % 67, 98 + items // 20 % 200]).ravel()
            ),
            3,
        ).cast(pa.list_(pa.int64())),
        "price": 1.0 + items * 37 % 100,
    }


def events_of(count: int, users: int, items: int) -> dict[str, I64]:
    """Return outside events, of which user 0 has the latest. They are spread over 10,000 of the items."""
    return {
        "user": np.sort(np.random.default_rng(1).integers(0, users, count))[::-1],
        "item": log_of(count)["item"].to_numpy() % _SMALL * (items // _SMALL),
    }


def _context(user: int, *, is_filtered: bool) -> dict[str, Any]:
    return {"user": user, "device": f"d{user % 3}"} if is_filtered else {"user": user}


def _request(user: int, *, is_filtered: bool) -> pb.RecommendRequest:
    """Build the message directly, because build_recommend_request() is in another module in some commits."""
    context = row_wise_request(_context(user, is_filtered=is_filtered), []).context
    where = [pb.Filter(feature="price", at_most=50)] if is_filtered else []
    return pb.RecommendRequest(context=context, k=_K, where=where)


def train_feed(items: int, users: int, *, is_filtered: bool = False) -> trilith.Model:
    """Return a feed with a catalog, outside events, and impressions for the first users."""
    random = np.random.default_rng(1)
    kinds = _ATTRIBUTES if is_filtered else {"topic": "categorical"}
    context = {"device": "categorical"} if is_filtered else {}
    model = trilith.Model("recommender", label="click", features=kinds, context=context)
    catalog = pa.table({"item": np.arange(items), **attributes_of(np.arange(items))})
    model.fit(catalog.select(["item", *kinds]))
    model.partial_fit(pa.table(events_of(users * _EVENTS_PER_USER, users, items)))
    contexts = [_context(user, is_filtered=is_filtered) for user in range(_MEASURED_USERS)]
    for _ in range(3):
        model.partial_fit(
            [
                {**asked, "item": item, "position": at, "click": int(random.random() < 0.05)}
                | {"request_id": slate.request_id}
                for asked, slate in zip(contexts, map(model.recommend, contexts), strict=True)
                for at, item in enumerate(slate.items)
            ]
        )
    return model


def serve_rounds(items: int, users: int, *, is_filtered: bool) -> None:
    """Train a feed, and print the CPU microseconds per request of one round for each line of input."""
    clock, feed = SystemClock(), _engine(train_feed(items, users, is_filtered=is_filtered))
    replica = build_replica(feed.spec.shards, clock)
    replica.apply(feed.shards[0].export(clock.now_us()))
    metrics, caller = ServingMetrics(replica), PatientCaller()
    requests = [_request(user, is_filtered=is_filtered) for user in range(_MEASURED_USERS)]
    written: SimpleQueue[int] = SimpleQueue()
    sink = ImpressionSink(ImpressionSettings(item="item"), lambda rows: written.put(len(rows)))
    log = ImpressionLog(sink, metrics)
    predictor = feed.spec.predictor(replica, clock)
    handlers: Any = ModelHandlers(predictor, metrics, clock, 10_000, impressions=log)
    handlers.warm_up_model()
    handlers.recommender.wait_loaded(_DEADLINE_S)
    for _ in sys.stdin:
        began_s = time.process_time()
        for request in requests:
            handlers.recommend(request, caller)
        unwritten = _K * len(requests)
        while unwritten:  # times out if a slate is not full
            unwritten -= written.get(timeout=_DEADLINE_S)
        notify(str(1e6 * (time.process_time() - began_s) / len(requests)))
    handlers.recommender.close()


def _start_row(stack: ExitStack, tree: Tree, row: str, *, quick: bool) -> Callable[[], float]:
    """Run this file with a tree's packages, and return a function that measures one round."""
    items = _SMALL if row != "large" else 30_000 if quick else 1_000_000
    arguments = f"{items}, {400 if quick else 4_000}, is_filtered={row == 'filtered'}"
    code = f"import runpy; runpy.run_path({__file__!r})['serve_rounds']({arguments})"
    process: Any = stack.enter_context(
        Popen(
            [sys.executable, "-c", code],
            0,
            cwd=tree.root,
            env=tree.environment,
            stdin=PIPE,
            stdout=PIPE,
        )
    )

    def measure() -> float:
        process.stdin.write(b"\n")
        return float(process.stdout.readline() or sys.exit(f"the row {row} failed in {tree.root}"))

    notify(f"training the row {row} in {tree.root}")
    measure()
    return measure


def main() -> None:
    options = parse_options(__doc__, compares=True)
    with ExitStack() as stack:
        trees, rows = {"": this_tree()}, ["small", "filtered"]
        if options.against is None:
            rows.append("large")
            ratios = {f"{row}_vs_small": (f"{row}_us", "small_us") for row in rows[1:]}
        else:
            trees["other_"] = stack.enter_context(tree_of(options.against, options.checkout))
            ratios = {f"{row}_speedup": (f"other_{row}_us", f"{row}_us") for row in rows}
        measures = [
            (f"{prefix}{row}_us", _start_row(stack, tree, row, quick=options.quick))
            for row in rows
            for prefix, tree in trees.items()
        ]
        rounds = []
        for _ in range(3 if options.quick else _ROUNDS):
            times = {name: measure() for name, measure in measures}
            rounds.append(times | {name: times[a] / times[b] for name, (a, b) in ratios.items()})
            measures.reverse()
    finish(options, medians(rounds))


if __name__ == "__main__":
    main()
