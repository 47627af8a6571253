"""Time `trilith compare --all` on eight configurations against eight runs of `trilith train`.

    python -m benchmarks.compare [--quick] [--json FILE] [--models logistic,fm]

The data is a Parquet click log with 26 categorical and 13 numeric features. Jobs use defaults except for the compared setting.
Both commands may use all CPUs, and times include startup. Neither compares the live model with a frozen one.
The benchmark fails unless each configuration has the same digest in both commands.

compare_vs_single_MODEL: wall time of the comparison relative to the eight runs. compare_vs_single: the same for all three models.
compare_vs_single_processor: the same in CPU time, which is also valid on a busy machine.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.parquet as pq

from benchmarks.harness import Options, finish, notify
from trilith.ingest.sources.datasets.synthetic import WideStreamSpec, WideSyntheticClicks

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.base.arrays import F64

# Of the log, and how many of them a model learns from: some seconds each.
RECORDS, QUICK_RECORDS = 500_000, 10_000
EXAMPLES = {"logistic": 500_000, "fm": 500_000, "deepfm": 50_000}
EIGHT = [0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.7, 1.0]
# By model: its section, the key that is varied, and its values.
MODELS: dict[str, tuple[dict[str, Any], str, list[Any]]] = {
    "logistic": (
        {
            "model": {"kind": "logistic"},
            "tables": {"default": {"optimizer": {"kind": "ftrl", "alpha": 0.1}}},
        },
        "tables.default.optimizer.alpha",
        EIGHT,
    ),
    "fm": ({"model": {"kind": "fm", "dim": 4}}, "model.dim", [1, 2, 3, 4, 5, 6, 7, 8]),
    "deepfm": (
        {
            "model": {"kind": "deepfm", "dim": 4, "hidden": [32, 16]},
            "dense": {"optimizer": {"kind": "adagrad", "learning_rate": 0.01}},
        },
        "dense.optimizer.learning_rate",
        [value / 10 for value in EIGHT],
    ),
}


def write_log(file: Path, records: int) -> None:
    """The records as one Parquet file."""
    source = WideSyntheticClicks(WideStreamSpec(records=records))
    writer: pq.ParquetWriter | None = None
    for chunk in source.read(source.partitions()[0], 0):
        writer = writer or pq.ParquetWriter(str(file), chunk.columns.schema)
        writer.write_batch(chunk.columns)
    if writer is not None:
        writer.close()


def write_job(file: Path, sections: dict[str, Any], key: str = "", value: Any = None) -> Path:
    """A job over the log, with a value of its own at a key."""
    job: dict[str, Any] = {
        "job": file.stem,
        "source": {"format": "parquet", "path": "log.parquet"},
        "event_time": {"column": "event_ts_us", "unit": "us"},
        "label": {"column": "click"},
        "features": [
            {"name": "C{1..26}", "kind": "categorical"},
            {"name": "I{1..13}", "kind": "numeric"},
        ],
        "train": {"metrics": {"frozen": None}},
        **json.loads(json.dumps(sections)),
    }
    here = job
    *way, last = key.split(".")
    for name in way:
        here = here[name]
    if last:
        here[last] = value
    file.write_text(json.dumps(job))
    return file


def trilith(*arguments: object) -> None:
    """Run a command to its end."""
    command = [sys.executable, "-m", "trilith", *map(str, arguments), "--quiet", "--no-report"]
    subprocess.run(command, check=True, capture_output=True, timeout=1_200)


def cost(*arguments: object) -> F64:
    """Seconds that a command took, and seconds of processor: float64[2]."""
    began = os.times()
    trilith(*arguments)
    ended = os.times()
    spent_s = ended.children_user + ended.children_system
    spent_s -= began.children_user + began.children_system
    return np.array([ended.elapsed - began.elapsed, spent_s])


def measure(folder: Path, model: str, examples: int) -> tuple[F64, F64]:
    """What the comparison takes, and the runs one after another; see cost()."""
    sections, key, values = MODELS[model]
    job, found = write_job(folder / f"{model}.yaml", sections), folder / "found.json"
    vary = f"{key}={','.join(map(str, values))}"
    wanted = ("--digest", "--json", found, "--max-examples", examples)
    compared = cost("compare", job, "--vary", vary, "--all", *wanted)
    digests = {
        setting["changes"][key]: setting["alone"]["digest"]
        for setting in json.loads(found.read_text())["settings"]
    }
    alone = np.zeros(2)
    for value in values:
        write_job(job, sections, key, value)
        alone += cost("train", job, *wanted)
        if json.loads(found.read_text())["digest"] != digests[value]:
            raise RuntimeError(f"{model}, {key}={value}: the model differs from a standalone run")
    notify(
        f"{model:10} compared {compared[0]:6.1f} s ({compared[1]:.1f} s CPU), separate runs {alone[0]:6.1f} s "
        f"({alone[1]:.1f})"
    )
    return compared, alone


def main() -> None:
    """Measure and report."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--quick",
        action="store_true",
        help="run a smaller version as a smoke test; its results are unreliable",
    )
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="write the results to this JSON file"
    )
    parser.add_argument("--models", default=",".join(MODELS), help="comma-separated models to run")
    options = parser.parse_args()
    metrics: Figures = {}
    totals = np.zeros((2, 2))
    with tempfile.TemporaryDirectory(prefix="trilith-") as name:
        folder = Path(name)
        write_log(folder / "log.parquet", QUICK_RECORDS if options.quick else RECORDS)
        for model in options.models.split(","):
            warm_up = write_job(folder / "warm-up.yaml", MODELS[model][0])
            trilith("train", warm_up, "--max-examples", 1_000)
            examples = QUICK_RECORDS if options.quick else EXAMPLES[model]
            both = np.array(measure(folder, model, examples))
            metrics[f"compare_vs_single_{model}"] = float(both[0, 0] / both[1, 0])
            totals += both
    found = (totals[0] / totals[1]).tolist()
    metrics["compare_vs_single"], metrics["compare_vs_single_processor"] = found
    finish(Options(options.quick, options.json), metrics)


if __name__ == "__main__":
    main()
