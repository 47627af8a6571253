"""Time training, A/B tests, reports and the open tables through each of their interfaces.

    python -m benchmarks.interfaces [--quick] [--json FILE]      needs the torch extra

The job is a DeepFM with four labels and slices by country, on two serving processes. The small input has 5,000
records, 500 users and items, 3 countries, and 10 IDs per call. The large one has 300,000 records, a million users
and items, 5,000 countries, and 5,000 IDs per call. Each run draws a new log.

The results are elapsed times. A command includes the start of its process, and gRPC and HTTP send a prepared request.
An operation that can be repeated gives its median.
"""

from __future__ import annotations

import itertools
import json
import secrets
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import numpy as np
import pyarrow.parquet as pq

import trilith
from benchmarks.harness import finish, notify, parse_options, seconds
from benchmarks.interfaces.inputs import DIM, Size, ranker_job, ranker_log
from benchmarks.interfaces.served import serve_in_two_processes, time_ab_test
from benchmarks.interfaces.timing import Timing, repeated_s, run_ps_admin, run_trilith
from benchmarks.other_tree import TIMEOUT_S
from benchmarks.tables_job import job_keys, running_job

if TYPE_CHECKING:
    from collections.abc import Iterator

    from benchmarks.harness import Figures

SMALL = Size(records=5_000, ids=500, countries=3, per_call=10)
LARGE = Size(records=300_000, ids=1_000_000, countries=5_000, per_call=5_000)


def time_operations(folder: Path, size: Size, rng: np.random.Generator) -> Iterator[Timing]:
    """Time all operations on one input."""
    log = folder / "log.parquet"
    pq.write_table(ranker_log(size, rng), log)
    items = rng.integers(size.ids, size=size.per_call).tolist()

    def write_job(name: str, **train: int) -> Path:
        file = folder / f"{name}.yaml"
        file.write_text(json.dumps(ranker_job(name, log, **train)))
        return file

    live = write_job("live")
    challenger = write_job("challenger", workers=2, shards=2)
    for operation, file in ("train", live), ("train on two shards", challenger):
        yield Timing(operation, "command", seconds(run_trilith, "train", file, "--no-report"))

    trilith.Job(write_job("warm-up")).train()  # the imports and kernels load only once
    yield Timing("train", "python", seconds(trilith.Job(write_job("python")).train))
    yield Timing("serve and wait", "python", seconds(_serve_and_wait, log, size.records))

    with serve_in_two_processes(live) as job:
        yield from time_ab_test(job, challenger, items)
    yield from _time_changes(job.store, folder)
    yield Timing("step of an own loop", "python", _step_s(folder, items))


def _serve_and_wait(log: Path, records: int) -> None:
    keys = ranker_job("waiting", log) | {"serve": {"listen": "127.0.0.1:0", "sync_interval": "1h"}}
    with trilith.Job(keys).serve() as loop:
        loop.wait_for(examples=records, timeout_s=TIMEOUT_S)


def _time_changes(store: Path, folder: Path) -> Iterator[Timing]:
    """Time the first read of the changes, which has every embedding, and a later read that finds none."""
    exports = (folder / f"export-{number}" for number in itertools.count())
    first_export = folder / "export-0"

    def export_s(since: object) -> float:
        return repeated_s(
            lambda: run_ps_admin("export", next(exports), "--since", since, "-t", store)
        )

    def read(since: str | None) -> str:
        changes = trilith.ChangeReader(store).read(since)
        for _ in changes:
            pass
        return changes.version

    yield Timing("read all embeddings", "command", export_s("start"))
    yield Timing("read all embeddings", "python", repeated_s(lambda: read(None)))

    version = read(None)
    yield Timing("poll for changes", "command", export_s(first_export))
    yield Timing("poll for changes", "python", repeated_s(lambda: read(version)))


def _step_s(folder: Path, items: list[int]) -> float:
    """Return the time of a training step whose embeddings are on the shards of another process."""
    import torch

    from trilith.torch import Embedding, connect

    keys = job_keys(["item"], DIM, "adagrad")
    with running_job(folder, keys, serves=False) as (_, store), connect(store) as tables:
        embedding = Embedding(DIM, table=tables["item"])
        optimizer = torch.optim.Adagrad(embedding.parameters(), lr=0.1)
        ids = torch.tensor(items)

        def step() -> None:
            optimizer.zero_grad()
            embedding(ids).square().sum().backward()
            optimizer.step()

        return repeated_s(step)


def measure(size: Size, name: str) -> Figures:
    """Return the milliseconds of each operation and interface on a new input of this size."""
    seed = secrets.randbits(32)
    notify(f"{name}: seed {seed}")

    figures = {}
    with TemporaryDirectory(prefix="trilith-interfaces-") as folder:
        for timing in time_operations(Path(folder), size, np.random.default_rng(seed)):
            notify(f"{name}: {timing.operation}, {timing.interface}: {timing.seconds:.4g} s")
            operation = timing.operation.replace(" ", "_")
            figures[f"{name}_{operation}_{timing.interface}_ms"] = 1_000 * timing.seconds
    return figures


def main() -> None:
    options = parse_options(__doc__, ["torch"])
    figures = measure(SMALL, "small")
    if not options.quick:
        figures |= measure(LARGE, "large")
    finish(options, figures)


if __name__ == "__main__":
    main()
