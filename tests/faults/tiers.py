"""A job over a base that is killed while a newer base comes in."""

from __future__ import annotations

import json
import os
import signal
import threading
from pathlib import Path

from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.store.resume import ResumeSpec

# Between two batches, so that checkpoints lie among them.
_PAUSE_S = 0.004


def train_and_die(job_file: str, outcome_file: str, die_after: int, delay_s: float) -> None:
    """Train, and be killed so long after that batch, unless the end comes before."""
    plan, batches = resolve_plan(load_job(Path(job_file))), 0
    pause = threading.Event()

    def on_batch(*_: object) -> None:
        nonlocal batches
        batches += 1
        if batches == die_after:
            threading.Timer(delay_s, os.kill, (os.getpid(), signal.SIGKILL)).start()
        pause.wait(_PAUSE_S)

    # A later life names another store for its base model.
    resume = ResumeSpec(accepts_change=True)
    with LocalRun(
        plan, clock=SystemClock(), serve=False, on_batch=on_batch, resume_from=resume
    ) as run:
        run.run()
        outcome = {"digest": run.digest()}
    Path(outcome_file).write_text(json.dumps(outcome))
    os._exit(0)  # the timer may be under way still
