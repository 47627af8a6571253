"""Measure the CPU that a shard spends on sending model updates to many replicas.

    python -m benchmarks.followers [--replicas 256] [--rows 1000] [--versions 20] [--quick] [--json FILE]

This process runs a shard's data service. A child process has one connection for each replica, and reads
the updates over loopback as replicas do, but does not decode them. The result is the CPU time of this process.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import numpy as np

from benchmarks.harness import Options, finish
from tests.ps.net.served import TOKEN, ConcurrentShard, serve
from trilith.base.rpc.listening import raise_open_file_limit
from trilith.base.rpc.metadata import bearer_metadata
from trilith.cluster.coordinator.pace import seal_interval_s
from trilith.ps.block.block import Cursor
from trilith.ps.block.log import payload_bytes
from trilith.ps.messages import Push, RowGradients
from trilith.ps.net import connection
from trilith.ps.net.block_prefetcher import WAIT_S
from trilith.ps.net.messages import TargetShard, encode_read_request
from trilith.ps.net.selection import Selection
from trilith.ps.optimizers import AdaGrad
from trilith.ps.shard.shard import Shard
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec
from trilith.serving.config import MAX_REPLICAS, ServingConfig

if TYPE_CHECKING:
    from multiprocessing.synchronize import Semaphore

    from benchmarks.harness import Figures

_TABLE = "factors"
_WIDTH = 16
_SELECTION = Selection(((_TABLE, ()),))
_DEADLINE_S = 120.0


def run_replicas(address: str, replicas: int, start: Cursor, received: Semaphore) -> None:
    """Follow the shard until this process is ended. Each replica releases `received` for each update."""
    raise_open_file_limit()

    async def follow() -> None:
        channel = grpc.aio.insecure_channel(address, connection.CLIENT_OPTIONS)
        read: Any = channel.unary_stream(connection.grpc_method_path(connection.READ))
        epoch = start.epoch
        while True:
            after = Cursor(epoch, start.generation)
            request = encode_read_request(TargetShard(0, 1), after, int(WAIT_S * 1_000), _SELECTION)
            # The next version is published only once all replicas have this one, so a response has at most one.
            call = read(request, metadata=bearer_metadata(TOKEN), wait_for_ready=True)
            pieces = []
            with suppress(grpc.RpcError):  # a busy machine can miss a keepalive ping
                pieces = [piece async for piece in call]
            if len(pieces) > 1:  # an error is a single message
                epoch += 1
                received.release()

    async def follow_all() -> None:
        await asyncio.gather(*(follow() for _ in range(replicas)))

    asyncio.run(follow_all())


def measure(replicas: int, rows: int, versions: int) -> Figures:
    """Publish model versions that each change `rows` rows, and return the cost of delivering them."""
    data = ConcurrentShard(
        Shard(ShardSpec("bench", (TableSpec(_TABLE, _WIDTH, AdaGrad()),)), generation=0)
    )
    fids = np.arange(rows, dtype=np.uint64)
    gradients = RowGradients(fids, np.ones((rows, _WIDTH), np.float32), np.full(rows, 9, np.uint32))
    context = multiprocessing.get_context("spawn")
    received = context.Semaphore(0)

    costs_s = []
    with serve(data) as server:
        arguments = server.address, replicas, data.seal().cursor, received
        child = context.Process(target=run_replicas, args=arguments, daemon=True)
        child.start()
        try:
            for number in range(1 + versions):
                data.push(Push((Span("p", number, number + 1),), 0, rows={_TABLE: gradients}))
                began_s = time.process_time()
                block = data.seal()
                if not all(received.acquire(timeout=_DEADLINE_S) for _ in range(replicas)):
                    raise TimeoutError(f"a replica got no update within {_DEADLINE_S:g} s")
                costs_s.append(time.process_time() - began_s)
        finally:
            child.kill()
            child.join()

    version_s = float(np.mean(costs_s[1:]))  # the first version also opens the connections
    interval_s = seal_interval_s(1, replicas, ServingConfig().sync_interval_s)
    update_bytes = payload_bytes(_SELECTION.select_from(block))
    return {
        "update_bytes": update_bytes,
        "shard_ms_per_update_and_replica": 1_000 * version_s / replicas,
        "sync_interval_s": interval_s,
        "shard_cores": version_s / interval_s,
        "sent_bytes_per_s": update_bytes * replicas / interval_s,
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--replicas", type=int, default=MAX_REPLICAS)
    parser.add_argument("--rows", type=int, default=1_000, help="changed rows in each version")
    parser.add_argument("--versions", type=int, default=20)
    parser.add_argument("--quick", action="store_true", help="4 replicas, 100 rows, 2 versions")
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="write the results to this JSON file"
    )
    given = parser.parse_args()
    size = (4, 100, 2) if given.quick else (given.replicas, given.rows, given.versions)
    finish(Options(given.quick, given.json), measure(*size))


if __name__ == "__main__":
    main()
