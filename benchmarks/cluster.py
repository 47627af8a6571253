"""Measure the overhead of a Ray cluster compared with a single process.

    python -m benchmarks.cluster [--quick] [--json FILE]      (needs the bench extra)

The job trains DeepFM (26 categorical and 13 numeric features, dimension 16, MLP 256-128) with AdaGrad in batches of 4,096,
and saves a checkpoint every second. It runs in one process, with one worker and one shard, and with two of each.
The three Ray nodes share this machine's cores. The runs alternate, and each rate is measured in the middle of a run.
The output also breaks down each worker's waiting time and the CPU time of each kind of process.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# Before Ray is imported: everything stays on loopback.
os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")

import tempfile
import threading
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import pyarrow as pa
from rich.console import Console
from rich.table import Table

from benchmarks.harness import finish, median, notify, parse_options
from tests.home import use_temporary_home
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.ingest.sources.synthetic import WideStreamSpec, WideSyntheticClicks
from trilith.job import load_job
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.ps.store.resume import ResumeSpec

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from benchmarks.harness import Figures
    from trilith.worker.metrics.progress import RunProgress

PARTITIONS = 2
BATCH = 4_096
# Rates are taken between these shares of the stream: beyond start-up, before the end.
FROM_SHARE, TO_SHARE = 0.2, 0.95
# What Ray calls the processes of the job's actors.
# By what Ray calls a process: after its actor, and after the actor's class during a call.
KINDS = {
    "Worker": ("bench-cluster.worker", "WorkingWorker"),
    "Shard": ("bench-cluster.shard", "JobShardActor"),
    "Coordinator": ("bench-cluster.coordinator", "CoordinatorActor"),
}

JOB = """\
job: bench-cluster
source: {{format: arrow, path: "{folder}/log-*.arrow"}}
event_time: {{column: event_ts_us, unit: us}}
label: {{column: click}}
features:
  - {{name: "I{{1..13}}", kind: numeric, transform: log1p}}
  - {{name: "C{{1..26}}", kind: categorical}}
model: {{kind: deepfm, dim: 16, hidden: [256, 128]}}
tables:
  default:
    optimizer: {{kind: adagrad, learning_rate: 0.05}}
    initializer: {{kind: normal, scale: 0.01}}
dense:
  optimizer: {{kind: adam, learning_rate: 0.001}}
