"""Measure how much a title feature helps with cold-start items: python -m experiments.cold_items

DeepFM trains in time order on MovieLens 100K and half of 1M (Harper and Konstan 2015). Ratings of 4 or more are positive.
Progressive GAUC covers each user's ratings of movies that first appeared within the last hour. The 95% intervals are over
initialization seeds, starting at 0. The script needs the `text` extra and the public datasets.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import gzip
import json
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.other_tree import data_folder
from experiments.report import parse_options, report_gains
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.planner import resolve_plan

# Ratings, films, and what separates their fields.
SETS = {
    "MovieLens 100K": ("movielens-100k/ml-100k.inter.gz", "movielens-100k/ml-100k.item", "\t"),
    "MovieLens 1M": ("movielens-1m-half/ratings.dat.gz", "movielens-1m-half/movies.dat", "::"),
}
COLD_S = 3_600


def ratings_of(ratings: str, films: str, separator: str) -> dict[str, Any]:
    """Columns in the order of time."""

    def fields(data: bytes) -> list[list[str]]:
        return [
            line.split(separator)
            for line in data.decode("latin-1").split("\n")
            if line[:1].isdigit()
        ]

    titles = {int(row[0]): row[1] for row in fields((data_folder() / films).read_bytes())}
    rows = np.array(fields(gzip.decompress((data_folder() / ratings).read_bytes())), np.int64)
    user, film, rating, ts = rows[np.argsort(rows[:, 3], kind="stable")].T
    _, first, own = np.unique(film, return_index=True, return_inverse=True)
    columns = {
        "user": user,
        "film": film,
        "liked": rating >= 4,
        "ts": ts,
        "cold": ts - ts[first][own] <= COLD_S,
    }
    return columns | {"title": [titles[film_id] for film_id in film.tolist()]}


def train_and_predict(file: Path, seed: int, *, titles: bool) -> Any:
    features = [{"name": "user", "kind": "categorical"}, {"name": "film", "kind": "categorical"}]
    job = {
        "job": "cold",
        "source": {"format": "parquet", "path": str(file)},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "liked"},
        "features": [*features, {"name": "title", "kind": "text"}] if titles else features,
        "model": {"kind": "deepfm"},
        "train": {"seed": seed},
        "admin": None,
    }
    found: list[Any] = []
    plan = resolve_plan(parse_job(json.dumps(job)))
    with LocalRun(
        plan, clock=SystemClock(), serve=False, on_batch=lambda *of: found.append(of[2])
    ) as run:
        print(f"seed {seed}, titles {titles}: log loss {run.run().log_loss:.4f}", flush=True)
    return np.concatenate(found)


def gauc(users: Any, labels: Any, scores: Any) -> float:
    """The AUC of each user who has both labels, weighted by their examples."""
    aucs, weights = [], []
    for user in np.unique(users):
        own = users == user
        pairs = scores[own & labels][:, None] - scores[own & ~labels]
        if pairs.size:
            aucs.append((np.sign(pairs).mean() + 1) / 2)
            weights.append(own.sum())
    return float(np.average(aucs, weights=weights))


def main() -> None:
    """Run it."""
    options = parse_options(str(__doc__).splitlines()[0], seeds=3)
    found: dict[str, dict[str, list[float]]] = {}
    with tempfile.TemporaryDirectory(prefix="trilith-cold-") as folder:
        for name, files in SETS.items():
            columns, file = ratings_of(*files), Path(folder, f"{name}.parquet")
            pq.write_table(pa.table(columns), file)
            for how in ("without", "titles"):
                runs = [
                    train_and_predict(file, seed, titles=how == "titles")
                    for seed in range(options.seeds)
                ]
                for which, own in (("new", columns["cold"]), ("others", ~columns["cold"])):
                    aucs = [
                        gauc(columns["user"][own], columns["liked"][own], scores[own])
                        for scores in runs
                    ]
                    found.setdefault(f"{name}, {own.sum():,} {which}", {})[how] = aucs
    report_gains(options.out, "cold_items", "GAUC", found)


if __name__ == "__main__":
    main()
