"""Measure what withdrawn items cost a request, and how the time of `trilith items sync` grows with the catalog.

    python -m benchmarks.catalog [--quick] [--json FILE]       (needs 6 GB of memory)

A random tenth of a million items is withdrawn from the feed of benchmarks.feed_requests and from the factorization
machine of benchmarks.recommend. Top-10 requests with and without the withdrawals take turns. The sync is the whole
command, against `trilith serve` of the job that `trilith init` writes, with an export that replaces 5% of the items.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import numpy as np

import trilith
from benchmarks.feed_requests import train_feed
from benchmarks.harness import finish, median, notify, parse_options, seconds
from benchmarks.recommend import Shop
from trilith.base.clock import SystemClock
from trilith.ps.withdrawals import WithdrawalChange, Withdrawals
from trilith.serving.recommend_messages import build_recommend_request
from trilith.serving.replica.served_blocks import build_replica
from trilith.serving.server.handlers import ModelHandlers
from trilith.serving.server.metrics import ServingMetrics

if TYPE_CHECKING:
    from benchmarks.harness import Figures

_USERS, _ROUNDS, _LOAD_S = 200, 9, 600.0
_TRILITH = (sys.executable, "-m", "trilith")


def measure_requests(items: int) -> Figures:
    """Return each model's CPU time per request with withdrawals, relative to that without."""
    engine = train_feed(items, items // 50)._require_engine("the benchmark")  # noqa: SLF001
    replica = build_replica(engine.spec.shards, clock := SystemClock())
    replica.apply(engine.shards[0].export(clock.now_us()))
    feed = ModelHandlers(
        engine.spec.predictor(replica, clock), ServingMetrics(replica), clock, 10_000
    )
    feed.start(wait=True)
    shop = Shop(items, ttl_s=86_400, shortlist=500)
    chosen = np.random.default_rng(4).choice(items, items // 10, replace=False)
    withdrawn = Withdrawals().apply([WithdrawalChange.withdraw(chosen)])
    requests = [build_recommend_request({"user": user}, 10, None, None) for user in range(_USERS)]

    def cpu_s(handlers: Any, withdrawals: Withdrawals) -> float:
        handlers._predictor.withdrawals.current = withdrawals  # noqa: SLF001
        began_s = time.thread_time()
        for request in requests:
            handlers.recommend(request, shop)
        return time.thread_time() - began_s

    figures = {}
    for name, handlers in (("fm", shop._answers), ("feed", feed)):  # noqa: SLF001
        ratios = [
            cpu_s(handlers, withdrawn) / cpu_s(handlers, Withdrawals()) for _ in range(_ROUNDS)
        ]
        figures[f"{name}_withdrawn_vs_none"] = median(ratios)
        handlers.close()
    return figures


def sync_s(items: int, folder: Path) -> float:
    """Return the seconds that one sync of a served catalog takes."""
    for name, first in (("items.csv", 0), ("new.csv", items // 20)):
        rows = (f"p{n},b{n % 500},{n % 997 + 0.99}\n" for n in range(first, first + items))
        (folder / name).write_text("product_id,brand,price\n" + "".join(rows))
    quiet: dict[str, Any] = {"cwd": folder, "stdout": subprocess.DEVNULL}
    subprocess.run([*_TRILITH, "init", "items.csv", "--online"], check=True, **quiet)
    with subprocess.Popen([*_TRILITH, "serve", "job.yaml", "--quiet"], **quiet) as server:
        try:
            deadline_s = time.monotonic() + _LOAD_S
            while _count_items() < items:
                if time.monotonic() > deadline_s or server.poll() is not None:
                    sys.exit(
                        "the server did not load its catalog; check that its default ports are free"
                    )
                time.sleep(2.0)
            return seconds(
                subprocess.check_call,
                [*_TRILITH, "items", "sync", "job.yaml", "new.csv"],
                cwd=folder,
            )
        finally:
            server.terminate()


def _count_items() -> int:
    try:
        with trilith.PredictClient("127.0.0.1:8500", timeout_s=10.0) as client:
            return sum(1 for _ in client.list_items())
    except trilith.PredictError:
        return 0


def main() -> None:
    options = parse_options(__doc__)
    items = 30_000 if options.quick else 1_000_000
    figures: Figures = {}
    for name, size in (("small", items // 10), ("large", items)):
        notify(f"syncing {size:,} items")
        with TemporaryDirectory() as folder:
            figures[f"{name}_sync_s"] = sync_s(size, Path(folder))
    figures["large_vs_small_sync"] = figures["large_sync_s"] / figures["small_sync_s"]
    notify("timing requests")
    finish(options, figures | measure_requests(items))


if __name__ == "__main__":
    main()
