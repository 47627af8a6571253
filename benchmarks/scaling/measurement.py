"""Measure one job with various numbers of workers and shards."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from benchmarks.scaling.assignments import Progress, assign, scan_log
from benchmarks.scaling.jobs import LogOptions, write_measured_log
from benchmarks.scaling.processes import Run
from benchmarks.scaling.projection import project, trained_batches
from benchmarks.scaling.replay import Network, TraceError, replay
from benchmarks.scaling.wrapping import TIMEOUT_S
from trilith.job import load_job
from trilith.job.model_spec import TrainedModel
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.ps.block.block import Cursor
from trilith.ps.server import warmup as shard_warmup
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.merging.reshard import reshard_bases
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan

# A synthetic log stands in for the middle of a long one, where age limits neither batches nor workers.
MATURE_EXAMPLES = 100_000_000
# Current cloud machines with many cores have at least this link speed, and about this one-way latency within a zone.
LINK_GBIT_S = 25.0
LATENCY_S = 50e-6


class Shape(NamedTuple):
    """The processes of a job."""

    workers: int
    shards: int


@dataclass
class Subject:
    """A job whose runs resume from `store`.

    log: Set for a default job. age, added_age: The examples that it has trained on, and those that it pretends to have.
    """

    file: Path
    store: Path
    batch_size: int | None
    log: LogOptions | None = None
    age: int = 0
    added_age: int = 0
    _progress: Progress | None = None

    def plan(self, shape: Shape) -> Plan:
        """Resolve the job. Raises TraceError if the hooks do not cover its waits."""
        changes: dict[Any, Any] = {("train", "max_wait"): f"{TIMEOUT_S}s"}
        if self.batch_size is not None:
            changes["train", "batch_size"] = self.batch_size
        job = load_job(self.file, changes=changes)
        counts = ProcessCounts(shape.shards, standbys=0, workers=shape.workers, replicas=0)
        plan = resolve_plan(job, store=str(self.store), spread=counts, only_trains=True)
        if plan.train.passes > 1 or plan.source.is_live:
            raise TraceError("the job needs a finite log and train.passes: 1")
        return plan

    def measure(
        self, shape: Shape, slowdown: float | None, link_gbit_s: float = LINK_GBIT_S
    ) -> dict[str, Any]:
        """Run the job, and return the metrics of its replay. Raises TraceError."""
        written = self.log and write_measured_log(self.file.parent, self.log, shape.workers)
        prepared = open_location(str(self.store))
        if (manifest := CheckpointCatalog(prepared).newest_intact()) is None:
            raise TraceError(f"{self.store} has no checkpoint; delete {self.store.parent}")
        plan = self.plan(shape).with_stored_model(
            TrainedModel(manifest.description, is_loaded=True)
        )
        warm_up(plan, "worker")
        shard_warmup.warm_up(plan.shards[0])
        self._progress = self._progress or scan_log(plan, manifest, self.age + self.added_age)
        with tempfile.TemporaryDirectory(prefix="trilith-") as folder:
            store = open_location(folder)
            at = Cursor(manifest.at.epoch + 1, manifest.at.generation + 1)
            chains, _ = reshard_bases(
                store, manifest, shape.shards, at, memory_bytes=1 << 30, source=prepared
            )
            manifest = replace(manifest, at=at, shards=chains)
            assignments, idle_reason = assign(plan, manifest, self._progress)
            run = Run(plan, store, manifest, self.added_age, slowdown)
            recording = run.record(assignments)

        trace = recording.trace
        if written not in (None, trained := sum(trained_batches(trace))):
            raise TraceError(f"the trace has {trained:,} examples, but the log has {written:,}")
        network = Network(1e9 * link_gbit_s / 8, LATENCY_S)
        metrics = shape._asdict() | project(recording, network)._asdict()
        metrics["takes_turns"] = assignments[0].members > 1
        if slowdown is not None:
            wall_s = recording.ended_s - recording.began_s
            metrics["slowed_vs_replay"] = slowdown * replay(trace).elapsed_s / wall_s
        return metrics | {"idle_reason": idle_reason}
