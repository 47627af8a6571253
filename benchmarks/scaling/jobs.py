"""Prepare the default jobs: write a seeded log, and train on its first part."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
import pyarrow.parquet as pq
import yaml

from benchmarks.interactions import EVENTS_PER_S, LABEL, TIME, click_log
from benchmarks.peers.ranker import ranker_job
from benchmarks.peers.ranker.log import ranker_log
from benchmarks.scaling.replay import TraceError

if TYPE_CHECKING:
    from pathlib import Path

# The examples that a job trains on beforehand, and those of a run with up to eight workers.
JOBS = {
    "fm": (2_100_000, 786_432),
    "deepfm": (530_000, 262_144),
    "init": (530_000, 196_608),
    "slates": (100_000, 160_000),
    "recommender": (130_000, 60_000),
    "feed": (20_000, 40_000),
    "ranker": (16_000, 64_000),
    "torch": (16_384, 65_536),
}
# The two rankers take minutes for each shape, so they run only on request.
USUAL_JOBS = [name for name in JOBS if name not in ("ranker", "torch")]
LAYOUTS = ("by-user", "by-time", "one-file")
_MOST_WORKERS, _FILES, _ROW_GROUP = 32, 16, 65_536
_TOPICS, _ITEMS_PER_TOPIC, _SLATE = 50, 400, 10
_HISTORY = 30


class LogOptions(NamedTuple):
    """The measured part of a log. rate: Examples per second of event time. length: A factor on its size."""

    layout: str
    format: str
    rate: float
    length: float


def run_trilith(*arguments: object) -> None:
    """Run the `trilith` command. Raises TraceError with its output if it fails."""
    command = [sys.executable, "-m", "trilith", *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise TraceError(f"trilith {arguments[0]} failed:\n{result.stdout}{result.stderr}")


def prepare(name: str, file_format: str, folder: Path) -> None:
    """Fill a folder with job.yaml, its store and the rest of its log, unless an earlier call has."""
    if (folder / "rest.parquet").exists():
        return
    shutil.rmtree(folder / "store", ignore_errors=True)
    before, measured = JOBS[name]
    examples = before + measured * _MOST_WORKERS // 8
    is_table = name in ("fm", "deepfm", "init")
    if name == "ranker":
        log = ranker_log(examples)
    elif name == "torch":
        log = torch_log(examples)
    else:
        log = click_log(examples, ids=10, counts=0) if is_table else _site_log(name, examples)
    cut = len(log) * before // examples
    _replace_log(folder, {"first": log[:cut]}, file_format)
    file = folder / "job.yaml"
    job: dict[str, Any]
    if name in ("init", "slates"):
        label = LABEL if is_table else "items_clicked"
        run_trilith("init", folder / "log", "--label", label, "--time", TIME, "-o", file, "--force")
        job = yaml.safe_load(file.read_text())
    elif name == "ranker":
        job = ranker_job(file_format)
    elif name == "torch":
        job = _torch_job(file_format)
    else:
        ids = [column for column in log.column_names if column not in (TIME, LABEL, "position")]
        recommender = {"kind": "recommender", "user": "user_id", "item": "item_id"}
        job = {
            "job": name,
            "source": {"format": file_format},
            "event_time": {"column": TIME, "unit": "s"},
            "features": [{"name": column, "kind": "categorical"} for column in ids],
            "model": {"kind": name} if is_table else recommender,
        }
        if LABEL in log.column_names:
            job["label"] = {"column": LABEL}
    job["source"]["path"] = f"log/*.{file_format}"
    job["store"] = {"url": "store", "checkpoint_every": "1h"}
    file.write_text(json.dumps(job | {"admin": "off", "status_page": "off"}))
    run_trilith("train", file, "--no-report")
    pq.write_table(log[cut:], folder / "rest.parquet", use_dictionary=False)


def torch_log(examples: int) -> pa.Table:
    """Return a click log with a user, an item, eight further ID columns and the user's history."""
    site = _site_log("feed", examples)
    users, items = site["user_id"].to_numpy(), site["item_id"].to_numpy()
    histories = items[(_HISTORY * users[:, None] + np.arange(_HISTORY)) % examples]
    clicks = click_log(examples, ids=10, counts=0).drop_columns(["C9", "C10"])
    columns: dict[str, Any] = {name: clicks[name] for name in clicks.column_names}
    return pa.table(columns | {"user_id": users, "item_id": items, "history": list(histories)})


