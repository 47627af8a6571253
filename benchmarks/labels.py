"""Compare regression quality with Vowpal Wabbit, and multi-task models with single-task models.

    python -m benchmarks.labels [--quick] [--json FILE]             (needs the bench extra and TRILITH_DATA)

The jobs use default training settings. MODEL_STREAM is the progressive error relative to `vw` with the same loss and features:
RMSE for ratings, and Poisson deviance for counts and times. Lower is better. heads_vs_alone is the log loss of likes trained
jointly with ratings, relative to likes alone. experts_vs_alone is the same with three experts.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import yaml

from benchmarks.click_sets import DATA
from benchmarks.harness import finish, notify, parse_options
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.sources.datasets.movielens import open_movielens
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.worker.metrics.number_sums import NumberSums

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.base.arrays import F64
    from trilith.worker.metrics.summary import MetricSummary

RECORDS, QUICK_RECORDS = 100_000, 5_000
DAY_S = 86_400
LIKE = {"name": "like", "column": "label", "positive_if": ">= 4"}


@dataclass(frozen=True, slots=True)
class Numbers:
    """A table of ids with the columns label and time (s), in the order of time."""

    name: str
    loss: str
    table: pa.Table

    @property
    def ids(self) -> list[str]:
        """The columns of ids."""
        return [name for name in self.table.column_names if name not in ("label", "time")]


def ratings() -> Numbers:
    """MovieLens 1M, half of it: stars by user and movie."""
    source = open_movielens(str(DATA / "movielens-1m-half/ratings.dat.gz"))
    chunks = [chunk.columns for part in source.partitions() for chunk in source.read(part, 0)]
    found = pa.Table.from_batches(chunks)
    names = {"user_id": "user", "movie_id": "movie", "timestamp": "time"}
    columns: dict[str, Any] = {short: found[name].cast(pa.int64()) for name, short in names.items()}
    columns["label"] = found["rating"].cast(pa.float64())
    return Numbers("rating", "squared", pa.table(columns))


def counts(rated: Numbers) -> Numbers:
    """How often a movie was rated on a day on which it was."""
    days = rated.table["time"].to_numpy() // DAY_S
    keys = np.stack([days, rated.table["movie"].to_numpy()], axis=1)
    found, label = np.unique(keys, axis=0, return_counts=True)
    columns = {"movie": found[:, 1], "weekday": found[:, 0] % 7, "time": found[:, 0] * DAY_S}
    return Numbers("count", "poisson", pa.table({**columns, "label": label.astype(np.float64)}))


def watch_times() -> Numbers:
    """Seconds watched, made up: two thirds are 0, and the rest varies more than its mean."""
    rng = np.random.default_rng(3)
    users, items = rng.zipf(1.3, RECORDS) % 5_000, rng.zipf(1.2, RECORDS) % 2_000
    taste, quality = rng.normal(0, 0.8, 5_000)[users], rng.normal(0, 1, 2_000)[items]
    watched = rng.random(RECORDS) < 1 / (1 + np.exp(1 - 0.5 * taste - quality))
    seconds = rng.gamma(1.5, np.exp(4 + 0.5 * taste + 0.7 * quality) / 1.5)
    label = np.where(watched, seconds, 0.0).round(1)
    columns = {"user": users, "item": items, "time": np.arange(RECORDS), "label": label}
    return Numbers("time", "weighted_logistic", pa.table(columns))


def error_of(stream: Numbers, metrics: MetricSummary) -> float:
    """The error that the stream is judged by."""
    if metrics.errors is None:
        raise RuntimeError(f"no example of {stream.name} was predicted")
    return metrics.errors.rmse if stream.loss == "squared" else metrics.errors.deviance


def run_vw(stream: Numbers, folder: Path) -> float:
    """The progressive error of Vowpal Wabbit in one pass."""
    text, out = folder / f"{stream.name}.vw", folder / f"{stream.name}.out"
    labels: F64 = stream.table["label"].to_numpy()
    ids = [stream.table[name].to_pylist() for name in stream.ids]
    with text.open("w") as lines:
        for row, label in enumerate(labels.tolist()):
            words = (f"{at}={column[row]}" for at, column in enumerate(ids))
            lines.write(f"{label!r} |f {' '.join(words)}\n")
    loss = "squared" if stream.loss == "squared" else "poisson"
    command = [sys.executable, "-m", "vowpalwabbit", "-d", str(text), "-p", str(out), "-b", "22"]
    subprocess.run(
        [*command, "--loss_function", loss], check=True, capture_output=True, timeout=600
    )
    found = np.array([float(line.split()[0]) for line in out.read_text().splitlines()])
    sums = NumberSums(1)
    sums.add(found if loss == "squared" else np.exp(np.clip(found, -30, 30)), labels)
    return error_of(stream, sums.summary())


def run_job(stream: Numbers, folder: Path, model: dict[str, Any], **label: Any) -> MetricSummary:
    """The progressive metrics of a job over the stream."""
    data = folder / f"{stream.name}.parquet"
    pq.write_table(stream.table, data)
    job = {
        "job": stream.name,
        "source": {"format": "parquet", "path": str(data)},
        "event_time": {"column": "time", "unit": "s"},
        **(label or {"label": {"column": "label", "loss": stream.loss}}),
        "features": [{"name": name, "kind": "categorical"} for name in stream.ids],
        "model": model,
        "admin": None,
    }
    file = folder / "job.yaml"
    file.write_text(yaml.safe_dump(job, sort_keys=False))
    plan = resolve_plan(load_job(file))
    warm_up(plan)
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        run.run()
        return run.metrics.totals()


def main() -> None:
    """Run it."""
    options = parse_options(str(__doc__).splitlines()[0], needs=("vowpalwabbit",))
    metrics: Figures = {}
    rated = ratings()
    with tempfile.TemporaryDirectory(prefix="trilith-bench-") as name:
        folder = Path(name)
        for whole in (rated, counts(rated), watch_times()):
            table = whole.table.slice(0, QUICK_RECORDS if options.quick else RECORDS)
            stream = Numbers(whole.name, whole.loss, table)
            other = run_vw(stream, folder)
            notify(f"{stream.name}: {table.num_rows:,} examples, vw {other:.4f}")
            for kind in ("logistic", "fm", "deepfm"):
                own = error_of(stream, run_job(stream, folder, {"kind": kind}))
                metrics[f"{kind}_{stream.name}"] = own / other
                notify(f"  {kind:10} {own:.4f}  {own / other:.4f} of vw")
            if stream.name == "rating":
                both = [LIKE, {"name": "stars", "column": "label", "loss": "squared"}]
                deep: dict[str, Any] = {"kind": "deepfm"}
                label = {key: value for key, value in LIKE.items() if key != "name"}
                alone = run_job(stream, folder, deep, label=label).log_loss or 0.0
                for figure, model in (("heads", deep), ("experts", {**deep, "experts": 3})):
                    found = run_job(stream, folder, model, labels=both).log_loss or 0.0
                    metrics[f"{figure}_vs_alone"] = found / alone
    finish(options, metrics)


if __name__ == "__main__":
    main()
