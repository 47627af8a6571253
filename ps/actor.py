"""The Ray actor that runs a shard server and its data service."""

from __future__ import annotations

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Concatenate

from trilith.base.clock import SystemClock
from trilith.base.machine import memory_limit_bytes
from trilith.base.rpc.tracing import start_tracing
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard
from trilith.ps.server.concurrent_shard import ShardServerLimits
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.server.unattended import UnattendedEpochs
from trilith.ps.store.opening import open_location
from trilith.ps.table.memory import row_memory_budget

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.rpc.service_keys import TracingSection
    from trilith.ps.block.block import Cursor
    from trilith.ps.net.access import DataAccess
    from trilith.ps.server.port import SavedBlock
    from trilith.ps.shard.layer_sync import Layers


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


def _make_forwarding_method[**P, R](
    method: Callable[Concatenate[ShardServer, P], R],
) -> Callable[Concatenate[ShardActor, P], R]:
    """Return an actor method that calls `method` of the actor's shard server."""

    def forward(actor: ShardActor, /, *args: P.args, **named: P.kwargs) -> R:
        return method(actor.shard_server, *args, **named)

    forward.__name__ = method.__name__
    return forward


class ShardActor:
    """A Ray actor that hosts one parameter server shard.

    Apply ray.remote with max_concurrency above 1, so that hello() and seal() do not wait for a restore.
    """

    def __init__(self, spec: ShardActorSpec) -> None:
        ip = _node_ip()
        start_tracing(spec.tracing, spec.instance)
        clock = SystemClock()
        access = spec.access
        self._stopped = threading.Event()

        # Use the job's reservation, if it has one, but no more than this process can get.
        memory_bytes = min(filter(None, (spec.memory_bytes, memory_limit_bytes())))
        self.shard_server = ShardServer(
            spec.instance,
            open_store=lambda: open_location(spec.store),
            connect=lambda address, shard, shards: RemoteShard(
                address, shard, shards, token=access.token, tls=access.tls, clock=clock
            ),
            clock=clock,
            node=f"{socket.gethostname()} ({ip})",
            limits=replace(spec.limits, rows_bytes=row_memory_budget(memory_bytes)),
        )

        self._server = ShardDataServer(
            self.shard_server, token=access.token, tls=access.tls, host=spec.listen or ip
        )
        self._server.start()
        self.shard_server.address = self._server.address

        # Ray spreads calls over its threads, and glibc keeps freed memory per thread, so each would grow to
        # the size of the largest epoch or save. Two fixed threads avoid that, and epochs do not wait for
        # saves. stop() leaves them running, so that a later call still fails with the shard server's own
        # error.
        self._seal_executor = ThreadPoolExecutor(1, "sealing")
        self._save_executor = ThreadPoolExecutor(1, "saving")

        self._unattended: UnattendedEpochs | None = None
        if spec.seal_every_s is not None:
            self._unattended = UnattendedEpochs(self.shard_server, spec.seal_every_s)

    # ActorPort calls these by the names of the shard server's methods.
    hello = _make_forwarding_method(ShardServer.hello)
    restore = _make_forwarding_method(ShardServer.restore)
    follow = _make_forwarding_method(ShardServer.follow)
    lead = _make_forwarding_method(ShardServer.lead)
    step_down = _make_forwarding_method(ShardServer.step_down)
    drop_saved = _make_forwarding_method(ShardServer.drop_saved)
    compare = _make_forwarding_method(ShardServer.compare)
    roll_back = _make_forwarding_method(ShardServer.roll_back)
    tables = _make_forwarding_method(ShardServer.tables)
    inspect_fid = _make_forwarding_method(ShardServer.inspect_fid)
    inspect_slot = _make_forwarding_method(ShardServer.inspect_slot)
    expire = _make_forwarding_method(ShardServer.expire)
    fence_loop = _make_forwarding_method(ShardServer.fence_loop)
    forget = _make_forwarding_method(ShardServer.forget)
    remove = _make_forwarding_method(ShardServer.remove)
    read_rows = _make_forwarding_method(ShardServer.read_rows)
    list_fids = _make_forwarding_method(ShardServer.list_fids)
    digest = _make_forwarding_method(ShardServer.digest)

    def stay(self) -> None:
        """Block until stop() is called. A caller can wait on this call to detect that the actor has exited."""
        self._stopped.wait()

    def stop(self) -> None:
        """Stop serving and replicating. Unsaved updates are lost."""
        if self._unattended is not None:
            self._unattended.stop()
        self.shard_server.close()
        self._server.stop()
        self._stopped.set()

    def prepare_seal(self, term: int) -> None:
        self._seal_executor.submit(self.shard_server.prepare_seal, term).result()

    def cut(self, term: int, epoch: int, sealed_us: int, layers: Layers | None = None) -> bool:
        return self._seal_executor.submit(
            self.shard_server.cut, term, epoch, sealed_us, layers
        ).result()

    def seal(self, term: int, epoch: int, sealed_us: int, layers: Layers | None = None) -> Cursor:
        return self._seal_executor.submit(
            self.shard_server.seal, term, epoch, sealed_us, layers
        ).result()

    def save(self, term: int, after: Cursor, upto: int | None = None) -> SavedBlock:
        return self._save_executor.submit(self.shard_server.save, term, after, upto).result()


def _node_ip() -> str:
    import ray

    find: Any = ray.util.get_node_ip_address
    return str(find())
