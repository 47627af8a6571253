"""Compare eight workers with one, with default settings, on public logs that are each one file.

    python -m experiments.default_workers [--quick] [--later] [--all] [--json FILE]    (set TRILITH_DATA)

`trilith init` writes the jobs with labels. The workers are threads, and the job is told that it has a CPU for each.
The metrics are progressive. --quick reads only the first 400,000 of Globo's clicks.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import yaml
from pyarrow import csv

from benchmarks.harness import finish, notify, parse_options
from experiments.streams import data_file
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.local_fleet import LocalFleet
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job.planner import resolve_plan
from trilith.job.schema.job_file import load_job

if TYPE_CHECKING:
    from collections.abc import Iterator

    from benchmarks.harness import Figures
    from trilith.worker.metrics.progress import RunProgress

WORKERS, QUICK_CLICKS, POOL_CLICKS = 8, 400_000, 20_000
Keys = dict[str, Any]


def initial_job(folder: Path, log: Path, label: str, time: str) -> Keys:
    """Return the job that `trilith init` writes for a log, without its store."""
    command = [sys.executable, "-m", "trilith", "init", str(log.resolve()), "-o", "job.yaml"]
    command += ["--label", label, "--time", time, "--force"]
    subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)  # noqa: S603
    job: Keys = yaml.safe_load((folder / "job.yaml").read_text())
    del job["store"]
    return job


def globo_jobs(folder: Path, clicks: pa.Table) -> Iterator[tuple[str, Keys]]:
    """Yield a ranker, whose slates hold a click and a recently clicked article, and a recommender."""
    rng, items = np.random.default_rng(1), clicks["click_article_id"].to_numpy()
    at = np.arange(len(items))
    others = items[rng.integers(np.maximum(at - POOL_CLICKS, 0), at + 1)]
    shown = rng.permuted(np.stack([items, others], axis=1), axis=1)
    columns: Keys = {"ts": clicks["click_timestamp"], "user_id": clicks["user_id"]}
    slates = {"items_shown": shown.tolist(), "items_clicked": items[:, None].tolist()}
    log = folder / "globo.parquet"
    pq.write_table(pa.table(columns | slates).filter(pa.array(items != others)), log)
    yield "globo", initial_job(folder, log, "items_clicked", "ts")
    pq.write_table(pa.table(columns | {"item": items}), log)
    job = {
        "job": "recommender",
        "source": {"format": "parquet", "path": log.name},
        "event_time": {"column": "ts", "unit": "ms"},
        "features": [{"name": name, "kind": "categorical"} for name in ("user_id", "item")],
        "model": {"kind": "recommender", "user": "user_id", "item": "item"},
    }
    yield "globo_recommender", job


def jobs(folder: Path, *, later: bool, quick: bool) -> Iterator[tuple[str, Keys]]:
    """Yield each job with its name. Its log may be overwritten by the next job's."""
    if not later:
        yield "kuairand", initial_job(folder, data_file("late-labels/video.parquet"), "label", "ts")
    log = data_file(f"{'later/ebnerd/validation' if later else 'ebnerd'}/behaviors.parquet")
    yield "ebnerd", initial_job(folder, log, "article_ids_clicked", "impression_time")
    clicks = csv.read_csv(data_file(f"{'later/' if later else ''}globo/clicks.csv.zst"))
    yield from globo_jobs(folder, clicks.slice(0, QUICK_CLICKS if quick else None))


def train(folder: Path, job: Keys, **settings: object) -> tuple[RunProgress, int]:
    """Return a run's final progress, and its highest number of active workers."""
    job = job | {"train": job.get("train", {}) | settings, "admin": "off", "status_page": "off"}
    (folder / "job.yaml").write_text(json.dumps(job))
    plan = resolve_plan(load_job(folder / "job.yaml"))
    reports: list[RunProgress] = []
    with (
        patch.object(LocalFleet, "shared_cpu_count", WORKERS),
        LocalRun(plan, clock=SystemClock(), serve=False, on_progress=reports.append) as run,
    ):
        return run.run(), max(report.active_workers for report in reports)


def quality(progress: RunProgress) -> float:
    """Return a recommender's HR@10, or else the log loss."""
    return (progress.retrieval.hit_rate if progress.retrieval else progress.log_loss) or np.nan


def main() -> None:
    """Run the experiment."""
    options = parse_options(
        str(__doc__).splitlines()[0],
        later="use the later weeks of Globo and EB-NeRD, on which no limit was tuned",
        all="set train.active_workers: all",
    )
    mode = "all" if "all" in options.flags else "auto"
    metrics: Figures = {}
    with tempfile.TemporaryDirectory(prefix="trilith-workers-") as made:
        for name, job in jobs(Path(made), later="later" in options.flags, quick=options.quick):
            single, _ = train(Path(made), job)
            many, active = train(Path(made), job, workers=WORKERS, active_workers=mode)
            ratio = quality(many) / quality(single)
            notify(
                f"{name}, {many.examples:,} examples: {'HR@10' if many.retrieval else 'log loss'} "
                f"{quality(single):.4f} -> {quality(many):.4f} ({ratio - 1:+.2%}), "
                f"at most {active} active; {many.idle_workers_reason or 'none was idle at the end'}"
            )
            metrics |= {f"{name}_ratio": ratio, f"{name}_active": active}
    finish(options, metrics)


if __name__ == "__main__":
    main()
