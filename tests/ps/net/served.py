"""A shard behind its data service, in this process."""

from __future__ import annotations

import socket
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np

from tests.ps.shards import make_push
from trilith.base.clock import SystemClock
from trilith.base.errors import NotLeadingError
from trilith.base.rpc.addresses import host_of
from trilith.base.rpc.grpc_tls import open_channel
from trilith.base.rpc.metadata import bearer_metadata
from trilith.ps.block.block import Cursor
from trilith.ps.block.log import BlockLog
from trilith.ps.net import connection, messages
from trilith.ps.net.data import LEADERS_CALLS
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from trilith.base.arrays import U64
    from trilith.base.rpc.tls import Tls
    from trilith.ps.block.block import Block
    from trilith.ps.messages import PulledWeights, Push, PushReceipt
    from trilith.ps.net.data import Call
    from trilith.ps.shard.shard import Shard
    from trilith.ps.stream import Positions


TOKEN = "a word of this job's own"  # noqa: S105
# No test waits as long; a machine that is busy may need some of it.
DEADLINE_S = 60.0


class ConcurrentShard:
    """ShardData of one shard: calls one at a time, blocks from a log. gate: pushes wait for it."""

    def __init__(self, shard: Shard, shards: int = 1) -> None:
        self.shard = shard
        self.log = BlockLog()
        self.leading = True
        self.gate = threading.Event()
        self.gate.set()
        self.pushed: list[Push] = []
        self.requested: list[Call] = []
        self._shards = shards
        self._lock = threading.Lock()

    def check_can_serve(
        self, shard: int, shards: int, requested: Call, generation: int | None = None
    ) -> None:
        del generation
        self.requested.append(requested)
        leads = self.leading or requested not in LEADERS_CALLS
        if (shard, shards) != (self.shard.spec.shard, self._shards) or not leads:
            raise NotLeadingError("here", requested, f"holds shard {self.shard.spec.shard}")

    def pull(self, fids: Mapping[str, U64], *, dense: bool) -> PulledWeights:
        with self._lock:
            return self.shard.begin_pull(fids, dense=dense).result()

    def push(self, push: Push) -> PushReceipt:
        assert self.gate.wait(DEADLINE_S)
        with self._lock:
            self.pushed.append(push)
            return self.shard.push(push)

    def fence(self, owners: Mapping[str, int]) -> None:
        with self._lock:
            self.shard.fence(owners)

    def positions(self) -> Positions:
        with self._lock:
            return self.shard.positions()

    def read(self, after: Cursor, wait_s: float) -> list[Block]:
        self.log.wait_for(after, wait_s)
        return self.log.read(after)

    def base(self) -> list[Block]:
        with self._lock:
            return [self.shard.export(0)]

    def seal(self, sealed_us: int = 0) -> Block:
        with self._lock:
            block = self.shard.seal(sealed_us)
        self.log.append(block)
        return block


def serve(data: ConcurrentShard) -> ShardDataServer:
    """Its service, which listens once entered."""
    return ShardDataServer(data, token=TOKEN)


def remote(
    server: ShardDataServer,
    shard: int = 0,
    shards: int = 1,
    *,
    token: str = TOKEN,
    tls: Tls | None = None,
    deadline_s: float = DEADLINE_S,
) -> RemoteShard:
    """A handle on it."""
    return RemoteShard(
        server.address,
        shard,
        shards,
        token=token,
        tls=tls,
        clock=SystemClock(),
        deadline_s=deadline_s,
    )


@contextmanager
def ticketed_connection(address: str, tls: Tls | None = None) -> Iterator[socket.socket]:
    """Yield a connection for pushes and pulls that has presented its ticket, and nothing else."""
    with open_channel(address, tls) as control:
        call = control.unary_stream(connection.grpc_method_path(connection.OPEN))(
            messages.encode_open_request(messages.TargetShard(0, 1)),
            metadata=bearer_metadata(TOKEN),
            timeout=DEADLINE_S,
        )
        port, ticket = messages.decode_open_response(next(call))
        with socket.create_connection((host_of(address), port), DEADLINE_S) as connected:
            connected.sendall(ticket)
            yield connected


def exchange(channel, data):
    """Send any bytes, and return the frame that the shard responds with."""
    is_sent = channel.send([data])
    while not is_sent:
        assert channel.wait(DEADLINE_S, to_send=True)
        is_sent = channel.send_rest()
    while (response := channel.receive()) is None:
        assert channel.wait(DEADLINE_S, to_send=False)
    return response


EVERYTHING = {
    name: np.arange(120, dtype=np.uint64)
    | (np.arange(120, dtype=np.uint64) % np.uint64(2) << np.uint64(48))
    for name in ("linear", "factors")
}


def calls_of(handle: RemoteShard) -> tuple[Callable[[], object], ...]:
    """One of each kind."""
    return (
        lambda: handle.pull(EVERYTHING),
        lambda: handle.push(make_push(1, 0, 10)),
        lambda: handle.fence({"p": 1}),
        handle.positions,
        lambda: list(handle.base()),
        lambda: handle.read(Cursor(0, 0), 0.0),
    )
