"""Measure the CPU time of a push together with the next pull, in a worker and in a shard in another process.

    python -m benchmarks.round_trip [--quick] [--json FILE]

Every shard handles one such round trip for each batch, so its time limits a cluster's batches per second. The shard has
a million rows of 17 weights. One ID in 13 is new. Each figure is named after its case, such as tls_500_shard_us.

shard_us, worker_us: CPU time per round trip, with this many rows in the push and in the pull.
shard_vs_local: the shard's time over that of the same calls without a connection.
"""

from __future__ import annotations

import itertools
import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing
from functools import cache
from typing import TYPE_CHECKING, NoReturn

import numpy as np

from benchmarks.harness import finish, median, notify, parse_options
from trilith.base.clock import SystemClock
from trilith.ps.client import RoutingClient
from trilith.ps.messages import Push, RowGradients
from trilith.ps.net.access import DataAccess
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard
from trilith.ps.optimizers import AdaGrad
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.shard.shard import ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.base.arrays import I64

_WIDTH, _TRIPS = 17, 200
_SIZES = (8, 500)
_servers, _partitions = ExitStack(), itertools.count()


def _unsupported(*_: object) -> NoReturn:
    raise NotImplementedError("this shard has no store and no standby")


def _push(ids: I64, partition: str, at: int) -> Push:
    grads, counts = np.full((len(ids), _WIDTH), 0.01, np.float32), np.ones(len(ids), np.uint32)
    rows = RowGradients(ids.astype(np.uint64), grads, counts)
    return Push((Span(partition, at, at + 1),), 0, rows={"t": rows})


def _batches(rows: int, size: int, side: str) -> list[Push]:
    rng, partition = np.random.default_rng(), f"{side}-{next(_partitions)}"
    draws = (rng.choice(rows * 13 // 12, size, replace=False) for _ in range(_TRIPS + 1))
    return [_push(ids, partition, at) for at, ids in enumerate(draws)]


@cache
def _shard(rows: int) -> ShardServer:
    shard = ShardServer("bench", open_store=_unsupported, connect=_unsupported, clock=SystemClock())
    shard.restore(1, ShardSpec("bench", (TableSpec("t", _WIDTH, AdaGrad()),)), 1, None)
    shard.lead(1, 1, epoch=0)
    shard.push(_push(np.arange(rows), "fill", 0))
    return shard


def _start(rows: int, access: DataAccess) -> str:
    server = ShardDataServer(_shard(rows), token=access.token, tls=access.tls)
    return _servers.enter_context(server).address


def _stop() -> None:
    _servers.close()


def _local_s(rows: int, size: int) -> float:
    shard, pushes = _shard(rows), _batches(rows, size, "local")
    began_s = time.process_time()
    for push, after in itertools.pairwise(pushes):
        shard.push(push)
        shard.pull({"t": after.rows["t"].fids}, dense=True)
    return time.process_time() - began_s


def _measure_round(
    child: ProcessPoolExecutor, client: RoutingClient, rows: int, size: int
) -> list[float]:
    """Return the CPU seconds of the shard, of the worker, and of the same calls without a connection."""
    pushes = _batches(rows, size, "remote")
    shard_s, worker_s = child.submit(time.process_time).result(), time.process_time()
    for push, after in itertools.pairwise(pushes):
        with client.coalesce_requests():
            pushed = client.begin_push(push)
            pulled = client.begin_pull({"t": after.rows["t"].fids}, dense=True)
        pushed.result()
        pulled.result()
    worker_s = time.process_time() - worker_s
    shard_s = child.submit(time.process_time).result() - shard_s
    return [shard_s, worker_s, child.submit(_local_s, rows, size).result()]


def main() -> None:
    """Measure each size without and with TLS."""
    options, clock = parse_options(__doc__), SystemClock()
    rows, turns = (50_000, 2) if options.quick else (1_000_000, 7)
    metrics: Figures = {}
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as child:
        for name, size in itertools.product(("plain", "tls"), _SIZES):
            access = DataAccess.generate(clock, encrypt=name == "tls")
            address = child.submit(_start, rows, access).result()
            handle = RemoteShard(address, 0, 1, token=access.token, tls=access.tls, clock=clock)
            with closing(RoutingClient([handle])) as client:
                # The first turn warms up.
                samples = [_measure_round(child, client, rows, size) for _ in range(1 + turns)][1:]
            child.submit(_stop).result()
            shard_us, worker_us, local_us = (
                1e6 * median([*column]) / _TRIPS for column in zip(*samples, strict=True)
            )
            notify(
                f"{name:5} {size:3} rows: {worker_us:4.0f} µs in the worker and {shard_us:4.0f} µs in the "
                f"shard, which needs {local_us:4.0f} µs without a connection"
            )
            metrics[f"{name}_{size}_shard_us"] = shard_us
            metrics[f"{name}_{size}_worker_us"] = worker_us
            metrics[f"{name}_{size}_shard_vs_local"] = shard_us / local_us
    finish(options, metrics)


if __name__ == "__main__":
    main()
