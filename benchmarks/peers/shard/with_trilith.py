"""A shard in its own process, and a client that calls it as a worker does.

As a program, this module prints the shard's address, and serves until its standard input closes.
"""

from __future__ import annotations

import os
import secrets
import sys
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, NoReturn

import numpy as np

from benchmarks.harness import notify
from benchmarks.peers.shard import table
from trilith.base.clock import SystemClock
from trilith.ps.client import RoutingClient
from trilith.ps.messages import Push, RowGradients
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard
from trilith.ps.optimizers.adaptive import AdaGrad
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import F32, I64, U8, U64
    from trilith.ps.messages import PulledWeights

_TABLE = "embeddings"
_PARTITION = "log.parquet@0123456789ab"
_GENERATION = 1
_TOKEN_VARIABLE = "SHARD_BENCHMARK_TOKEN"  # noqa: S105  # the name of a variable
_FILL_ROWS = 16_384


class ShardTable:
    """A RemoteTable whose pushes have stream offsets, a fencing token and the row kinds of their pull."""

    def __init__(self, pid: int, client: RoutingClient, ids: U64) -> None:
        self.pid = pid
        self._client = client
        self._ids = ids
        self._clock = SystemClock()
        self._offset = 0
        self._pulled_fids = ids[:0]
        self._row_kinds: U8 | None = None

    def keys(self, rows: I64) -> U64:
        return self._ids[rows]

    def read(self, keys: U64) -> F32:
        return self._accept(keys, self._client.begin_pull({_TABLE: keys}, dense=False).result())

    def step(self, gradients: F32, next_keys: U64) -> F32:
        with self._client.coalesce_requests():
            push = self._client.begin_push(self._next_push(gradients))
            pull = self._client.begin_pull({_TABLE: next_keys}, dense=True)
        push.result()
        return self._accept(next_keys, pull.result())

    def fill(self) -> None:
        """Create every row, by training it with a gradient of zero."""
        for start in range(0, len(self._ids), _FILL_ROWS):
            weights = self.read(self._ids[start : start + _FILL_ROWS])
            self._client.push(self._next_push(np.zeros_like(weights)))

    def _accept(self, fids: U64, pulled: PulledWeights) -> F32:
        self._pulled_fids = fids
        self._row_kinds = pulled.row_kinds.get(_TABLE)
        return pulled.rows[_TABLE]

    def _next_push(self, gradients: F32) -> Push:
        examples = len(gradients)
        span = Span(_PARTITION, self._offset, self._offset + examples)
        self._offset = span.end

        counts = np.ones(examples, np.uint32)
        rows = RowGradients(self._pulled_fids, gradients, counts, row_kinds=self._row_kinds)
        now_us = self._clock.now_us()
        return Push((span,), now_us, _GENERATION, {_TABLE: rows}, examples=examples)


@contextmanager
def open_table(ids: U64) -> Iterator[ShardTable]:
    """Start a shard with a row for each ID."""
    token = secrets.token_hex(16)
    with table.server_process([sys.executable, "-m", __name__], {_TOKEN_VARIABLE: token}) as server:
        address = table.next_line(server, "the shard")
        shard = RemoteShard(
            address, 0, 1, token=token, clock=SystemClock(), deadline_s=table.TIMEOUT_S
        )
        with closing(RoutingClient([shard])) as client:
            client.fence({_PARTITION: _GENERATION})
            remote = ShardTable(server.pid, client, ids)
            remote.fill()
            yield remote


def _no_standbys(*_: object) -> NoReturn:
    raise table.BenchmarkError("the benchmark's shard has no other shard to follow")


def _serve() -> None:
    optimizer = AdaGrad(
        learning_rate=table.LEARNING_RATE,
        initial_accumulator=table.INITIAL_ACCUMULATOR,
        epsilon=table.EPSILON,
    )
    spec = ShardSpec("benchmark", (TableSpec(_TABLE, table.DIM, optimizer, Initializer("zeros")),))
    server = ShardServer("benchmark", open_store=None, connect=_no_standbys, clock=SystemClock())
    server.restore(1, spec, 1, None)
    server.lead(1, _GENERATION, epoch=0)
    with ShardDataServer(server, token=os.environ[_TOKEN_VARIABLE]) as service:
        notify(service.address)
        sys.stdin.read()


if __name__ == "__main__":
    _serve()
