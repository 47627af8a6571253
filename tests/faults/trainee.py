"""The process that is killed: it trains a job to its end, if it is let, and says what came of it."""

from __future__ import annotations

import itertools
import json
import sys
import threading
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from tests.cluster.fleet.counting import item_events
from tests.cluster.fleet.local.operated import rows_of
from tests.faults.crash_points import die_at
from trilith.base.clock import SystemClock
from trilith.cli.exit_codes import Exit
from trilith.cluster.fleet.local.run import LocalRun
from trilith.engine import checkpoint_store
from trilith.ingest.errors import SourceError
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.model.features.statistics import Statistics
from trilith.ps.store.lifecycle.maintenance import MaintenancePolicy
from trilith.ps.stream import display_name
from trilith.recommend.model.tables import ITEMS

if TYPE_CHECKING:
    from trilith.cluster.coordinator.reports import Checkpoint
    from trilith.job.plan import Plan
    from trilith.ps.store.manifest import Skips
    from trilith.worker.reporting.heartbeat import DesiredWorkerState

POINTS_BEFORE_OPERATING = 3
# Checkpoints after which what is not kept is deleted: a life is short.
PRUNE_EVERY = 4
# Batches to a checkpoint at most, where a step of a checkpoint is to be come to, however slow the disk is.
CHECKPOINT_EVERY = 8
# A batch waits so often, a millisecond each, for the next request of an operator who is not done: streams
# are small, and on a busy machine they would be over.
LONGEST_WAIT = 60_000
# Positions of the first partition, from where a rollback goes back to, that it leaves out.
SKIPPED = 160
PARTITION = "part-0.jsonl"
# By default, only a large model with few changes reaches these steps. Any other is compacted into base snapshots.
MERGING_STEPS = ("compaction.merge_blocks", "compaction.use_blocks")


def train(
    job_file: str,
    outcome_file: str,
    crash_at: tuple[str, int] | None = None,
    operation: str | None = None,
) -> None:
    """Train; write the outcome once the run is whole. crash_at: die before that step, the n-th time.

    operation: rollback, reshard or snapshot, done once in the middle of the run.
    """
    if crash_at is not None:
        die_at(*crash_at)
    plan = resolve_plan(load_job(Path(job_file)))
    merges_blocks = crash_at is not None and crash_at[0] in MERGING_STEPS
    checkpoint_store.MaintenancePolicy = partial(_maintenance_policy, merges_blocks=merges_blocks)
    learning, operated = threading.Event(), threading.Event()
    heeded: list[DesiredWorkerState | None] = []
    batches = itertools.count()

    def on_batch(*_: object) -> None:
        learning.set()
        if operation is not None or next(batches) % CHECKPOINT_EVERY == 0:
            _wait_for_request(run, operated, heeded)

    with LocalRun(plan, clock=SystemClock(), serve=False, on_batch=on_batch) as run:
        if operation is None:
            if crash_at is None or plan.store is None:
                operated.set()  # else checkpoints are waited for, which come by themselves
        else:
            operator = threading.Thread(target=_operate, args=(run, operation, learning, operated))
            operator.daemon = True
            operator.start()
        run.run()
        outcome = outcome_of(run)
    Path(outcome_file).write_text(json.dumps(outcome))


def train_available_data(job_file: str, outcome_file: str) -> None:
    """Train; where the source cannot be read to its end, the outcome is why, and the process ends with 3."""
    try:
        train(job_file, outcome_file)
    except SourceError as error:
        Path(outcome_file).write_text(json.dumps({"error": str(error)}))
        sys.exit(Exit.SOURCE)


def outcome_of(run: LocalRun) -> dict[str, Any]:
    """Everything that must be as if nothing had happened."""
    progress = run.progress()
    counts: dict[str, float] = {}
    tables = {spec.name: spec for spec in run.coordinator.job.layout.specs[0].tables}
    for name, spec in tables.items():
        for rows in [] if spec.is_state_table else rows_of(run, name):
            for fid, weight in zip(rows.fids.tolist(), rows.weights[:, 0].tolist(), strict=True):
                counts[str(fid)] = counts.get(str(fid), 0.0) + weight
    return {
        "digest": run.digest(),
        "counts": counts,
        "events": item_events(rows_of(run, ITEMS) if ITEMS in tables else []),
        "retrieval": progress.retrieval and progress.retrieval.to_dict(),
        "statistics": {
            str(fid): words.tolist()
            for rows in (rows_of(run, Statistics.table) if Statistics.table in tables else [])
            for fid, words in zip(rows.fids.tolist(), rows.weights.view(np.uint32), strict=True)
        },
        "examples": progress.examples,
        "quarantined": dict(progress.quarantined),
        "rows_admitted": progress.rows_admitted,
        "auc": progress.auc,
        "log_loss": progress.log_loss,
        "windows": [
            [window.begin_us, window.closed, window.metrics.to_dict()]
            for window in run.metrics.windows()
        ],
        "groups": {
            f"{column} {value}": summary.to_dict()
            for column in run.metrics.spec.group_by
            for value, summary in run.metrics.groups(column).items()
        },
    }


def prepare(plan: Plan) -> None:
    """Compile, or load what was compiled, before the first process is forked off."""
    warm_up(plan)


def _maintenance_policy(*args: Any, merges_blocks: bool, **settings: Any) -> MaintenancePolicy:
    """Return the job's policy with frequent pruning. With `merges_blocks`, only the first compaction writes bases."""
    policy = MaintenancePolicy(*args, prune_checkpoints=PRUNE_EVERY, **settings)
    if not merges_blocks:
        return policy
    never_enough_changes = replace(policy.compact_after, share=1_000)
    return replace(policy, compact_least_bytes=0, compact_after=never_enough_changes)


def _wait_for_request(
    run: LocalRun, operated: threading.Event, heeded: list[DesiredWorkerState | None]
) -> None:
    """Let the operator, unless he is done, ask for something that needs workers to stand still.

    heeded: what the workers were to do when they went on last; what he asked for since, it must get to see.
    """
    if operated.is_set():
        return
    workers = [local.loop for local in run.fleet._workers]
    for _ in range(LONGEST_WAIT):
        if (
            operated.wait(0.001)
            or [worker._heartbeats.desired_state for worker in workers] != heeded
        ):
            break
    heeded[:] = [worker._heartbeats.desired_state for worker in workers]


def _operate(
    run: LocalRun, operation: str, learning: threading.Event, operated: threading.Event
) -> None:
    """Have an operator do something in the middle of the run, from a thread of his own."""
    learning.wait()
    try:
        _run_operation(run, operation)
    finally:
        operated.set()


def _run_operation(run: LocalRun, operation: str) -> None:
    points: list[Checkpoint] = []
    while len(points) < POINTS_BEFORE_OPERATING:
        points.append(run.target.create_snapshot(f"on-the-way-{len(points)}"))
    if operation == "rollback":
        positions = {display_name(name): at for name, at in points[0].positions.items()}
        begin = positions.get(PARTITION, 0)
        skips: Skips = {PARTITION: ((begin, begin + SKIPPED),)}
        run.target.rollback(points[0].epoch, skips, dry_run=False)
    elif operation == "reshard":
        run.target.reshard(3, dry_run=False)
    elif operation == "snapshot":
        run.target.create_snapshot("wanted")


def equal_counts(counts: dict[str, float], expected: dict[int, int]) -> bool:
    """Whether each weight is the number of its fid's occurrences."""
    found = {int(fid): weight for fid, weight in counts.items()}
    return found.keys() == expected.keys() and bool(
        np.array_equal([found[fid] for fid in expected], list(expected.values()))
    )
