"""Derive the speed, the costs and the bottleneck of a job from the trace of a short run."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from benchmarks.scaling.replay import READER, TRAINER, WORKER_THREADS, TraceError, replay

if TYPE_CHECKING:
    from benchmarks.scaling.replay import Trace

# A process is a bottleneck if it is busy for this share of the time. Queues grow quickly beyond it.
_SATURATED = 0.7


class Projection(NamedTuple):
    """A job with one core per process. Costs are CPU time per example, and those of workers include reading."""

    active: int
    batch: float
    examples_per_s: float
    workers_us: float
    reading_us: float
    shards_us: float
    busiest_shard_us: float
    bottleneck: str


def trained_batches(trace: Trace) -> list[int]:
    """Return the size of each batch."""
    trainers = (steps for thread, steps in trace.items() if thread.name == TRAINER)
    return [step.examples for steps in trainers for step in steps if step.examples]


def with_even_reading(trace: Trace) -> Trace:
    """Spread the readers' CPU time over all examples.

    Readers decode much of a short log before their first batch, and one that happens to run first decodes for the others.
    """
    readers = {thread: steps for thread, steps in trace.items() if thread.name == READER}
    reading = [step for steps in readers.values() for step in steps]
    example_s = sum(step.cpu_s for step in reading) / max(sum(step.examples for step in reading), 1)
    return trace | {
        thread: [step._replace(cpu_s=example_s * step.examples) for step in steps]
        for thread, steps in readers.items()
    }


def project(trace: Trace) -> Projection:
    """Replay a trace, and return its metrics. Raises TraceError."""
    batches = trained_batches(trace)
    workers_s: dict[str, float] = defaultdict(float)
    shards_s: dict[str, float] = defaultdict(float)
    reading_s = 0.0
    for thread, steps in trace.items():
        cpu_s = sum(step.cpu_s for step in steps)
        (workers_s if thread.name in WORKER_THREADS else shards_s)[thread.process] += cpu_s
        if thread.name == READER:
            reading_s += cpu_s
    if not (batches and shards_s and reading_s):
        raise TraceError("the trace lacks batches, shards or readers, so update hooks.py")
    elapsed_s, examples = replay(trace), sum(batches)
    all_workers_s, shard_s = sum(workers_s.values()), max(shards_s.values())
    worker_s = all_workers_s / len(workers_s)
    if max(worker_s, shard_s) < _SATURATED * elapsed_s:
        bottleneck = "waiting"
    elif shard_s > worker_s:
        bottleneck = "a shard"
    else:
        bottleneck = "reading" if reading_s > all_workers_s / 2 else "workers"
    return Projection(
        active=len(workers_s),
        batch=examples / len(batches),
        examples_per_s=examples / elapsed_s,
        workers_us=1e6 * all_workers_s / examples,
        reading_us=1e6 * reading_s / examples,
        shards_us=1e6 * sum(shards_s.values()) / examples,
        busiest_shard_us=1e6 * shard_s / examples,
        bottleneck=bottleneck,
    )
