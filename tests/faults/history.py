"""A job with a history and a live stream that is killed while it goes over from one to the other."""

from __future__ import annotations

import json
import os
import signal
import threading
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from tests.faults.jobs import FIRST_TS_S, write_job, write_stream
from tests.faults.trainee import outcome_of
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from trilith.model.batch import Batch
    from trilith.worker.stream.micro_batch import MicroBatch

# How long before the end of history a life counts as near it, in event time.
NEAR_S = 30


@dataclass(frozen=True, slots=True)
class StagedJob:
    """counts: what each weight must be. until_s: event time at which history ends."""

    file: Path
    counts: Counter[int]
    until_s: int


def write_staged_job(folder: Path, seed: int, *, records: int, passes: int = 1) -> StagedJob:
    """A history in three files, and a live stream in one that has all events as well, not quite in order.

    Three events share each second, that of the boundary too.
    """
    past, present = folder / "history", folder / "live"
    past.mkdir(parents=True)
    present.mkdir()
    stream = write_stream(past, seed, records, partitions=3)
    seconds = records // 3
    until = seconds // 2
    rng = np.random.default_rng(seed)
    lines = [line for file in sorted(past.iterdir()) for line in file.read_text().splitlines()]
    late_by = rng.integers(0, 20, len(lines))
    order = np.argsort(np.tile(np.arange(seconds), 3) + late_by, kind="stable")
    (present / "events.jsonl").write_text("".join(f"{lines[at]}\n" for at in order))
    counts: Counter[int] = Counter()
    for of_partition in stream.fids.values():
        for at, fids in enumerate(of_partition):
            counts.update(dict.fromkeys(fids, passes if at < until else 1))
    job: dict[str, Any] = json.loads(
        write_job(folder, stream, model="counting", shards=2, store=folder / "store").read_text()
    )
    path = str(past / "part-*.jsonl")
    job["stages"] = {
        "history": {"format": "jsonl", "path": path},
        "until": f"{np.datetime64(FIRST_TS_S + until, 's')}",
        "passes": passes,
    }
    job["source"]["path"] = str(present / "*.jsonl")
    job["train"] |= {"workers": 2, "active_workers": "all"}
    file = folder / "job.yaml"
    file.write_text(json.dumps(job))
    return StagedJob(file, counts, FIRST_TS_S + until)


def train_and_die(job_file: str, outcome_file: str, until_s: int, after_s: float) -> None:
    """Train, and be killed so long after a batch from near the end of history, unless that is the end."""
    is_near = threading.Event()

    def on_batch(records: MicroBatch, batch: Batch, _: object) -> None:
        del records
        if not is_near.is_set() and batch.event_ts_us.max(initial=0) >= (until_s - NEAR_S) * 1e6:
            is_near.set()
            threading.Timer(after_s, os.kill, (os.getpid(), signal.SIGKILL)).start()

    plan = resolve_plan(load_job(Path(job_file)))
    with LocalRun(plan, clock=SystemClock(), serve=False, on_batch=on_batch) as run:
        run.run()
        outcome = outcome_of(run)
    Path(outcome_file).write_text(json.dumps(outcome))
    os._exit(0)  # the timer may be under way still
