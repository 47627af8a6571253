"""The process of a shard on a Ray cluster: its host, and its data service. A few lines on purpose."""

from __future__ import annotations

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from trilith.base.clock import SystemClock
from trilith.base.rpc.tracing import start_tracing
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard
from trilith.ps.server.concurrent_shard import ShardServerLimits
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.server.unattended import UnattendedEpochs
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.rpc.tracing import TracingSection
    from trilith.ps.block.block import Cursor
    from trilith.ps.net.access import DataAccess
    from trilith.ps.row_order import RowOrder
    from trilith.ps.server.port import RolledBack, SavedBlock, ShardServerStatus
    from trilith.ps.shard import ShardSpec
    from trilith.ps.status import InspectedRow, InspectedSlot, TableStatus
    from trilith.ps.store.manifest import Manifest


@dataclass(frozen=True, slots=True)
class ShardActorSpec:
    """What a shard's process is started with.

    seat: its name, such as shard-3.1. store: URL of the job's. access: to the job's data services.
    listen: the address to listen at; None: the one by which Ray knows the machine. tracing: see start_tracing.
    seal_every_s: the job's interval, for when no coordinator asks; None: then nothing is sealed.
    """

    seat: str
    store: str = field(repr=False)
    access: DataAccess
    listen: str | None = None
    limits: ShardServerLimits = field(default_factory=ShardServerLimits)
    tracing: TracingSection | None = None
    seal_every_s: float | None = None


class ShardActor:
    """A ShardPort. ray.remote is applied by whoever starts it; give it several threads
    (max_concurrency), or hello() and seal() wait for a restore.
    """

    def __init__(self, spec: ShardActorSpec) -> None:
        ip = _node_ip()
        start_tracing(spec.tracing, spec.seat)
        clock, access = SystemClock(), spec.access
        self._stopped = threading.Event()
        self._host = ShardServer(
            spec.seat,
            open_store=lambda: open_location(spec.store),
            connect=lambda address, shard, shards: RemoteShard(
                address, shard, shards, token=access.token, tls=access.tls, clock=clock
            ),
            clock=clock,
            node=f"{socket.gethostname()} ({ip})",
            limits=spec.limits,
        )
        self._server = ShardDataServer(
            self._host, token=access.token, tls=access.tls, host=spec.listen or ip
        )
        self._server.start()
        self._host.address = self._server.address
        # Ray makes each call in another of its threads, and glibc keeps freed memory for each thread: all of them
        # would come to hold as much as the largest epoch, or save, takes. Two threads, since epochs do not wait for
        # a save. stop() leaves them: a call that comes later must still fail with the error of the shard server.
        self._sealing = ThreadPoolExecutor(1, "sealing")
        self._unattended = (
            None if spec.seal_every_s is None else UnattendedEpochs(self._host, spec.seal_every_s)
        )
        self._saving = ThreadPoolExecutor(1, "saving")

    def stay(self) -> None:
        """Return when the process is told to stop, and not before: who waits for it learns of its end."""
        self._stopped.wait()

    def stop(self) -> None:
        """Serve and follow no more. What is not saved is lost with the process."""
        if self._unattended is not None:
            self._unattended.stop()
        self._host.close()
        self._server.stop()
        self._stopped.set()

    def hello(self) -> ShardServerStatus:
        return self._host.hello()

    def restore(
        self, term: int, spec: ShardSpec, shards: int, manifest: Manifest | None
    ) -> ShardServerStatus:
        return self._host.restore(term, spec, shards, manifest)

    def follow(
        self, term: int, spec: ShardSpec, shards: int, manifest: Manifest | None, leader: str
    ) -> ShardServerStatus:
        return self._host.follow(term, spec, shards, manifest, leader)

    def lead(
        self, term: int, generation: int, *, epoch: int, follows: Cursor | None = None
    ) -> ShardServerStatus:
        return self._host.lead(term, generation, epoch=epoch, follows=follows)

    def step_down(self, term: int) -> ShardServerStatus:
        return self._host.step_down(term)

    def cut(self, term: int, epoch: int, sealed_us: int) -> None:
        self._sealing.submit(self._host.cut, term, epoch, sealed_us).result()

    def seal(self, term: int, epoch: int, sealed_us: int) -> Cursor:
        return self._sealing.submit(self._host.seal, term, epoch, sealed_us).result()

    def save(self, term: int, after: Cursor, upto: int | None = None) -> SavedBlock:
        return self._saving.submit(self._host.save, term, after, upto).result()

    def roll_back(
        self, term: int, manifest: Manifest, present: Manifest, generation: int, *, epoch: int
    ) -> RolledBack:
        return self._host.roll_back(term, manifest, present, generation, epoch=epoch)

    def tables(self) -> list[TableStatus]:
        return self._host.tables()

    def inspect_fid(self, fid: int, table: str | None) -> list[InspectedRow]:
        return self._host.inspect_fid(fid, table)

    def inspect_slot(
        self, slot: int, table: str | None, rows: int, order: RowOrder = "seen"
    ) -> list[InspectedSlot]:
        return self._host.inspect_slot(slot, table, rows, order)

    def expire(self, term: int, *, dry_run: bool = False) -> Mapping[str, int]:
        return self._host.expire(term, dry_run=dry_run)

    def digest(self) -> str:
        return self._host.digest()


def _node_ip() -> str:
    import ray

    find: Any = ray.util.get_node_ip_address
    return str(find())
