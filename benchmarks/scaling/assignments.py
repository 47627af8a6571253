"""Have the coordinator's own logic choose a run's active workers and their partitions."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from benchmarks.scaling.replay import TraceError
from trilith.base.clock import SystemClock
from trilith.cluster.coordinator.partitions.ownership import PartitionOwnership, Partitions
from trilith.cluster.coordinator.partitions.parallelism import Parallelism
from trilith.cluster.coordinator.partitions.sharing import Sharing
from trilith.job.opening.stream import open_stream
from trilith.worker.stream.reader import StreamRequest

if TYPE_CHECKING:
    from trilith.job.plan import Plan
    from trilith.ps.store.manifest import Manifest
    from trilith.worker.reporting.heartbeat import Assignment

# The coordinator sees this many batches before it decides, which is enough to estimate the density.
_OBSERVED_BATCHES = 1_024


class Progress(NamedTuple):
    """The model's age in examples in the middle of a run, and the mean event time between two examples."""

    examples: int
    interval_us: float


def _partitions(plan: Plan, manifest: Manifest) -> Partitions:
    partitions = Partitions(plan.source, lambda _: None)
    partitions.resume_at(manifest.positions, manifest.event_ts_us, plan.train.passes)
    return partitions


def scan_log(plan: Plan, manifest: Manifest, age: int) -> Progress:
    """Read the records after a checkpoint. This also loads the reader's modules, which forks inherit."""
    names = _partitions(plan, manifest).names(manifest.positions)
    request = StreamRequest(tuple(names), [manifest.positions], {})
    _, batches = next(open_stream(plan, request))
    if not (times := [prepared.batch.event_ts_us for prepared in batches if prepared.batch.size]):
        raise TraceError("the log has no further examples; lower --after")
    times_us = np.concatenate(times)
    # Stray event times must not count.
    early_us, late_us = np.quantile(times_us, (0.05, 0.95))
    return Progress(age + len(times_us) // 2, (late_us - early_us) / (0.9 * len(times_us)))


def assign(plan: Plan, manifest: Manifest, progress: Progress) -> tuple[list[Assignment], str]:
    """Return the assignments of the active workers, and the reason why any others are idle."""
    parallelism, batch = Parallelism(plan.train, None), plan.train.full_batch_size
    first = max(progress.examples - _OBSERVED_BATCHES * batch, 0)
    for examples in range(first, progress.examples + 1, batch):
        latest = examples, manifest.event_ts_us + int((examples - first) * progress.interval_us)
        parallelism.observe(*latest)
    workers = range(plan.cluster.workers)
    heartbeats = {worker: SimpleNamespace(process=str(worker)) for worker in workers}
    # This stands in for the fleet, its members and the store.
    job: Any = SimpleNamespace(
        workers=len(workers),
        worker_process=str,
        recent_heartbeats=lambda _: heartbeats,
        progress=lambda: latest,
        merged_state=lambda: None,
        newest=manifest,
        next_generation=lambda: manifest.at.generation + 1,
    )
    partitions = _partitions(plan, manifest)
    sharing = Sharing(plan.source, plan.train, plan.examples.event_time)
    owners = PartitionOwnership(
        job, job, partitions, job, SystemClock(), lambda _: True, parallelism, sharing
    )
    owners.record_positions(manifest.positions)
    owners.rebalance()
    assignments = [owners.assignment_for(worker, str(worker)) for worker in workers]
    return [given for given in assignments if given and given.partitions], owners.active.reason
