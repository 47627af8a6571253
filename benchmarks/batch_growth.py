"""Compare the log loss of the growing default batches of large layers with that of batches that stay at 128.

    python -m benchmarks.batch_growth [--quick] [--json FILE]      (takes about ten minutes)

A DCN-v2 module with 10 million dense weights and default optimizers trains once on KuaiRand-Pure, in time order. It
predicts `long_view` from five ID features. TRILITH_DATA must contain kuairand/val.parquet and kuairand/test.parquet.

loss_ratio_from_N: the ratio of the progressive log losses, from record N to record 2 N or the end of the log.
loss_ratio: the same over the whole log.
speed: the ratio of the examples per CPU second.
"""

from __future__ import annotations

import importlib
import json
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from benchmarks.click_sets import DATA
from benchmarks.harness import finish, notify, parse_options
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.base.arrays import F32, F64
    from trilith.job.plan import Plan
    from trilith.model.batch import Batch

torch: Any = importlib.import_module("torch")
nn = torch.nn

_FILES = [DATA / "kuairand" / f"{part}.parquet" for part in ("val", "test")]
_IDS = ["user_id", "video_id", "author_id", "tag", "tab"]
_CROSS_RANK = 32
_HIDDEN = 3_072
# Both runs have the same batches up to this record.
_FIRST_GROWTH = 1 << 14
_QUICK_RECORDS = _FIRST_GROWTH + 1_024


class Ranker(nn.Module):  # type: ignore[misc,name-defined]  # PyTorch is optional
    """DCN-v2 (Wang et al. 2021) with two low-rank cross layers and two hidden layers."""

    def __init__(self, shapes: Any) -> None:
        super().__init__()
        width = len(shapes.ids) * shapes.dim
        self.cross = nn.ModuleList(
            nn.Sequential(nn.Linear(width, _CROSS_RANK, bias=False), nn.Linear(_CROSS_RANK, width))
            for _ in range(2)
        )
        hidden = nn.Linear(width, _HIDDEN), nn.ReLU(), nn.Linear(_HIDDEN, _HIDDEN), nn.ReLU()
        self.mlp = nn.Sequential(*hidden, nn.Linear(_HIDDEN, 1))

    def forward(self, x: Any) -> Any:
        inputs = crossed = x.flat
        for layer in self.cross:
            crossed = inputs * layer(crossed) + crossed
        return self.mlp(crossed)[:, 0]


class Run(NamedTuple):
    """Each example's log loss before the model trained on it, and the CPU time of the run."""

    losses: F64
    cpu_s: float


def _read_log() -> pa.Table:
    log = pa.concat_tables(
        pq.read_table(file, columns=[*_IDS, "time_ms", "long_view"]) for file in _FILES
    )
    log = log.sort_by([(name, "ascending") for name in ("time_ms", "user_id", "video_id")])
    times_s = pc.divide(log["time_ms"].cast(pa.float64()), 1_000.0)
    return log.select([*_IDS, "long_view"]).append_column("ts", times_s)


def _plan(log: Path) -> Plan:
    job = {
        "job": "ranker",
        "source": {"format": "parquet", "path": str(log)},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "long_view"},
        "features": [{"name": name, "kind": "categorical"} for name in _IDS],
        "model": {
            "kind": "torch",
            "module": "benchmarks.batch_growth:Ranker",
            "dim": 16,
            "threads": 1,
        },
        "train": {"seed": 0, "metrics": {"frozen": None}},
        "admin": "off",
        "status_page": "off",
    }
    return resolve_plan(parse_job(json.dumps(job)))


def _without_growth(plan: Plan) -> Plan:
    """Return the plan with batches that only ramp up to their first full size."""
    assert plan.train.growth is not None  # noqa: S101  # the layers are large
    growth = plan.train.growth._replace(mature_size=None)
    return replace(plan, train=replace(plan.train, growth=growth))


def _train(plan: Plan) -> Run:
    losses = []

    def record_losses(_records: object, batch: Batch, probabilities: F32) -> None:
        assert batch.labels is not None  # noqa: S101  # the job has a label
        positive = probabilities.astype(np.float64).clip(1e-7, 1 - 1e-7)
        losses.append(-np.log(np.where(batch.labels > 0, positive, 1 - positive)))

    began_s = time.process_time()
    with LocalRun(plan, clock=ManualClock(), serve=False, on_batch=record_losses) as run:
        run.run()
    return Run(np.concatenate(losses), time.process_time() - began_s)


def _compare(growing: Run, fixed: Run) -> Figures:
    metrics: Figures = {}
    begin = _FIRST_GROWTH
    while begin < len(fixed.losses):
        ages = slice(begin, 2 * begin)
        metrics[f"loss_ratio_from_{begin}"] = growing.losses[ages].sum() / fixed.losses[ages].sum()
        begin *= 2

    metrics["loss_ratio"] = growing.losses.sum() / fixed.losses.sum()
    metrics["speed"] = fixed.cpu_s / growing.cpu_s
    return metrics


def main() -> None:
    """Run the benchmark."""
    options = parse_options(__doc__)
    if missing := [file for file in _FILES if not file.exists()]:
        sys.exit(f"{missing[0]} is missing; point TRILITH_DATA to the public data")

    log = _read_log()
    with tempfile.TemporaryDirectory(prefix="trilith-") as folder:
        file = Path(folder, "log.parquet")
        pq.write_table(log[:_QUICK_RECORDS] if options.quick else log, file)

        notify("training with growing batches")
        growing = _train(_plan(file))
        notify("training with batches of 128")
        fixed = _train(_without_growth(_plan(file)))
    finish(options, _compare(growing, fixed))


if __name__ == "__main__":
    main()