def _torch_job(file_format: str) -> dict[str, Any]:
    ids = ["user_id", "item_id", *(f"C{number}" for number in range(1, 9))]
    history = {"name": "history", "kind": "sequence", "of": "item_id", "last": _HISTORY}
    if file_format == "csv":
        history["separator"] = "|"
    module = "benchmarks.scaling.torch_ranker:Ranker"
    return {
        "job": "torch",
        "source": {"format": file_format},
        "event_time": {"column": TIME, "unit": "s"},
        "label": {"column": LABEL},
        "features": [*({"name": column, "kind": "categorical"} for column in ids), history],
        "model": {"kind": "torch", "module": module, "dim": 32, "device": "cpu", "threads": 1},
        "train": {"batch_size": 1_024},
    }


def write_measured_log(folder: Path, options: LogOptions, workers: int) -> int:
    """Replace a prepared job's input with enough new records for these workers, and return their examples."""
    with pq.ParquetFile(folder / "rest.parquet") as rest:
        size = int(options.length * rest.metadata.num_rows * max(workers, 8) / _MOST_WORKERS)
        log = pa.Table.from_batches([next(rest.iter_batches(max(1, size)))])
    times = log[TIME].to_numpy()
    times = times[0] + (times - times[0]) * EVENTS_PER_S / options.rate
    log = log.set_column(0, TIME, pa.array(times))
    rows = np.arange(len(log))
    if options.layout == "by-user":
        users = log["user_id"].to_numpy() if "user_id" in log.column_names else rows
        files = users % max(_FILES, workers)
    else:
        files = rows * (_FILES if options.layout == "by-time" else 1) // len(log)
    parts = {f"part-{file:02}": log.filter(pa.array(files == file)) for file in np.unique(files)}
    _replace_log(folder, parts, options.format)
    return len(log) * (_SLATE if "items_shown" in log.column_names else 1)


def _replace_log(folder: Path, parts: dict[str, pa.Table], file_format: str) -> None:
    shutil.rmtree(folder / "log", ignore_errors=True)
    (folder / "log").mkdir(parents=True)
    for name, part in parts.items():
        file = folder / "log" / f"{name}.{file_format}"
        if file_format == "parquet":
            pq.write_table(part, file, row_group_size=_ROW_GROUP)
            continue
        columns: list[Any] = part.columns
        for at, column in enumerate(columns):
            if pa.types.is_list(column.type):
                columns[at] = pc.binary_join(column.cast(pa.list_(pa.string())), "|")
        pyarrow.csv.write_csv(pa.table(columns, names=part.column_names), file)


def _site_log(name: str, examples: int) -> pa.Table:
    """Return the log of a site whose users each prefer one topic. Popularity within a topic follows Zipf's law."""
    rng = np.random.default_rng(1)
    shown, preferred_share = (1, 0.8) if name == "recommender" else (_SLATE, 0.3)
    requests = np.arange(examples) // shown
    users = rng.integers(1_000 if name == "slates" else 30_000, size=examples)[requests]
    is_preferred = rng.random(examples) < preferred_share
    topics = np.where(is_preferred, users % _TOPICS, rng.integers(_TOPICS, size=examples))
    ranks = ((_ITEMS_PER_TOPIC + 1) ** rng.random(examples)).astype(np.int64) - 1
    items = topics * _ITEMS_PER_TOPIC + ranks
    appeal = rng.normal(-3, 0.7, _TOPICS * _ITEMS_PER_TOPIC)
    clicks = rng.logistic(size=examples) < appeal[items] + 1.5 * is_preferred
    columns: dict[str, Any] = {TIME: 1.7e9 + requests * shown / EVENTS_PER_S, "user_id": users}
    if name == "slates":
        columns["device"] = np.char.add("device-", (users % 3).astype(str))
        columns = {key: values[::shown] for key, values in columns.items()}
        columns["items_shown"] = list(items.reshape(-1, shown))
        columns["items_clicked"] = np.split(items[clicks], clicks.cumsum()[shown - 1 : -1 : shown])
    else:
        columns["item_id"] = items
    if name == "feed":
        columns |= {LABEL: clicks.astype(np.int8), "position": np.arange(examples) % shown}
    return pa.table(columns)
