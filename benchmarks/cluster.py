"""Measure the training speed on Ray and with two workers, relative to one worker in one process.

    python -m benchmarks.cluster [--quick] [--json FILE]

The job trains a default DeepFM with a store on 26 ID columns and 13 numbers. All its workers are active, and share a
fixed number of examples in flight, so that each of two workers has batches of half the size.
Ray has one node on this machine, and stays up during the runs in one process.

SETUP_examples_per_s: The wall-clock speed, without the start and the end of a run. local_2x1 is two workers and one
shard in one process, and ray_2x2 is two workers and two shards on Ray.
SETUP_vs_local: That speed relative to local_1x1 in the same round. Both metrics are medians of three rounds.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# This keeps Ray on the loopback interface, and must be set before Ray is imported.
os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")

import json
import tempfile
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import pyarrow as pa

from benchmarks.harness import finish, medians, notify, parse_options
from benchmarks.soak import one_node
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.ingest.sources.datasets.synthetic import WideStreamSpec, WideSyntheticClicks
from trilith.job import load_job
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.ps.store.resume import ResumeSpec

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.worker.metrics.progress import RunProgress

PARTITIONS = 2
BATCH_SIZE = 4_096
# The speed is measured between these shares of the log.
FROM_SHARE, TO_SHARE = 0.2, 0.95


@dataclass
class SpeedMeter:
    """Collects the progress reports from the middle of a run, as pairs of a time and a count of examples."""

    records: int
    reports: list[tuple[float, int]] = field(default_factory=list)

    def add(self, progress: RunProgress) -> None:
        # Ray's reports are more frequent than the workers' counts. A repeated count would add time without examples.
        is_repeated = bool(self.reports) and progress.examples == self.reports[-1][1]
        if not is_repeated and FROM_SHARE <= progress.examples / self.records <= TO_SHARE:
            self.reports.append((time.perf_counter(), progress.examples))

    def examples_per_s(self) -> float:
        if len(self.reports) < 2:
            raise RuntimeError("the run reported its progress too rarely to measure a speed")
        first_s, first_examples = self.reports[0]
        last_s, last_examples = self.reports[-1]
        return (last_examples - first_examples) / (last_s - first_s)


def write_log(folder: Path, records: int) -> None:
    """Write one Arrow file for each partition."""
    for number in range(PARTITIONS):
        source = WideSyntheticClicks(WideStreamSpec(records=records // PARTITIONS, seed=number + 1))
        batches = [chunk.columns for chunk in source.read(source.partitions()[0], 0)]
        with pa.ipc.new_file(str(folder / f"log-{number}.arrow"), batches[0].schema) as writer:
            for batch in batches:
                writer.write_batch(batch)


def write_job(folder: Path, threads: int = 1) -> Path:
    """Write a job file with a new, empty store. `threads` is the number of workers of a run in one process."""
    job = {
        "job": "bench-cluster",
        "source": {"format": "arrow", "path": f"{folder}/log-*.arrow"},
        "event_time": {"column": "event_ts_us", "unit": "us"},
        "label": {"column": "click"},
        "features": [
            {"name": "I{1..13}", "kind": "numeric"},
            {"name": "C{1..26}", "kind": "categorical"},
        ],
        "model": {"kind": "deepfm"},
        "train": {"workers": threads, "active_workers": "all", "batch_size": BATCH_SIZE},
        "store": {"url": tempfile.mkdtemp(dir=folder)},
        "cluster": {"start_timeout": "300s"},
    }
    file = folder / "job.yaml"
    file.write_text(json.dumps(job))
    return file


def speed_in_process(folder: Path, records: int, workers: int) -> float:
    """Return the examples per second of workers that share this process with one shard."""
    plan = resolve_plan(load_job(write_job(folder, workers)))
    warm_up(plan)
    meter = SpeedMeter(records)
    with LocalRun(plan, clock=SystemClock(), serve=False, on_progress=meter.add) as run:
        run.run()
    return meter.examples_per_s()


def speed_on_ray(folder: Path, records: int, workers: int, address: str) -> float:
    """Return the examples per second on Ray, with one shard for each worker."""
    counts = ProcessCounts(shards=workers, workers=workers, standbys=0, replicas=0)
    job = JobText.read(write_job(folder), spread=counts)
    meter = SpeedMeter(records)
    with launch_job(job, address, wanted=ResumeSpec(), notify=notify, step=lambda _: None) as run:
        run.monitor(threading.Event(), meter.add)
        run.finish()
    return meter.examples_per_s()


def measure_round(folder: Path, records: int, address: str) -> Figures:
    """Run each setup once."""
    speeds = {
        "local_1x1": speed_in_process(folder, records, 1),
        "local_2x1": speed_in_process(folder, records, 2),
        "ray_1x1": speed_on_ray(folder, records, 1, address),
        "ray_2x2": speed_on_ray(folder, records, 2, address),
    }
    notify("   ".join(f"{setup} {speed:,.0f}/s" for setup, speed in speeds.items()))
    metrics = {f"{setup}_examples_per_s": speed for setup, speed in speeds.items()}
    baseline = speeds.pop("local_1x1")
    return metrics | {f"{setup}_vs_local": speed / baseline for setup, speed in speeds.items()}


def main() -> None:
    """Run the benchmark and print its metrics."""
    options = parse_options(__doc__ or "", needs=["ray"])
    records, rounds = (300_000, 1) if options.quick else (1_000_000, 3)
    with tempfile.TemporaryDirectory(prefix="trilith-cluster-") as name, one_node() as address:
        write_log(Path(name), records)
        metrics = medians([measure_round(Path(name), records, address) for _ in range(rounds)])
    finish(options, metrics)


if __name__ == "__main__":
    main()
