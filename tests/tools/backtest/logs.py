"""Small logs and jobs for the tests of `trilith backtest`."""

from __future__ import annotations

import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from trilith.cli.app import app

DAY_S, START_S = 86_400, 1_700_000_000
EXAMPLES, DAYS = 6_000, 6
TIMES_S = START_S + np.arange(EXAMPLES) * (DAYS * DAY_S) // EXAMPLES
ITEM = {"name": "item", "kind": "categorical"}


def log_job(folder, columns, **changes):
    """Write a log of six days with these columns, and return a job file that trains on it."""
    pq.write_table(pa.table({"ts": TIMES_S, **columns}), folder / "log.parquet")
    job = {
        "source": {"format": "parquet", "path": "log.parquet"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "label"},
        "features": [ITEM],
        "train": {"batch_size": 64},
    }
    return write_job(folder, **job | changes)


def short_lived_items():
    """Return columns in which each item lives for seven minutes, and all its examples have one random label."""
    items = np.arange(EXAMPLES) // 5
    return {"item": items, "label": np.random.default_rng(1).integers(0, 2, EXAMPLES)[items]}


def invoke(job, *options):
    return CliRunner().invoke(app, ["backtest", str(job), "--quiet", *map(str, options)])


def backtest(job, *options):
    """Run the command, and return its JSON with the methods by name."""
    file = job.with_name("backtest.json")
    result = invoke(job, "--json", file, *options)
    assert result.exit_code == 0, result.output
    found = json.loads(file.read_text())
    assert found["verdict"] in result.output
    return found | {"methods": {method["name"]: method for method in found["methods"]}}
