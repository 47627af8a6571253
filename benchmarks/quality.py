"""Measure model quality on real ratings, by progressive validation in time order.

    python -m benchmarks.quality [--quick] [--json FILE]     (needs the bench extra and TRILITH_DATA)

The jobs in examples/ make one pass over MovieLens 1M, with ratings of 4 or more as positives. Logistic regression, the
factorization machine and Vowpal Wabbit use only user and movie IDs. DeepFM and DCN-v2 also use their attributes.
--quick stops after 50,000 ratings.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import re
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from benchmarks.harness import finish, notify, parse_options
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.worker.metrics.auc import exact_auc

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.base.arrays import F32
    from trilith.ingest.stream.source import Source
    from trilith.job.plan import Plan

EXAMPLES = Path(__file__).resolve().parent.parent / "examples"
MODELS = ("lr", "fm", "deepfm", "dcn")
VW_LEARNERS = {"ftrl": ["--ftrl"], "default": []}
LOSS = re.compile(r"average loss = ([\d.]+)")
QUICK_RECORDS = 50_000


def plan_of(model: str, records: int | None) -> Plan:
    """The plan of examples/movielens-MODEL.yaml, stopped after `records` positions."""
    plan = resolve_plan(load_job(EXAMPLES / f"movielens-{model}.yaml"))
    return replace(plan, train=replace(plan.train, max_examples=records))


def run_trilith(model: str, records: int | None, metrics: Figures) -> None:
    """One pass of one job file."""
    plan = plan_of(model, records)
    warm_up(plan)
    begin = time.perf_counter()
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        done = run.run()
    rate = done.examples / (time.perf_counter() - begin)
    if done.auc is None or done.log_loss is None:
        raise RuntimeError(f"{plan.name} trained on no examples")
    metrics[f"{model}_log_loss"] = done.log_loss
    metrics[f"{model}_auc"] = done.auc
    metrics[f"{model}_examples_per_s"] = rate
    notify(
        f"{model:8} log loss {done.log_loss:.4f}  AUC {done.auc:.4f}  "
        f"{done.examples:,} examples at {rate:,.0f}/s"
    )


def write_vw(source: Source, text: Path, records: int | None) -> F32:
    """The same ratings in the same order for Vowpal Wabbit; the labels, float32[n]."""
    labels: list[int] = []
    with text.open("w") as lines:
        for chunk in source.read(source.partitions()[0], 0):
            columns = chunk.columns
            users = columns.column("user_id").to_pylist()
            movies = columns.column("movie_id").to_pylist()
            ratings = columns.column("rating").to_pylist()
            for user, movie, rating in zip(users, movies, ratings, strict=True):
                labels.append(int(float(str(rating)) >= 4))
                lines.write(f"{1 if labels[-1] else -1} |u {user} |m {movie}\n")
                if len(labels) == records:
                    return np.array(labels, dtype=np.float32)
    return np.array(labels, dtype=np.float32)


def run_vw(name: str, arguments: list[str], text: Path, labels: F32, metrics: Figures) -> None:
    """One pass of Vowpal Wabbit; its predictions are progressive too."""
    predictions = text.with_suffix(f".{name}")
    command = [
        *(sys.executable, "-m", "vowpalwabbit", "-d", str(text), "-b", "22", *arguments),
        *("--loss_function", "logistic", "--link", "logistic", "-p", str(predictions)),
    ]
    done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=600)
    found = LOSS.search(done.stderr + done.stdout)
    if found is None:
        raise RuntimeError(f"vowpalwabbit did not report a loss:\n{done.stderr}")
    metrics[f"vw_{name}_log_loss"] = float(found[1])
    metrics[f"vw_{name}_auc"] = exact_auc(np.loadtxt(predictions), labels == 1) or float("nan")
    notify(
        f"vw {name:8} log loss {metrics[f'vw_{name}_log_loss']:.4f}  "
        f"AUC {metrics[f'vw_{name}_auc']:.4f}"
    )


def main() -> None:
    """Run it."""
    options = parse_options(str(__doc__).splitlines()[0], needs=("vowpalwabbit",))
    records = QUICK_RECORDS if options.quick else None
    metrics: Figures = {}
    with tempfile.TemporaryDirectory(prefix="trilith-bench-") as folder:
        text = Path(folder) / "movielens.vw"
        labels = write_vw(plan_of("lr", None).source, text, records)
        metrics["examples"] = len(labels)
        for name, arguments in VW_LEARNERS.items():
            run_vw(name, arguments, text, labels, metrics)
    metrics["vw_log_loss"] = min(metrics[f"vw_{name}_log_loss"] for name in VW_LEARNERS)
    for model in MODELS:
        run_trilith(model, records, metrics)
    metrics["fm_auc_above_lr"] = metrics["fm_auc"] - metrics["lr_auc"]
    finish(options, metrics)


if __name__ == "__main__":
    main()
