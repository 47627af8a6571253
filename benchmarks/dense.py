"""Measure what a large dense model costs the busiest shard and the worker for each batch.

    python -m benchmarks.dense [--quick] [--json FILE]

The model is an MLP of 20.6 M parameters under AdaGrad. Each shard is a process on this machine. The worker pulls all dense
variables over gRPC and pushes their gradients; it has no embeddings and computes nothing. For N of 1, 2, 4 and 8 shards:

shard_mb_N: megabytes of weights and gradients that the busiest shard sends and receives for each batch.
shard_cpu_ms_N: CPU time of the busiest shard for each batch, the median of all batches.
worker_cpu_ms_N: CPU time of the worker for each batch, the median of all batches.
"""

from __future__ import annotations

import multiprocessing
import time
from contextlib import ExitStack, closing
from itertools import pairwise
from typing import TYPE_CHECKING, cast

import numpy as np

from benchmarks.harness import finish, median, parse_options
from trilith.base.clock import SystemClock
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import Push
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard
from trilith.ps.optimizers import AdaGrad
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from multiprocessing.connection import Connection

    from benchmarks.harness import Figures
    from trilith.base.arrays import U64
    from trilith.ps.messages import PulledWeights, PushReceipt
    from trilith.ps.net.data import ShardData

WIDTHS = (416, 4_096, 4_096, 512, 1)
_TOKEN = "benchmark"  # noqa: S105  # the servers listen on loopback
_WARM_UP_BATCHES = 3
_DEADLINE_S = 120.0


class _CountingShard:
    """The part of ShardData that a worker calls, with a count of the dense bytes that pass."""

    def __init__(self, spec: ShardSpec) -> None:
        self._shard = Shard(spec)
        self.n_bytes = 0

    def check_can_serve(self, *_: object) -> None:
        """Accept every call."""

    def pull(self, fids: Mapping[str, U64], *, dense: bool) -> PulledWeights:
        pulled = self._shard.begin_pull(fids, dense=dense).result()
        self.n_bytes += sum(array.nbytes for array in pulled.dense.values())
        return pulled

    def push(self, push: Push) -> PushReceipt:
        self.n_bytes += sum(array.nbytes for array in push.dense.values())
        return self._shard.push(push)


def _serve(spec: ShardSpec, parent: Connection) -> None:
    """Serve one shard. Send its address, then its CPU time and bytes whenever the parent requests them."""
    shard = _CountingShard(spec)
    with ShardDataServer(cast("ShardData", shard), token=_TOKEN) as server:
        parent.send(server.address)
        while parent.recv():
            parent.send((time.process_time(), shard.n_bytes))


def _counters(pipes: Sequence[Connection]) -> list[tuple[float, int]]:
    """Return the CPU time and bytes of each shard, then the CPU time of this process."""
    for pipe in pipes:
        pipe.send(True)
    return [*(pipe.recv() for pipe in pipes), (time.process_time(), 0)]


def measure(shards: int, batches: int) -> Figures:
    """Start the shards, run the batches, and return the figures of this number of shards."""
    layers = tuple(
        DenseSpec(f"mlp.{number}.weight", shape, AdaGrad(), init_scale=0.01)
        for number, shape in enumerate(pairwise(WIDTHS))
    )
    rng = np.random.default_rng(0)
    grads = {layer.name: rng.standard_normal(layer.shape, np.float32) for layer in layers}
    context = multiprocessing.get_context("spawn")
    with ExitStack() as stack:
        pipes = []
        for spec in specs_by_shard(ShardSpec("dense", (), layers), shards):
            ours, theirs = context.Pipe()
            process = context.Process(target=_serve, args=(spec, theirs), daemon=True)
            process.start()
            theirs.close()
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(ours)
        clock = SystemClock()
        handles = [
            RemoteShard(pipe.recv(), n, shards, token=_TOKEN, clock=clock, deadline_s=_DEADLINE_S)
            for n, pipe in enumerate(pipes)
        ]
        client = stack.enter_context(closing(RoutingClient(handles)))
        counters = []
        for step in range(_WARM_UP_BATCHES + batches):
            client.pull_dense()
            client.push(Push((Span("p", step, step + 1),), event_ts_us=0, dense=grads))
            counters.append(_counters(pipes))
    costs = np.diff(counters[_WARM_UP_BATCHES - 1 :], axis=0)
    cpu_ms = [1e3 * median(column.tolist()) for column in costs[:, :, 0].T]
    return {
        f"shard_mb_{shards}": float(costs[:, :, 1].max()) / 1e6,
        f"shard_cpu_ms_{shards}": max(cpu_ms[:-1]),
        f"worker_cpu_ms_{shards}": cpu_ms[-1],
    }


def main() -> None:
    """Measure each number of shards in turn."""
    options = parse_options(__doc__.splitlines()[0])
    metrics: Figures = {}
    for shards in (1, 2) if options.quick else (1, 2, 4, 8):
        metrics |= measure(shards, 3 if options.quick else 11)
    finish(options, metrics)


if __name__ == "__main__":
    main()
