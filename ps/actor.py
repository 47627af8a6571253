"""The Ray actor that runs a shard server and its data service."""

from __future__ import annotations

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from trilith.base.clock import SystemClock
from trilith.base.machine import memory_limit_bytes
from trilith.base.rpc.tracing import start_tracing
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard
from trilith.ps.server.concurrent_shard import ShardServerLimits
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.server.unattended import UnattendedEpochs
from trilith.ps.store.opening import open_location
from trilith.ps.table.memory import rows_budget

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.rpc.tracing import TracingSection
    from trilith.ps.block.block import Cursor
    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.net.access import DataAccess
    from trilith.ps.server.port import RolledBack, SavedBlock, ShardServerStatus
    from trilith.ps.shard.shard import ShardSpec
    from trilith.ps.status import InspectedRow, InspectedSlot, TableStatus
    from trilith.ps.store.manifest import Manifest


@dataclass(frozen=True, slots=True)
class ShardActorSpec:
    """The settings that a shard actor is started with.

    instance: The instance name, such as shard-3.1. store: The checkpoint store's URL. access: Token and TLS.
    listen: The address to bind, by default the node's IP address in Ray. tracing: See start_tracing.
    seal_every_s: The sync interval to use while the coordinator is absent. None disables this fallback.
    memory_bytes: The memory that the job has reserved for this process.
    """

    instance: str
    store: str = field(repr=False)
    access: DataAccess
    listen: str | None = None
    limits: ShardServerLimits = field(default_factory=ShardServerLimits)
    tracing: TracingSection | None = None
    seal_every_s: float | None = None
    memory_bytes: int | None = None


class ShardActor:
    """A Ray actor that hosts one parameter server shard.

    Apply ray.remote with max_concurrency above 1, so that hello() and seal() do not wait for a restore.
    """

    def __init__(self, spec: ShardActorSpec) -> None:
        ip = _node_ip()
        start_tracing(spec.tracing, spec.instance)
        clock, access = SystemClock(), spec.access
        self._stopped = threading.Event()
        memory_bytes = min(filter(None, (spec.memory_bytes, memory_limit_bytes())))
        self._host = ShardServer(
            spec.instance,
            open_store=lambda: open_location(spec.store),
            connect=lambda address, shard, shards: RemoteShard(
                address, shard, shards, token=access.token, tls=access.tls, clock=clock
            ),
            clock=clock,
            node=f"{socket.gethostname()} ({ip})",
            limits=replace(spec.limits, rows_bytes=rows_budget(memory_bytes)),
        )
        self._server = ShardDataServer(
            self._host, token=access.token, tls=access.tls, host=spec.listen or ip
        )
        self._server.start()
        self._host.address = self._server.address
        # Ray spreads calls over its threads, and glibc keeps freed memory per thread, so each would grow to
        # the size of the largest epoch or save. Two fixed threads avoid that, and epochs do not wait for
        # saves. stop() leaves them running, so that a later call still fails with the shard server's own
        # error.
        self._sealing = ThreadPoolExecutor(1, "sealing")
        self._unattended = (
            None if spec.seal_every_s is None else UnattendedEpochs(self._host, spec.seal_every_s)
        )
        self._saving = ThreadPoolExecutor(1, "saving")

    def stay(self) -> None:
        """Block until stop() is called. A caller can wait on this call to detect that the actor has exited."""
        self._stopped.wait()

    def stop(self) -> None:
        """Stop serving and replicating. Unsaved updates are lost."""
        if self._unattended is not None:
            self._unattended.stop()
        self._host.close()
        self._server.stop()
        self._stopped.set()

    def hello(self) -> ShardServerStatus:
        return self._host.hello()

    def restore(
        self,
        term: int,
        spec: ShardSpec,
        shards: int,
        manifest: Manifest | None,
        share_bytes: int | None = None,
    ) -> ShardServerStatus:
        return self._host.restore(term, spec, shards, manifest, share_bytes)

    def follow(
        self,
        term: int,
        spec: ShardSpec,
        shards: int,
        manifest: Manifest | None,
        leader: str,
        share_bytes: int | None = None,
    ) -> ShardServerStatus:
        return self._host.follow(term, spec, shards, manifest, leader, share_bytes)

    def lead(
        self, term: int, generation: int, *, epoch: int, follows: Cursor | None = None
    ) -> ShardServerStatus:
        return self._host.lead(term, generation, epoch=epoch, follows=follows)

    def step_down(self, term: int) -> ShardServerStatus:
        return self._host.step_down(term)

    def prepare_seal(self, term: int) -> None:
        self._sealing.submit(self._host.prepare_seal, term).result()

    def cut(self, term: int, epoch: int, sealed_us: int) -> None:
        self._sealing.submit(self._host.cut, term, epoch, sealed_us).result()

    def seal(self, term: int, epoch: int, sealed_us: int) -> Cursor:
        return self._sealing.submit(self._host.seal, term, epoch, sealed_us).result()

    def save(self, term: int, after: Cursor, upto: int | None = None) -> SavedBlock:
        return self._saving.submit(self._host.save, term, after, upto).result()

    def compare(self, manifest: Manifest) -> RolledBack:
        return self._host.compare(manifest)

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
