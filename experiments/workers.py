"""Model quality by the number of workers.

Globo.com's clicks are split by user into 32 files that cover the same three days, like the partitions of a topic. Each job has
two shards, and all its workers are active, as threads of one process. The PyTorch module needs the extra `torch`.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from experiments.finding import Effort, Finding, Table, change, each, mean
from experiments.plots import panels, plot_curve
from experiments.streams import DAY_S, TIME, job_of, news, times_s
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job.planner import resolve_plan
from trilith.job.schema.job_file import load_job

# Plain logistic regression is left out, because it does no better than a coin on this data.
MODELS: dict[str, dict[str, Any]] = {
    "FM": {"model": {"kind": "fm"}},
    "DeepFM with statistics": {"model": {"kind": "deepfm"}, "statistics": "auto"},
    "PyTorch module with statistics": {
        "model": {"kind": "torch", "module": "rankers:DeepFm"},
        "statistics": "auto",
    },
}
# Workers and shards.
ONE_PROCESS = (1, 1)
SETUPS = (ONE_PROCESS, *((workers, 2) for workers in (1, 2, 8, 32)))
PARTITIONS, DAYS = 32, 3
RANKERS = Path(__file__).resolve().parents[1] / "examples" / "rankers.py"


def run(model: str, setup: tuple[int, int], seed: int, part: int) -> float:
    """Return the progressive log loss of one job."""
    records = news(seed, part)
    records = records[: int(np.searchsorted(times_s(records), DAYS * DAY_S))]
    # A click and its negative are one slate. Otherwise the statistics of the second would reveal the first one's label.
    log = pa.Table.from_batches([records]).append_column(
        "slate", pa.array(np.arange(len(records)) // 2)
    )
    users = np.unique(log["user_id"].to_numpy(), return_inverse=True)[1]
    job = {
        **job_of(records, {}),
        **MODELS[model],
        "job": "workers",
        "source": {"format": "parquet", "path": "part-*.parquet"},
        "event_time": {"column": TIME, "unit": "us"},
        "train": {
            "workers": setup[0],
            "active_workers": "all",
            "shards": setup[1],
            "seed": seed,
            "metrics": {"impression": "slate"},
        },
        "admin": "off",
        "status_page": "off",
    }
    with tempfile.TemporaryDirectory(prefix="trilith-workers-") as made:
        folder = Path(made)
        for number in range(PARTITIONS):
            own = log.filter(pa.array(users % PARTITIONS == number))
            pq.write_table(own, folder / f"part-{number:02}.parquet")
        shutil.copy(RANKERS, folder)
        (folder / "job.yaml").write_text(json.dumps(job))
        with LocalRun(
            resolve_plan(load_job(folder / "job.yaml")), clock=SystemClock(), serve=False
        ) as local:
            return float(local.run().log_loss or np.nan)


def find(effort: Effort) -> Finding:
    import_module("torch")
    part = effort.of(1_024, 32, 4)
    for seed in effort.seeds:
        news(seed, part)
    found = each(run, list(MODELS), SETUPS, effort.seeds, [part])[..., 0]
    counts = [workers for workers, _ in SETUPS[1:]]
    figure, [changes] = panels(["log loss against one worker, %"], "workers")
    rows = []
    for name, (alone, single, *several) in zip(MODELS, found, strict=True):
        relative = [change(values, single) for values in (single, *several)]
        plot_curve(changes, [*map(str, counts)], relative, name)
        rows.append((name, mean(alone, 3), mean(single, 3), *relative[1:]))
    headings = (
        "",
        "one process",
        "1 worker, 2 shards",
        *(f"{count} workers" for count in counts[1:]),
    )
    return Finding([Table(headings, rows)], figure)
