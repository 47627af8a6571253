"""Compare eight workers and four shards with one of each, with default settings, on public logs.

    python -m experiments.default_workers [--only JOB...] [--layout LAYOUT] [--json FILE]    (set TRILITH_DATA)
    python -m experiments.default_workers --only globo --after 0.9 --batch-size 16         several active workers

The jobs run on a Ray cluster on this machine, whose coordinator chooses the active workers. `trilith init` writes the jobs
with labels. Each log is trained on as one file, at which workers take turns, and split by user, which they align in
windows. The metrics are progressive. The shares of the examples come from the progress reports.

These logs are sparse, so several workers become active only with small batches. With --after, one worker first trains on
that share of the log with default batches. All runs continue its model, and their log loss covers only the rest.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# These keep Ray on the loopback interface and without idle processes, and must be set before Ray is imported.
os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
os.environ.setdefault("RAY_enable_worker_prestart", "0")
os.environ.setdefault("RAY_prestart_worker_first_driver", "0")

import argparse
import json
import shutil
import sys
import tempfile
import threading
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import yaml
from pyarrow import csv

from benchmarks.harness import Options, check_installed, finish, notify
from benchmarks.scaling.jobs import run_trilith
from benchmarks.soak import one_node
from experiments.streams import data_file
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec

if TYPE_CHECKING:
    from collections.abc import Sequence

    from benchmarks.harness import Figures
    from trilith.worker.metrics.progress import RunProgress

Keys = dict[str, Any]

WORKERS, SHARDS = 8, 4
# The number of files in each layout of a log.
LAYOUTS = {"one-file": 1, "by-user": WORKERS}
USUAL_JOBS = ("globo", "ebnerd", "kuairand")
JOBS = (*USUAL_JOBS, "globo_slates", "globo_recommender")
# Each click gives two examples, so the model becomes old enough for four workers.
_CLICKS = 600_000
# The article that a user did not click is drawn from this many earlier clicks.
_POOL_CLICKS = 20_000
_USER = "user_id"
_GLOBO_CONTEXT = ("click_deviceGroup", "click_os", "click_region", "click_referrer_type")


class Log(NamedTuple):
    """A table in time order, with the names of its time and label columns. A recommender's log has no label."""

    table: pa.Table
    time: str
    label: str | None


class Run(NamedTuple):
    """The final progress of a run, and the share of its examples that each number of active workers trained on."""

    progress: RunProgress
    shares: dict[int, float]


class Start(NamedTuple):
    """The store from which each run continues, with its number of examples and their progressive log loss."""

    store: Path
    examples: int = 0
    log_loss: float = 0.0

    def quality_since(self, progress: RunProgress) -> float:
        """Return the log loss of the examples after this start, or a recommender's HR@10 over all examples."""
        if progress.retrieval:
            return progress.retrieval.hit_rate or np.nan
        total_loss = (progress.log_loss or np.nan) * progress.examples
        return (total_loss - self.log_loss * self.examples) / (progress.examples - self.examples)


def load_log(name: str, clicks: int, *, later: bool) -> Log:
    """Return the log of one of JOBS. Raises FileNotFoundError."""
    if name == "kuairand":
        if later:
            raise FileNotFoundError("KuaiRand has no later weeks")
        table = pq.read_table(data_file("late-labels/video.parquet"))
        return Log(table.sort_by("ts"), "ts", "label")
    if name == "ebnerd":
        folder = "later/ebnerd/validation" if later else "ebnerd"
        table = pq.read_table(data_file(f"{folder}/behaviors.parquet"))
        return Log(table.sort_by("impression_time"), "impression_time", "article_ids_clicked")
    table = csv.read_csv(data_file(f"{'later/' if later else ''}globo/clicks.csv.zst"))
    return _globo_log(name, table.slice(0, clicks))


