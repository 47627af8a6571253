"""Compare the memory of a 5-million-row replica with four serving processes and with a single process.

    python -m benchmarks.answering [--quick] [--json FILE]

The model is a float32 DeepFM of dimension 16. The processes together score every row, 10,000 candidates at a time.
Memory is the total proportional set size, so shared pages count once. --quick uses 200,000 rows.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import json
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from benchmarks.harness import finish, notify, parse_options
from trilith.base.clock import SystemClock
from trilith.model.features import Categorical, FeatureSpec
from trilith.model.models import build_model
from trilith.ps.block.block import Block, DenseDelta, TableDelta
from trilith.ps.optimizers import Sgd
from trilith.ps.table.spec import TableSpec
from trilith.serving.client import PredictClient
from trilith.serving.config import ServingConfig
from trilith.serving.multiprocess.early_fork import try_early_fork_server
from trilith.serving.multiprocess.process_pool import MultiprocessServer
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import ServingTable, TableStores
from trilith.serving.starting import start_server

if TYPE_CHECKING:
    from benchmarks.harness import Figures

ROWS = 5_000_000
QUICK_ROWS = 200_000
PROCESSES = 4
DIM = 16
CANDIDATES = 10_000
_AT_ONCE = 250_000
_FEATURES = FeatureSpec((Categorical("user", "user_id", 1), Categorical("item", "item_id", 2)))

make_model = partial(build_model, "deepfm", _FEATURES.layout, {"dim": DIM, "hidden": [256, 128]})


def block(epoch: int, rows: range) -> Block:
    """Rows of some items, and all dense variables."""
    fids = np.arange(rows.start, rows.stop, dtype=np.uint64) | np.uint64(2 << 48)
    rng = np.random.default_rng(epoch)
    weights = rng.normal(0, 0.1, (len(fids), 1 + DIM)).astype(np.float32)
    empty = np.empty((len(fids), 0), dtype=np.float32)
    delta = TableDelta(
        fids, np.zeros(len(fids), np.uint32), weights, empty, np.empty(0, dtype=np.uint64)
    )
    dense = {
        name: DenseDelta(rng.normal(0, 0.1, spec.shape).astype(np.float32), np.empty(0, np.float32))
        for name, spec in make_model().dense_shapes().items()
    }
    return Block("model", 0, 0, epoch, epoch == 1, 0, 0, False, {}, {"embedding": delta}, dense, {})


def pss_bytes(pid: int) -> int:
    """Memory of a process, where what n processes map counts an nth."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return sum(1_024 * int(line.split()[1]) for line in lines if line.startswith("Pss:"))


def serve(processes: int, rows: int) -> None:
    """Serve so many rows until each was read; prints the memory in bytes."""
    if processes > 1:
        try_early_fork_server()  # as trilith serve does
    clock, table = SystemClock(), ServingTable(TableSpec("embedding", 1 + DIM, Sgd()), 0)
    stores = {"embedding": TableStores(table, shared=processes > 1)}
    replica = Replica("model", stores, clock, dense=make_model().dense_shapes())
    for epoch, begin in enumerate(range(0, rows, _AT_ONCE), start=1):
        replica.apply(block(epoch, range(begin, min(rows, begin + _AT_ONCE))))
    predictor = Predictor(_FEATURES, make_model, replica, clock)
    config = replace(ServingConfig(), processes=processes)
    server = start_server(predictor, clock, config)
    # Connections are spread at random: so many reach every process.
    for connection in range(4 * processes):
        with PredictClient(server.target, timeout_s=60.0) as client:
            for begin in range(connection * CANDIDATES, rows, 4 * processes * CANDIDATES):
                items = np.arange(begin, min(rows, begin + CANDIDATES))
                client.predict_packed({"user_id": 1}, {"item_id": items})
    pids = [os.getpid()]
    if isinstance(server, MultiprocessServer):
        pids += [*server.pids, server.fork_server_pid or os.getpid()]
    notify(json.dumps([pss_bytes(pid) for pid in pids]))
    server.stop()


def measure_memory(processes: int, rows: int) -> list[int]:
    """Memory of each process of a replica, in bytes, the one that applies blocks first."""
    command = [sys.executable, "-m", "benchmarks.answering", "--serve", str(processes), str(rows)]
    done = subprocess.run(command, check=True, capture_output=True, text=True, timeout=600)
    found: list[int] = json.loads(done.stdout.splitlines()[-1])
    return found


def main() -> None:
    """Run it."""
    if sys.argv[1:2] == ["--serve"]:
        serve(int(sys.argv[2]), int(sys.argv[3]))
        return
    options = parse_options(str(__doc__).splitlines()[0])
    metrics: Figures = {}
    rows = QUICK_ROWS if options.quick else ROWS
    for processes in (1, PROCESSES):
        found = measure_memory(processes, rows)
        metrics[f"rss_{processes}_mb"] = sum(found) / 1e6
        notify(
            f"{processes} serving processes: {', '.join(f'{size / 1e6:,.0f}' for size in found)} MB"
        )
    metrics["shared_rss_ratio"] = metrics[f"rss_{PROCESSES}_mb"] / metrics["rss_1_mb"]
    finish(options, metrics)


if __name__ == "__main__":
    main()
