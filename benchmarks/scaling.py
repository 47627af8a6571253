"""Measure training speed, CPU time, memory and log loss by workers and shards, in one process and on Ray.

    python -m benchmarks.scaling                                 all default rows, on a synthetic log
    python -m benchmarks.scaling core-1x1 local-2x1              only these rows
    python -m benchmarks.scaling ray-8x2-statistics --log FOLDER
    python -m benchmarks.scaling local-1x1 ray-8x2 --examples 3000000    long enough to activate eight workers
    python -m benchmarks.scaling core-1x1 local-2x1 --rounds 5 --after 530000 --examples 930000 --batch-size 4096

A row is one command that trains on the whole log:

    local-WxS   `trilith train` with W workers and S shards in one process
    core-WxS    the same, confined to one core
    ray-WxS     the same on a one-node Ray cluster on this machine, with the store that a cluster needs

The suffix -statistics adds `statistics: auto`. Jobs use default settings, without the admin service and the status page,
and with about 16 metrics windows. The synthetic log is that of benchmarks.interactions, with 10 ID columns.

examples_per_s, cpu_us: the speed, and the CPU microseconds per example, during the training time that the command reports.
On Ray, that time begins when the shards are ready, so it can include the end of the workers' startup.
startup_cpu_s: the CPU seconds before and after that time. total_cpu_us and total_s include startup and shutdown.
peak_mb: the highest sampled memory. active: the most workers that were active at once.
log_loss: the progressive log loss. late_log_loss: the same in the last quarter of the metrics windows.
CPU time and memory cover all processes, including Ray's. Starting the cluster itself is not counted.

A young model has one active worker, and DeepFM's batches grow to 4,096 only after 2 million examples. To measure a mature
job quickly, --after trains each kind of job once, and every row resumes from a copy of that store. --rounds alternates the rows.
The report ends with the median ratio of each row's speed to that of the first row with the same statistics. Resuming and
stopping take about a second on any number of cores, so with --after, the steady ratio subtracts one short run of each row.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import sys
import tempfile
import time
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.parquet as pq

from benchmarks.harness import check_installed, notify
from benchmarks.interactions import LABEL, TIME, click_log
from benchmarks.usage import Usage
from tests.home import use_temporary_home

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from benchmarks.harness import Figures
    from trilith.base.arrays import F64

_JOBS = (
    "core-1x1",
    "local-1x1",
    "local-1x2",
    "local-2x1",
    "local-8x2",
    "ray-1x1",
    "ray-2x1",
    "ray-8x2",
)
ROWS = tuple(job + suffix for job in _JOBS for suffix in ("", "-statistics"))
QUICK_ROWS = ("core-1x1", "local-2x2-statistics", "ray-2x1")
EXAMPLES, QUICK_EXAMPLES, _WARM_UP_EXAMPLES = 2_000_000, 20_000, 5_000
# Two full batches for each of two workers.
_SHORT_EXAMPLES = 16_384
_PARTITIONS, _WINDOWS, _TIMEOUT_S = 8, 16, 3_600.0
# The columns of the report, with their decimal places.
_COLUMNS = {
    "examples_per_s": 0,
    "cpu_us": 1,
    "total_cpu_us": 1,
    "startup_cpu_s": 1,
    "total_s": 1,
    "peak_mb": 0,
    "active": 0,
    "log_loss": 5,
    "late_log_loss": 5,
}


@dataclass(frozen=True, slots=True)
class Row:
    """One command to measure. `start` is a store from which it resumes."""

    name: str
    runner: str
    workers: int = 1
    shards: int = 1
    statistics: bool = False
    batch_size: int | None = None
    start: Path | None = None


def parse_row(name: str) -> Row:
    """Return the row with this name. Raises ArgumentTypeError."""
    if found := re.fullmatch(r"(local|core|ray)-([1-9]\d*)x([1-9]\d*)(-statistics)?", name):
        return Row(name, found[1], int(found[2]), int(found[3]), bool(found[4]))
    raise argparse.ArgumentTypeError(f"unknown row {name}; examples are {', '.join(QUICK_ROWS)}")


def write_log(folder: Path, examples: int) -> Path:
    """Write a log with 8 partitions, 10 ID columns and 10,000 events per second, and return its folder."""
    log = click_log(examples, ids=10, counts=0)
    for number in range(min(_PARTITIONS, examples)):
        partition = log.take(np.arange(number, examples, _PARTITIONS))
        pq.write_table(partition, folder / f"part-{number}.parquet")
    return folder


def id_columns(log: Path) -> list[str]:
    """Return the names of all columns except the time and the label."""
    names = pq.read_schema(min(log.glob("*.parquet"))).names
    return [name for name in names if name not in (TIME, LABEL)]


def span_s(log: Path) -> int:
    """Return the seconds between the log's first and last event."""
    times = [pq.read_table(file, columns=[TIME])[TIME].to_numpy() for file in log.glob("*.parquet")]
    return int(np.ptp(np.concatenate(times)))