def _globo_log(name: str, clicks: pa.Table) -> Log:
    """Return Globo's clicks alone, or each with a recently clicked article, as a slate or as two examples."""
    items = clicks["click_article_id"].to_numpy()
    columns: Keys = {"ts": clicks["click_timestamp"], _USER: clicks[_USER]}
    if name == "globo_recommender":
        return Log(pa.table(columns | {"item": items}), "ts", None)

    rng = np.random.default_rng(1)
    rows = np.arange(len(items))
    others = items[rng.integers(np.maximum(rows - _POOL_CLICKS, 0), rows + 1)]
    shown = rng.permuted(np.stack([items, others], axis=1), axis=1)
    is_distinct = items != others
    if name == "globo_slates":
        slates = {"items_shown": shown.tolist(), "items_clicked": items[:, None].tolist()}
        return Log(pa.table(columns | slates).filter(pa.array(is_distinct)), "ts", "items_clicked")

    columns |= {column: clicks[column] for column in _GLOBO_CONTEXT}
    labels = (shown == items[:, None]).astype(np.int8)
    table = pa.table(columns).take(rows[is_distinct].repeat(2))
    table = table.append_column("item", pa.array(shown[is_distinct].ravel()))
    return Log(table.append_column("y", pa.array(labels[is_distinct].ravel())), "ts", "y")


def replace_log(folder: Path, table: pa.Table, name: str, files: int = 1) -> None:
    """Replace the job's input with these records, split by user."""
    shutil.rmtree(folder / "log", ignore_errors=True)
    (folder / "log").mkdir()
    numbers = table[_USER].to_numpy() % files
    for number in range(files):
        part = table.filter(pa.array(numbers == number))
        pq.write_table(part, folder / "log" / f"{name}-{number}.parquet")


def default_job(folder: Path, log: Log) -> Keys:
    """Return the job that `trilith init` writes for a log, or a recommender if the log has no label."""
    job: Keys
    if log.label is None:
        job = {
            "job": "recommender",
            "source": {"format": "parquet"},
            "event_time": {"column": log.time, "unit": "ms"},
            "features": [{"name": name, "kind": "categorical"} for name in (_USER, "item")],
            "model": {"kind": "recommender", "user": _USER, "item": "item"},
        }
    else:
        file = folder / "job.yaml"
        replace_log(folder, log.table, "all")
        run_trilith("init", folder / "log", "--label", log.label, "--time", log.time, "-o", file)
        job = yaml.safe_load(file.read_text())

    job["source"]["path"] = f"{folder}/log/*.parquet"
    # Nothing is served or restored, so frequent model versions and checkpoints would only cost time.
    job["serve"] = {"sync_interval": "1m"}
    job["store"] = {"url": str(folder / "store"), "checkpoint_every": "1h"}
    return job | {"admin": "off", "status_page": "off"}


def train_start(folder: Path, job: Keys, records: pa.Table) -> Start:
    """Train the job with one worker on the first records of its log, if there are any."""
    store = folder / "start"
    store.mkdir()
    if not len(records):
        return Start(store)

    file = folder / "job.yaml"
    outcome = folder / "start.json"
    file.write_text(json.dumps(job))
    replace_log(folder, records, "start")
    run_trilith("train", file, "--no-report", "--json", outcome)
    (folder / "store").replace(store)
    results = json.loads(outcome.read_text())
    return Start(store, results["examples"], results.get("log_loss") or 0.0)


def active_shares(reports: Sequence[RunProgress], first: int) -> dict[int, float]:
    """Return the shares of the examples after `first`, by the workers that were active when they were reported."""
    examples: Counter[int] = Counter()
    before = first
    active = 1
    for report in reports:
        # A job that is stopping has no active workers, and its last examples belong to those that it had.
        active = report.active_workers or active
        if report.examples > before:
            examples[active] += report.examples - before
            before = report.examples
    return {workers: count / examples.total() for workers, count in sorted(examples.items())}


