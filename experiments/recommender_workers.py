"""Compare the HR@10 of a recommender that 8 workers trained with that of one worker, on public logs.

    python -m experiments.recommender_workers [--quick] [--json FILE]       (set TRILITH_DATA to the public datasets)

The first 80% of a log are split into 8 files, by user or round robin, and train two shards in this process. That gives the
progressive HR@10. The model then continues with one worker, and answers 2,000 test requests of `python -m experiments recommend`.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import trilith
from benchmarks.harness import finish, notify, parse_options
from experiments.interaction_logs import K, read_log

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from experiments.interaction_logs import Log

LOGS, WORKERS = ("yoochoose", "globo", "ml1m-half"), 8


def hit_rates(log: Log, workers: int, *, by_user: bool) -> tuple[float, float]:
    """Return the HR@10 of the test requests, and the progressive HR@10 before them."""
    times_us = (log.times_s * 1e6).astype(np.int64)
    table = pa.table({"user": log.users, "item": log.items, "time": times_us})
    events = log.test_requests().events[::5].tolist()
    done = events[0]
    files = (log.users[:done] if by_user else np.arange(done)) % WORKERS
    with tempfile.TemporaryDirectory(prefix="trilith-workers-") as made:
        for number in range(WORKERS):
            own = table.slice(0, done).filter(pa.array(files == number))
            pq.write_table(own, Path(made) / f"part-{number}.parquet")
        keys = {
            "job": "workers",
            "source": {"format": "parquet", "path": f"{made}/part-*.parquet"},
            "event_time": {"column": "time", "unit": "us"},
            "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
            "model": {
                "kind": "recommender",
                "user": "user",
                "item": "item",
                "repeats": log.repeats,
            },
            "train": {"workers": workers, "active_workers": "all", "shards": 2, "max_jump": None},
            "admin": "off",
            "status_page": "off",
        }
        job = trilith.Job(keys)
        progressive, model = job.train().retrieval, job.model
    hits = 0
    for event in events:
        if event > done:
            model.partial_fit(table.slice(done, event - done))
        done, excluded = event, log.excluded(event).tolist()
        best = model.recommend(int(log.users[event]), K, exclude=excluded, include_had=True)
        hits += str(log.items[event]) in best.items
    return hits / len(events), (progressive and progressive.hit_rate) or 0.0


def compare(name: str) -> Figures:
    """Return a log's hit rates with one worker, and the ratios of several workers to them."""
    log = read_log(name)
    single = hit_rates(log, 1, by_user=True)
    notify(f"{name}, 1 worker: HR@10 {single[0]:.3f}, progressive {single[1]:.3f}")
    metrics = {f"{name}_hr": single[0], f"{name}_progressive": single[1]}
    for split in ("by_user", "round_robin"):
        many = hit_rates(log, WORKERS, by_user=split == "by_user")
        notify(
            f"{name}, {WORKERS} workers, {split}: HR@10 {many[0]:.3f}, progressive {many[1]:.3f}"
        )
        metrics[f"{name}_{split}_ratio"] = many[0] / single[0]
        metrics[f"{name}_{split}_progressive_ratio"] = many[1] / single[1]
    return metrics


def main() -> None:
    """Run the benchmark."""
    options = parse_options(str(__doc__).splitlines()[0])
    metrics: Figures = {}
    for name in LOGS[:1] if options.quick else LOGS:
        metrics |= compare(name)
    finish(options, metrics)


if __name__ == "__main__":
    main()
