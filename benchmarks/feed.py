"""Measure the cost of sending a block to replicas over gRPC: whole, and filtered to the rows that each replica serves.

    python -m benchmarks.feed [--quick] [--json FILE]

Rows have 17 weights. The shard's data service runs in this process, and the readers in another. Each figure is named
after its optimizer and its case RxP, in which R replicas hold the model in P parts, such as kalman_4x4_bytes_per_row.

bytes_per_row, whole_bytes_per_row: bytes that one replica receives for each row of the block.
shard_cpu_vs_whole: the shard's CPU time for all replicas, over that with whole blocks.
replica_cpu_vs_whole: the same for a replica, to receive a block and pick its rows.
"""

from __future__ import annotations

import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from typing import TYPE_CHECKING, cast

import numpy as np

from benchmarks.harness import finish, median, notify, parse_options
from trilith.base.clock import SystemClock
from trilith.ps.block.block import Cursor
from trilith.ps.block.codec import encode_block
from trilith.ps.messages import Push, RowGradients
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard
from trilith.ps.optimizers import AdaGrad, Kalman
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec
from trilith.serving.replica.served_blocks import make_block_preprocessor, replication_selection
from trilith.serving.sharded.part import Part

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.ps.block.block import Block
    from trilith.ps.net.data import ShardData
    from trilith.ps.optimizers import Optimizer

WIDTH = 17
OPTIMIZERS = (Kalman(), AdaGrad())
CASES = ((1, 1), (4, 1), (4, 4), (16, 16))
_TOKEN = "benchmark"  # noqa: S105


class _NewestBlock:
    """As much of a ShardData as readers of one block need."""

    def __init__(self, block: Block) -> None:
        self.block = block

    def check_can_serve(self, *_: object) -> None:
        """Accept every request."""

    def read(self, *_: object) -> list[Block]:
        """Return the block."""
        return [self.block]


def _block(spec: ShardSpec, rows: int) -> Block:
    shard, fids = Shard(spec), np.arange(rows, dtype=np.uint64)
    grads = np.random.default_rng(0).standard_normal((rows, WIDTH), dtype=np.float32)
    pushed = {"default": RowGradients(fids, grads, np.ones(rows, np.uint32))}
    shard.push(Push((Span("p", 0, 1),), 1, rows=pushed))
    return shard.seal(0)


def _read(
    spec: ShardSpec, address: str, replicas: int, parts: int, *, selects: bool
) -> tuple[float, float]:
    """Read the block once for each replica. Return the mean bytes and CPU seconds of a replica."""
    n_bytes, cpu_s = 0, 0.0
    handle = RemoteShard(address, 0, 1, token=_TOKEN, clock=SystemClock())
    for replica in range(replicas):
        buckets = Part(replica % parts + 1, parts).buckets
        selection = replication_selection([spec], buckets) if selects else None
        began_s = time.process_time()
        (block,) = handle.read(Cursor(0, 0), 0.0, selection)
        make_block_preprocessor([spec], buckets=buckets)(block)
        cpu_s += time.process_time() - began_s
        n_bytes += len(encode_block(block))
    handle.close()
    return n_bytes / replicas, cpu_s / replicas


def _measure(optimizer: Optimizer, rows: int, turns: int) -> Figures:
    """Measure whole blocks and selections in turns."""
    spec = ShardSpec("bench", (TableSpec("default", WIDTH, optimizer),))
    data = _NewestBlock(_block(spec, rows))
    metrics: Figures = {}
    with (
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as readers,
        ShardDataServer(cast("ShardData", data), token=_TOKEN) as server,
    ):
        for replicas, parts in CASES:
            samples: dict[bool, list[tuple[float, float, float]]] = {False: [], True: []}
            for selects in (False, True) * turns:
                data.block = replace(data.block, epoch=data.block.epoch + 1)  # not in the cache
                began_s = time.process_time()
                read = readers.submit(
                    _read, spec, server.address, replicas, parts, selects=selects
                ).result()
                samples[selects].append((*read, time.process_time() - began_s))
            whole, selected = (
                [median([*column]) / rows for column in zip(*found, strict=True)]
                for found in samples.values()
            )
            case = f"{optimizer.name}_{replicas}x{parts}"
            for name, (n_bytes, replica_s, shard_s) in (("whole", whole), ("selected", selected)):
                notify(
                    f"{case:14} {name:9} per row: {n_bytes:6.1f} bytes and {replica_s * 1e9:4.0f} ns for each "
                    f"replica, {shard_s * 1e9:5.0f} ns for the shard"
                )
            metrics[f"{case}_whole_bytes_per_row"] = whole[0]
            metrics[f"{case}_bytes_per_row"] = selected[0]
            metrics[f"{case}_replica_cpu_vs_whole"] = selected[1] / whole[1]
            metrics[f"{case}_shard_cpu_vs_whole"] = selected[2] / whole[2]
    return metrics


def main() -> None:
    """Measure with each optimizer."""
    options = parse_options(__doc__)
    rows, turns = (20_000, 2) if options.quick else (200_000, 7)
    metrics: Figures = {}
    for optimizer in OPTIMIZERS:
        metrics |= _measure(optimizer, rows, turns)
    finish(options, metrics)


if __name__ == "__main__":
    main()