@contextmanager
def ray_cluster(rows: Sequence[Row]) -> Iterator[str]:
    """Start one Ray node with enough logical CPUs for each of the rows, and yield its address."""
    from tests.ray_cluster import add_head  # isort: skip  # configures Ray, so it comes first
    from ray.cluster_utils import Cluster

    # Ray would start an idle process for each logical CPU, which would distort memory and startup time.
    os.environ |= {"RAY_enable_worker_prestart": "0", "RAY_prestart_worker_first_driver": "0"}
    cluster = Cluster()
    try:
        add_head(cluster, num_cpus=1 + max(row.workers + row.shards for row in rows))
        yield cluster.address
    finally:
        cluster.shutdown()


def command_of(row: Row, log: Path, model: str, result: Path) -> list[str]:
    """Return the command of a row. Its job file and store are in the folder of `result`."""
    job: dict[str, Any] = {
        "job": "scaling",
        "source": {"format": "parquet", "path": str(log / "*.parquet")},
        "event_time": {"column": TIME, "unit": "s"},
        "label": {"column": LABEL},
        "features": [{"name": name, "kind": "categorical"} for name in id_columns(log)],
        "model": {"kind": model},
        "train": {"metrics": {"window": f"{span_s(log) // _WINDOWS + 1}s"}},
        "admin": "off",
        "status_page": "off",
    }
    size = {"workers": row.workers, "shards": row.shards}
    job.setdefault("cluster" if row.runner == "ray" else "train", {}).update(size)
    if row.runner == "ray" or row.start:
        job["store"] = {"url": str(result.with_name("store"))}
    if row.batch_size:
        job["train"]["batch_size"] = row.batch_size
    if row.statistics:
        job["statistics"] = "auto"
    file = result.with_name("job.yaml")
    file.write_text(json.dumps(job))
    command = [sys.executable, "-m", "trilith", "train", str(file), "--no-report"]
    command += "--json", str(result)
    if row.runner == "core":
        return ["taskset", "-c", str(max(os.sched_getaffinity(0))), *command]
    return command


def training_start_s(output: str) -> float:
    """Return the Unix time at which training began, from the last progress line of `trilith train`."""
    lines = [json.loads(line) for line in output.splitlines() if '"elapsed_s"' in line]
    return float(datetime.fromisoformat(lines[-1]["at"]).timestamp() - lines[-1]["elapsed_s"])