def train(folder: Path, job: Keys, start: Start, address: str, *, workers: int, shards: int) -> Run:
    """Train a copy of the start's model on the Ray cluster at `address`."""
    shutil.rmtree(folder / "store", ignore_errors=True)
    shutil.copytree(start.store, folder / "store")

    # The processes share this machine's CPUs, so they reserve none, and may be slow to start.
    resources = {role: {"num_cpus": 0} for role in ("worker", "shard")}
    job = job | {"cluster": {"start_timeout": "300s", "resources": resources}}
    (folder / "job.yaml").write_text(json.dumps(job))
    counts = ProcessCounts(shards=shards, workers=workers, standbys=0, replicas=0)
    text = JobText.read(folder / "job.yaml", spread=counts)

    reports: list[RunProgress] = []
    with launch_job(text, address, wanted=ResumeSpec(), notify=_log, step=lambda _: None) as run:
        run.monitor(threading.Event(), reports.append)
        progress = run.finish().progress
    return Run(progress, active_shares([*reports, progress], start.examples))


def _log(message: str) -> None:
    sys.stderr.write(f"  {message}\n")


def compare(name: str, folder: Path, job: Keys, start: Start, address: str) -> Figures:
    """Train a job with one worker and with several, and report the change in its quality."""
    single = train(folder, job, start, address, workers=1, shards=1)
    many = train(folder, job, start, address, workers=WORKERS, shards=SHARDS)

    baseline = start.quality_since(single.progress)
    quality = start.quality_since(many.progress)
    ratio = quality / baseline
    metric = "HR@10" if many.progress.retrieval else "log loss"
    shares = ", ".join(f"{workers} for {share:.0%}" for workers, share in many.shares.items())
    notify(
        f"{name}, {many.progress.examples - start.examples:,} examples: "
        f"{metric} {baseline:.5f} -> {quality:.5f} ({ratio - 1:+.2%}); active workers: {shares}; "
        f"{many.progress.idle_workers_reason or 'none was idle at the end'}"
    )
    figures = {f"{name}_share_of_{workers}": share for workers, share in many.shares.items()}
    return {f"{name}_ratio": ratio} | figures


def parse_arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    add = parser.add_argument
    add("--only", nargs="+", choices=JOBS, default=USUAL_JOBS, help="the jobs to train")
    add("--layout", choices=LAYOUTS, help="use only this layout")
    add("--clicks", type=int, default=_CLICKS, help="how many of Globo's first clicks to read")
    add("--after", type=float, default=0.0, metavar="SHARE", help="compare only after this share")
    add("--later", action="store_true", help="use the later weeks, on which no limit was tuned")
    add("--all", action="store_true", help="set train.active_workers: all")
    add("--batch-size", type=int, help="set train.batch_size; smaller batches allow more workers")
    add("--json", type=Path, metavar="FILE", help="write the results to this JSON file")
    arguments = parser.parse_args()
    if not 0 <= arguments.after < 1:
        parser.error("--after must be at least 0 and below 1")
    return arguments


def main() -> None:
    """Run the experiment."""
    arguments = parse_arguments()
    logs: dict[str, Log] = {}
    for name in arguments.only:
        try:
            logs[name] = load_log(name, arguments.clicks, later=arguments.later)
        except FileNotFoundError as error:
            notify(f"{name} is skipped: {error}")
    if not logs:
        return

    check_installed(["ray"])
    settings: Keys = {"active_workers": "all"} if arguments.all else {}
    if arguments.batch_size:
        settings["batch_size"] = arguments.batch_size

    metrics: Figures = {}
    with tempfile.TemporaryDirectory(prefix="trilith-workers-") as root, one_node() as address:
        for name, log in logs.items():
            folder = Path(root, name)
            folder.mkdir()
            job = default_job(folder, log)
            first = int(arguments.after * len(log.table))
            start = train_start(folder, job, log.table[:first])

            job["train"] = job.get("train", {}) | settings
            for layout in [arguments.layout] if arguments.layout else LAYOUTS:
                replace_log(folder, log.table[first:], layout, files=LAYOUTS[layout])
                metrics |= compare(f"{name}_{layout}", folder, job, start, address)
    finish(Options(quick=False, json=arguments.json), metrics)


if __name__ == "__main__":
    main()
