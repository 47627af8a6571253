"""Kernels compiled before tests want them, by two processes at once: python -m tests.compiled

What one has compiled the other loads from the cache on disk. So each begins at another end: one with what shards do with
pushes, the other with what they learn by example.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path


def compile_for_shards() -> None:
    """What a shard does with pushes, and learning by example where rows have vectors."""
    from tests.ps.kalman_reference import Log, shard_of
    from tests.simulation.stream import specs_for
    from trilith.ps.server.warmup import warm_up

    warm_up(specs_for(1)[0])
    shard_of(0).train_examples(Log(0, 8, ragged=False, weighted=False).examples(0, 8))


def compile_for_jobs() -> None:
    """What small jobs do, from their made-up streams to replicas."""
    from tests.e2e.jobs import job_text
    from tests.e2e.plans import Job, plan_of
    from trilith.job import parse_job
    from trilith.job.planner import resolve_plan
    from trilith.job.warmup import warm_up

    store = Path("never-written")
    warm_up(plan_of(Job(grain="example", store=store)))
    for kind in ("fm", "logistic", "deepfm", "counting"):
        warm_up(plan_of(Job(kind, store=store)))
    counting = parse_job(job_text(statistics={"of": ["user", "item"], "mean": ["user_age"]}))
    warm_up(resolve_plan(counting), duty="worker")


def main() -> None:
    """Fill the cache on disk with what most tests call."""
    command = [sys.executable, "-c", "from tests.compiled import compile_for_shards as do; do()"]
    with subprocess.Popen(command, cwd=Path(__file__).parents[1]) as other:
        compile_for_jobs()
    assert other.returncode == 0, "kernels cannot be compiled"


if __name__ == "__main__":
    main()