train: {{batch_size: {batch}, active_workers: all, metrics: {{window: null}}}}
serve: {{sync_interval: 1s}}
store: {{url: "{folder}/store", checkpoint_every: 1s}}
cluster: {{replicas: 0, standbys: 0, start_timeout: 300s}}
"""


@dataclass(slots=True)
class Usage:
    """Processor seconds by kind of process, and bytes over loopback, since the processes began."""

    cpu_s: dict[str, float]
    wire_bytes: int


@dataclass(slots=True)
class Watch:
    """Takes the rate between two shares of the stream, and what was used meanwhile."""

    records: int
    begun: tuple[float, int, Usage] | None = None
    ended: tuple[float, int, Usage] | None = None
    stages: dict[str, float] = field(default_factory=dict)

    def record_progress(self, progress: RunProgress) -> None:
        """A progress callback."""
        now_s, examples = time.perf_counter(), progress.examples
        if self.begun is None and examples >= FROM_SHARE * self.records:
            self.begun = (now_s, examples, usage())
        elif self.begun is not None and examples <= TO_SHARE * self.records:
            self.ended = (now_s, examples, usage())

    @property
    def examples_per_s(self) -> float:
        begun, ended = self._ends()
        return (ended[1] - begun[1]) / (ended[0] - begun[0])

    def per_example(self) -> tuple[dict[str, float], float]:
        """Processor seconds by kind, and bytes over loopback."""
        begun, ended = self._ends()
        examples = ended[1] - begun[1]
        before, after = begun[2], ended[2]
        cpu_s = {k: (after.cpu_s[k] - before.cpu_s[k]) / examples for k in after.cpu_s}
        return cpu_s, (after.wire_bytes - before.wire_bytes) / examples

    def _ends(self) -> tuple[tuple[float, int, Usage], tuple[float, int, Usage]]:
        if self.begun is None or self.ended is None:
            raise RuntimeError("the stream is too short to measure a rate; use more records")
        return self.begun, self.ended


def usage() -> Usage:
    """Of all processes of the job there are now."""
    cpu_s = dict.fromkeys((*KINDS, "Ray"), 0.0)
    for process in psutil.process_iter(["name", "cmdline", "cpu_times"]):
        title = " ".join(process.info["cmdline"] or [process.info["name"] or ""])
        times = process.info["cpu_times"]
        if times is None:
            continue
        called = title.removeprefix("ray::")
        kind = next((k for k, names in KINDS.items() if called.startswith(names)), None)
        if kind is None and any(name in title for name in ("raylet", "gcs_server", "/ray/")):
            kind = "Ray"
        if kind is not None:
            cpu_s[kind] += times.user + times.system
    return Usage(cpu_s, psutil.net_io_counters(pernic=True)["lo"].bytes_sent)


def write_log(folder: Path, records: int) -> None:
    """The stream, as one Arrow file for each partition."""
    for number in range(PARTITIONS):
        source = WideSyntheticClicks(WideStreamSpec(records=records // PARTITIONS, seed=number + 1))
        writer: pa.RecordBatchFileWriter | None = None
        for chunk in source.read(source.partitions()[0], 0):
            if writer is None:
                writer = pa.ipc.new_file(str(folder / f"log-{number}.arrow"), chunk.columns.schema)
            writer.write_batch(chunk.columns)
        if writer is not None:
            writer.close()


def run_in_process(job_file: Path, store: Path, records: int) -> float:
    """Examples/s of the job in this process."""
    plan = resolve_plan(load_job(job_file), store=str(store))
    warm_up(plan)
    watch = Watch(records)
    with LocalRun(plan, clock=SystemClock(), serve=False, on_progress=watch.record_progress) as run:
        run.run()
    return watch.examples_per_s


def run_on_cluster(
    job_file: Path, store: Path, address: str, records: int, workers: int, shards: int
) -> Watch:
    """The job on so many workers and shards."""
    spread = ProcessCounts(shards=shards, workers=workers, standbys=0, replicas=0)
    job = JobText.read(job_file, spread=spread, store=str(store))
    watch = Watch(records)
    with launch_job(
        job, address, wanted=ResumeSpec(), notify=_ignore_message, step=_ignore_message
    ) as run:
        poll = run.monitor(threading.Event(), watch.record_progress)
        if poll is not None:
            watch.stages = dict(poll.stages)
        run.finish()
    return watch


@contextmanager
def three_nodes() -> Iterator[str]:
    """A Ray cluster on this machine; its address."""
    from ray.cluster_utils import Cluster

    arguments = {"num_cpus": 8, "include_dashboard": False, "node_ip_address": "127.0.0.1"}
    use_temporary_home()
    cluster = Cluster(initialize_head=True, head_node_args=arguments)
    try:
        for _ in range(2):
            cluster.add_node(num_cpus=8)
        yield cluster.address
    finally:
        cluster.shutdown()


def report_stages(name: str, watch: Watch) -> None:
    """What a worker waits for, and what each kind of process takes of the processor."""
    cpu_s, wire_bytes = watch.per_example()
    table = Table(title=f"{name}: time breakdown", title_justify="left")
    for heading in ("", "share of a worker's time"):
        table.add_column(heading)
    total = sum(watch.stages.values()) or 1.0
    for stage, spent_s in watch.stages.items():
        table.add_row(stage, f"{spent_s / total:.0%}")
    console = Console()
    console.print(table)
    table = Table(title="CPU time per example", title_justify="left")
    for heading in ("processes", "microseconds"):
        table.add_column(heading)
    for kind, spent_s in cpu_s.items():
        table.add_row(kind, f"{1e6 * spent_s:.2f}")
    table.add_row("bytes over loopback", f"{wire_bytes:,.0f}")
    console.print(table)


def measure(folder: Path, records: int, rounds: int) -> Figures:
    """All of it."""
    job_file = folder / "job.yaml"
    job_file.write_text(JOB.format(folder=folder, batch=BATCH))
    notify(f"writing {records:,} records")
    write_log(folder, records)
    local: list[float] = []
    single_runs: list[Watch] = []
    twos: list[Watch] = []
    with three_nodes() as address:
        for number in range(rounds):
            stores = [folder / f"store-{kind}-{number}" for kind in ("local", "1x1", "2x2")]
            local.append(run_in_process(job_file, stores[0], records))
            single_runs.append(run_on_cluster(job_file, stores[1], address, records, 1, 1))
            twos.append(run_on_cluster(job_file, stores[2], address, records, 2, 2))
            notify(
                f"round {number + 1}: {local[-1]:,.0f} examples/s in one process, "
                f"{single_runs[-1].examples_per_s:,.0f} on 1x1, {twos[-1].examples_per_s:,.0f} on 2x2"
            )
    report_stages("1 worker, 1 shard", single_runs[-1])
    report_stages("2 workers, 2 shards", twos[-1])
    cpu_s, wire_bytes = single_runs[-1].per_example()
    base = median(local)
    return {
        "local_examples_per_s": base,
        "cluster_1x1_examples_per_s": median([watch.examples_per_s for watch in single_runs]),
        "cluster_2x2_examples_per_s": median([watch.examples_per_s for watch in twos]),
        "cluster_1x1_vs_local": median(
            [
                w.examples_per_s / local_rate
                for w, local_rate in zip(single_runs, local, strict=True)
            ]
        ),
        "cluster_2x2_vs_local": median(
            [w.examples_per_s / local_rate for w, local_rate in zip(twos, local, strict=True)]
        ),
        "worker_cpu_us_per_example": 1e6 * cpu_s["Worker"],
        "shard_cpu_us_per_example": 1e6 * cpu_s["Shard"],
        "wire_bytes_per_example": wire_bytes,
        **_stage_metrics("1x1", single_runs[-1].stages),
    }


def _stage_metrics(name: str, stages: Mapping[str, float]) -> Figures:
    total = sum(stages.values()) or 1.0
    return {f"stage_{name}_{stage}": spent_s / total for stage, spent_s in stages.items()}


def _ignore_message(message: str) -> None:
    del message


def main() -> None:
    """Run it."""
    options = parse_options(__doc__ or "")
    records, rounds = (200_000, 1) if options.quick else (600_000, 3)
    with tempfile.TemporaryDirectory(prefix="bench-cluster-") as folder:
        metrics = measure(Path(folder), records, rounds)
    finish(options, metrics)


if __name__ == "__main__":
    main()
