"""Compare Trilith's default settings with Vowpal Wabbit's on seven streams.

    python -m benchmarks.defaults [--quick] [--json FILE] [--models fm,deepfm] [--streams globo]
                                                                (needs the bench extra and TRILITH_DATA)

The job files have no tables, train or dense section. MODEL_STREAM is the progressive log loss relative to the better of
`vw` and `vw --ftrl`, with the same features and 22 bits to avoid collisions; lower is better.
MODEL_STREAM_calibration is predicted over actual clicks in the second half of the stream.
With --statistics, MODEL_STREAM_counted is the log loss with `statistics: auto` relative to no statistics.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import argparse
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pyarrow.parquet as pq
import yaml

from benchmarks.click_sets import LABEL, STREAMS, TIME
from benchmarks.harness import Options, check_installed, finish, notify
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up

if TYPE_CHECKING:
    from benchmarks.click_sets import Stream
    from benchmarks.harness import Figures
    from trilith.base.arrays import F32
    from trilith.model.batch import Batch
    from trilith.worker.stream.micro_batch import MicroBatch

MODELS = ("logistic", "fm", "deepfm")
VW_LEARNERS = {"default": [], "ftrl": ["--ftrl"]}
LOSS = re.compile(r"average loss = ([\d.]+)")
QUICK_RECORDS = 5_000


def write_vw(stream: Stream, path: Path) -> None:
    """The same features for Vowpal Wabbit: ids as words, numbers as values, none where one is missing."""
    labels = np.where(stream.table[LABEL].to_numpy() > 0, "1", "-1").tolist()
    ids = [stream.table[name].to_pylist() for name in stream.categories]
    numbers = [stream.table[name].to_pylist() for name in stream.numbers]
    with path.open("w") as lines:
        for row, label in enumerate(labels):
            words = [f"{i}={column[row]}" for i, column in enumerate(ids)]
            words += [f"n{i}:{c[row]}" for i, c in enumerate(numbers) if c[row] is not None]
            lines.write(f"{label} |f {' '.join(words)}\n")


def run_vw(path: Path, arguments: list[str]) -> float:
    """Progressive log loss of one pass."""
    command = [sys.executable, "-m", "vowpalwabbit", "-d", str(path), "-b", "22", *arguments]
    command += ["--loss_function", "logistic"]
    done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=600)
    found = LOSS.search(done.stderr + done.stdout)
    if found is None:
        raise RuntimeError(f"vowpalwabbit did not report a loss:\n{done.stderr}")
    return float(found[1])


def write_job(stream: Stream, model: str, data: Path, statistics: str | None = None) -> Path:
    """A job file as a new user would write it."""
    features = [{"name": name, "kind": "categorical"} for name in stream.categories]
    features += [{"name": name, "kind": "numeric"} for name in stream.numbers]
    job = {
        "job": f"{stream.name}-{model}",
        "source": {"format": "parquet", "path": str(data)},
        "event_time": {"column": TIME},
        "label": {"column": LABEL},
        "features": features,
        "model": {"kind": model},
        "statistics": statistics,
        "admin": None,
    }
    file = data.with_name(f"{stream.name}-{model}.yaml")
    file.write_text(yaml.safe_dump(job, sort_keys=False))
    return file


def run_trilith(job: Path) -> tuple[float, float]:
    """Progressive log loss of one pass, and calibration over the second half."""
    plan = resolve_plan(load_job(job))
    warm_up(plan)
    labels: list[F32] = []
    predicted: list[F32] = []

    def watch(_: MicroBatch, batch: Batch, probabilities: F32) -> None:
        if batch.labels is not None:
            labels.append(batch.labels)
            predicted.append(probabilities)

    with LocalRun(plan, clock=SystemClock(), serve=False, on_batch=watch) as run:
        done = run.run()
    if done.log_loss is None:
        raise RuntimeError(f"{plan.name} trained on no examples")
    half = done.examples // 2
    clicks, expected = np.concatenate(labels)[half:], np.concatenate(predicted)[half:]
    return done.log_loss, float(expected.sum(dtype=np.float64) / max(float(clicks.sum()), 1))


def measure(
    stream: Stream, models: list[str], folder: Path, metrics: Figures, *, counted: bool
) -> None:
    """All models on one stream. counted: also with statistics."""
    text, data = folder / f"{stream.name}.vw", folder / f"{stream.name}.parquet"
    write_vw(stream, text)
    pq.write_table(stream.table, data)
    losses = {name: run_vw(text, arguments) for name, arguments in VW_LEARNERS.items()}
    best = min(losses.values())
    metrics[f"vw_{stream.name}"] = best
    notify(f"{stream.name}: {stream.table.num_rows:,} examples, vw {best:.5f}")
    for model in models:
        loss, calibration = run_trilith(write_job(stream, model, data))
        metrics[f"{model}_{stream.name}"] = loss / best
        metrics[f"{model}_{stream.name}_calibration"] = calibration
        notify(f"  {model:10} {loss:.5f}  {loss / best:.4f} of vw  calibration {calibration:.3f}")
        if counted:
            ratio = run_trilith(write_job(stream, model, data, "auto"))[0] / loss
            metrics[f"{model}_{stream.name}_counted"] = ratio
            notify(f"  {'':10} {ratio:.4f} of that with statistics")


def main() -> None:
    """Run it."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--quick", action="store_true", help=f"use only {QUICK_RECORDS:,} examples of each stream"
    )
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="write the results to this JSON file"
    )
    parser.add_argument("--models", default=",".join(MODELS), help="comma-separated")
    parser.add_argument("--streams", default=",".join(STREAMS), help="comma-separated")
    parser.add_argument(
        "--statistics", action="store_true", help="also run each job with statistics: auto"
    )
    arguments = parser.parse_args()
    check_installed(("vowpalwabbit",))
    metrics: Figures = {}
    with tempfile.TemporaryDirectory(prefix="trilith-bench-") as folder:
        for name in arguments.streams.split(","):
            try:
                stream = STREAMS[name]()
            except (OSError, ValueError) as error:
                notify(f"{name} is skipped: {error}")
                continue
            if arguments.quick:
                stream = type(stream)(
                    stream.name,
                    stream.table.slice(0, QUICK_RECORDS),
                    stream.categories,
                    stream.numbers,
                    stream.has_pairs,
                )
            measure(
                stream,
                arguments.models.split(","),
                Path(folder),
                metrics,
                counted=arguments.statistics,
            )
    finish(Options(quick=arguments.quick, json=arguments.json), metrics)


if __name__ == "__main__":
    main()
