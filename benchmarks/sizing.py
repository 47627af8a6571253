"""Measure unit costs, and compute from them the machines and the limits of a large job (docs/guides/sizing.md).

    python -m benchmarks.sizing [--events-per-s 2e6] [--rows 1e10] [--shards 32] [--batch-size 4096] [--parts 16]
                                [--quick] [--json FILE]

All costs are CPU time or bytes (benchmarks.unit_costs). The limits are derived from them, not measured on a cluster.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import argparse
import math
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from benchmarks.harness import Options, finish, notify
from benchmarks.unit_costs import UnitCosts, measure
from trilith.ps.store.settings import CompactSection

# One machine of a cloud, times the share of it that may be used for long.
BUSY = 0.7
CORES, MEMORY_BYTES, NETWORK_BYTES_PER_S = 16 * BUSY, 128e9 * 0.8, 12.5e9 / 8 * BUSY
# A process holds Python's lock for most of a call, so it counts as one core.
PROCESS_CORES = BUSY
LARGE_DENSE_PARAMETERS = 20e6


@dataclass(frozen=True, slots=True)
class Job:
    """A load and a deployment. Each shard server and each replica has a machine of its own."""

    events_per_s: float = 2e6
    rows: float = 1e10
    shards: int = 32
    batch_size: int = 4_096
    parts: int = 16
    standbys: int = 1
    copies: int = 2


def limits(costs: UnitCosts, job: Job) -> dict[str, float]:
    """Return the events a second at which each resource that more workers do not relieve is full, the lowest first.

    Every row of a batch counts as new to its epoch. That is an upper bound: popular rows repeat.
    """
    rows = costs.rows_per_example
    # A shard sends each row to its standbys and to one replica of each copy.
    row_s = costs.seal_row_s + costs.save_row_s + (job.standbys + job.copies) * costs.feed_row_s
    shard_s = (costs.shard_example_s + rows * row_s) / job.shards
    shard_s += costs.shard_call_s / job.batch_size
    dense_s = costs.shard_parameter_s * LARGE_DENSE_PARAMETERS / job.shards / job.batch_size
    sent_bytes = (1 + job.standbys) * costs.block_row_bytes + job.copies * costs.served_row_bytes
    shard_bytes = (costs.wire_example_bytes + rows * sent_bytes) / job.shards
    found = {
        "one joiner's CPU": PROCESS_CORES / costs.joiner_event_s,
        "a shard's CPU: every batch goes to every shard": PROCESS_CORES / shard_s,
        "a shard's CPU, with 20 M dense parameters": PROCESS_CORES / (shard_s + dense_s),
        "a shard's network": NETWORK_BYTES_PER_S / shard_bytes,
        "a replica's CPU, to apply blocks": job.parts * BUSY / (rows * costs.replica_row_s),
        "a replica's network": job.parts * NETWORK_BYTES_PER_S / (rows * costs.served_row_bytes),
        "compaction, with the default memory": _compaction_limit(costs, job, CompactSection()),
        "compaction, with 16 GiB": _compaction_limit(
            costs, job, replace(CompactSection(), memory_bytes=16 << 30)
        ),
    }
    return dict(sorted(found.items(), key=lambda item: item[1]))


def _compaction_limit(costs: UnitCosts, job: Job, settings: CompactSection) -> float:
    """Return the highest rate at which a shard's compaction ends before the next is due, at one checkpoint a second.

    It reads the base snapshot once, and the blocks once for each `memory` of changed rows. Until the chain is
    half full of merged blocks, it only merges, which reads each block about twice more.
    """
    base_bytes = job.rows * costs.block_row_bytes / job.shards

    def keeps_up(events_per_s: float) -> bool:
        bytes_per_s = events_per_s * costs.rows_per_example * costs.block_row_bytes / job.shards
        merging_s = settings.blocks / 2 * (settings.memory_bytes / 8 // bytes_per_s)
        period_s = min(max(settings.blocks, merging_s), settings.share * base_bytes / bytes_per_s)
        blocks_bytes = bytes_per_s * period_s
        passes = math.ceil(min(blocks_bytes, base_bytes) / settings.memory_bytes)
        passes += 2 * (period_s > settings.blocks)
        return (base_bytes + passes * blocks_bytes) * costs.compact_byte_s <= period_s

    rate = 1e3
    while keeps_up(rate * 1.01):
        rate *= 1.01
    return rate


def required_resources(costs: UnitCosts, job: Job) -> dict[str, int]:
    """Return the least number of processes or machines of each role."""
    worker_s = costs.worker_example_s + (job.shards - 1) * costs.worker_call_s / job.batch_size
    found = {
        "workers": job.events_per_s * worker_s / PROCESS_CORES,
        "worker_machines": max(
            job.events_per_s * worker_s / CORES,
            job.events_per_s * costs.wire_example_bytes / NETWORK_BYTES_PER_S,
        ),
        "shards_by_memory": job.rows * costs.shard_row_bytes / MEMORY_BYTES,
        "parts_by_memory": job.rows * costs.replica_row_bytes / MEMORY_BYTES,
        "joiners": job.events_per_s * costs.joiner_event_s / PROCESS_CORES,
    }
    return {name: math.ceil(number) for name, number in found.items()}


def main() -> None:
    """Measure, and print the limits."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    for name, default in asdict(Job()).items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=type(default), default=default)
    parser.add_argument(
        "--quick",
        action="store_true",
        help="run a smaller version as a smoke test; its results are unreliable",
    )
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="write the results to this JSON file"
    )
    given = vars(parser.parse_args())
    options = Options(given.pop("quick"), given.pop("json"))
    if not all(value > 0 for name, value in given.items() if name != "standbys"):
        parser.error("all numbers but --standbys must be above 0")
    job, costs = Job(**given), measure(quick=options.quick)
    for variant in (job, replace(job, batch_size=4 * job.batch_size, shards=2 * job.shards)):
        notify(
            f"\nlimits with {variant.shards} shards and batches of {variant.batch_size:,}, in events/s:"
        )
        for name, rate in limits(costs, variant).items():
            notify(f"{rate:14,.0f}  {name}{' (too low)' if rate < job.events_per_s else ''}")
    finish(
        options,
        {**asdict(costs), **required_resources(costs, job), "load_average": os.getloadavg()[0]},
    )


if __name__ == "__main__":
    main()