def measure(row: Row, log: Path, model: str, *flags: str) -> Figures:
    """Run a row's command with these further flags, and return its metrics."""
    with tempfile.TemporaryDirectory(prefix="trilith-") as folder:
        file = Path(folder, "result.json")
        if row.start:
            shutil.copytree(row.start, file.with_name("store"))
        command = [*command_of(row, log, model, file), *flags]
        usage, started_s = Usage(), time.monotonic()
        output = usage.run(command, _TIMEOUT_S)
        total_s, result = time.monotonic() - started_s, json.loads(file.read_text())
    began_s, windows = training_start_s(output), result["windows"]
    late = windows[3 * len(windows) // 4 :]
    late_examples = sum(window["examples"] for window in late)
    # The job logs this only if some workers are idle at some time.
    active = re.findall(r"active workers: (\d+)", output)
    examples = result["examples"] - result["examples_before"]
    cpu_s = usage.cpu_s(began_s, began_s + result["elapsed_s"])
    return {
        "examples": examples,
        "examples_per_s": examples / result["elapsed_s"],
        "cpu_us": 1e6 * cpu_s / examples,
        "total_cpu_us": 1e6 * usage.cpu_s() / examples,
        "startup_cpu_s": usage.cpu_s() - cpu_s,
        "total_s": total_s,
        "peak_mb": usage.peak_bytes / 1e6,
        "active": max(map(int, active), default=row.workers),
        "log_loss": result["log_loss"],
        "late_log_loss": sum(window["log_loss"] * window["examples"] for window in late)
        / late_examples,
    }


def warm_up(rows: Sequence[Row], log: Path, model: str) -> None:
    """Run each kind of job briefly, so that compiling its kernels does not count as startup."""
    kinds = {(row.statistics, row.shards > 1): row for row in rows}
    for row in kinds.values():
        local = replace(row, runner="local", workers=1)
        measure(local, log, model, "--max-examples", str(_WARM_UP_EXAMPLES))


def resumed_row(row: Row, log: Path, model: str, examples: int, folder: Path) -> Row:
    """Return a row that resumes after this many examples. Rows of one kind share a store within `folder`."""
    result = folder / f"start-{row.shards}-{row.statistics}" / "result.json"
    row = replace(row, start=result.with_name("store"))
    if not result.exists():
        notify(f"training {row.name} on the first {examples:,} examples")
        result.parent.mkdir()
        command = command_of(replace(row, runner="local", workers=1), log, model, result)
        Usage().run([*command, "--max-examples", str(examples)], _TIMEOUT_S)
    return row


def report_ratios(title: str, rows: Sequence[Row], speeds: F64) -> None:
    """Report each row's speed relative to the first row with the same statistics. speeds: float64[rounds, rows]."""
    for at, row in enumerate(rows):
        first = [other.statistics for other in rows].index(row.statistics)
        if first < at:
            low, median, high = np.quantile(speeds[:, at] / speeds[:, first], (0, 0.5, 1))
            pair = f"{row.name} to {rows[first].name}"
            notify(f"{pair}, {title}: {median:.2f} ({low:.2f} to {high:.2f})")


def measure_all(rows: Sequence[Row], log: Path, model: str, out: Path | None, *flags: str) -> F64:
    """Measure and report the rows in order, and return their examples and seconds (float64[2, rows]).

    Ray runs only during its own rows.
    """
    notify(f"{'':22}" + "".join(f"{name:>15}" for name in _COLUMNS))
    results, work = [], []
    for is_on_ray, group in groupby(rows, lambda row: row.runner == "ray"):
        with ray_cluster(rows) if is_on_ray else nullcontext() as address:
            for row in group:
                cluster = ("--cluster", address) if address else ()
                found = measure(row, log, model, *flags, *cluster)
                cells = (f"{found[name]:15,.{places}f}" for name, places in _COLUMNS.items())
                notify(f"{row.name:22}" + "".join(cells))
                results.append({"row": row.name, **found})
                work.append((found["examples"], found["examples"] / found["examples_per_s"]))
                if out is not None:
                    out.parent.mkdir(parents=True, exist_ok=True)
                    out.write_text(json.dumps(results, indent=2) + "\n")
    return np.array(work).T


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.scaling",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add, data = parser.add_argument, parser.add_mutually_exclusive_group()
    add("rows", nargs="*", type=parse_row, metavar="ROW", help=f"default: {' '.join(ROWS)}")
    data.add_argument(
        "--log",
        type=Path,
        metavar="FOLDER",
        help=f"Parquet partitions with integer ID columns, {TIME} (seconds) and the label {LABEL}",
    )
    data.add_argument("--examples", type=int, help=f"size of the synthetic log ({EXAMPLES:,})")
    add("--model", default="deepfm", metavar="KIND", help="Trilith's model.kind (deepfm)")
    add("--batch-size", type=int, help="train.batch_size (the model's default)")
    add("--after", type=int, metavar="EXAMPLES", help="measure only the examples after these")
    add("--rounds", type=int, default=1, help="how often to measure each row (1)")
    add("--no-warm-up", action="store_true", help="assume that the kernels are compiled")
    add("--quick", action="store_true", help="run a smoke test; its results are unreliable")
    add("--json", type=Path, metavar="FILE", help="write the results to this JSON file")
    options = parser.parse_args()
    rows = options.rows or [*map(parse_row, QUICK_ROWS if options.quick else ROWS)]
    rows = [replace(row, batch_size=options.batch_size) for row in rows]
    if options.log and not any(options.log.glob("*.parquet")):
        parser.error(f"{options.log} has no *.parquet files")
    check_installed(sorted({row.runner for row in rows} & {"ray"}))
    use_temporary_home()
    os.environ["TRILITH_LOG"] = "json"
    with tempfile.TemporaryDirectory(prefix="trilith-") as folder:
        examples = options.examples or (QUICK_EXAMPLES if options.quick else EXAMPLES)
        log = options.log.resolve() if options.log else write_log(Path(folder), examples)
        if not options.no_warm_up:
            notify("compiling kernels")
            warm_up(rows, log, options.model)
        if options.after:
            rows = [
                resumed_row(row, log, options.model, options.after, Path(folder)) for row in rows
            ]
        work = measure_all(rows * options.rounds, log, options.model, options.json)
        counts, seconds = work.reshape(2, options.rounds, -1)
        report_ratios("whole", rows, counts / seconds)
        if options.after:
            notify("short runs, which measure the time to resume and stop")
            limit = "--max-examples", str(options.after + _SHORT_EXAMPLES)
            few, fixed_s = measure_all(rows, log, options.model, None, *limit)
            report_ratios("steady", rows, (counts - few) / (seconds - fixed_s))


if __name__ == "__main__":
    main()
