"""The client through which the coordinator calls a shard server that runs in a Ray actor."""

from __future__ import annotations

from typing import TYPE_CHECKING, Concatenate

from trilith.cluster.fleet.ray.calls import submit_call, wait_for_result
from trilith.ps.server.port import LOAD_S, Work, time_until_stall_s
from trilith.ps.server.shard_server import ShardServer

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from ray.actor import ActorHandle

    from trilith.ps.server.port import ShardServerStatus
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.manifest import Manifest

# A process that does not respond to hello() within this time counts as unavailable.
_HELLO_S = 3.0
# The deadline of quick queries and commands.
_POLL_S = 15.0
# The deadline of slower calls. For example, sealing gathers an epoch's rows, and leading waits for calls in flight.
_SLOW_S = 60.0
# Writing the sealed blocks depends on the store's speed.
_SAVE_S = 120.0
# The kind of work whose progress the server reports, by method. The deadline of such a method counts only the time in
# which its work makes no progress.
_WORK: dict[str, Work] = {
    "seal": "seal",
    "save": "save",
    "restore": "load",
    "compare": "load",
    "roll_back": "load",
}


def _make_remote_method[**P, R](
    method: Callable[Concatenate[ShardServer, P], R], deadline_s: float
) -> Callable[Concatenate[ActorPort, P], R]:
    """Return a method of ActorPort that calls the shard server's `method` with this deadline."""

    def call(port: ActorPort, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return port.call(method, deadline_s, *args, **kwargs)

    return call


class ActorPort:
    """A ps.server.port.ShardPort that calls an actor. `handle` returns the current actor, if there is one.

    rows_bytes: A shard's default memory limit, by the number of shards.
    """

    def __init__(
        self,
        where: str,
        handle: Callable[[], ActorHandle | None],
        rows_bytes: Mapping[int, int | None],
    ) -> None:
        self._where = where
        self._rows_bytes = rows_bytes
        self._handle = handle

    hello = _make_remote_method(ShardServer.hello, _HELLO_S)
    lead = _make_remote_method(ShardServer.lead, _SLOW_S)
    step_down = _make_remote_method(ShardServer.step_down, _POLL_S)
    prepare_seal = _make_remote_method(ShardServer.prepare_seal, _SLOW_S)
    cut = _make_remote_method(ShardServer.cut, _SLOW_S)
    seal = _make_remote_method(ShardServer.seal, _SLOW_S)
    save = _make_remote_method(ShardServer.save, _SAVE_S)
    drop_saved = _make_remote_method(ShardServer.drop_saved, _SLOW_S)
    compare = _make_remote_method(ShardServer.compare, LOAD_S)
    roll_back = _make_remote_method(ShardServer.roll_back, LOAD_S)
    tables = _make_remote_method(ShardServer.tables, _POLL_S)
    inspect_fid = _make_remote_method(ShardServer.inspect_fid, _POLL_S)
    inspect_slot = _make_remote_method(ShardServer.inspect_slot, _SLOW_S)
    expire = _make_remote_method(ShardServer.expire, _SLOW_S)
    fence_loop = _make_remote_method(ShardServer.fence_loop, _SLOW_S)
    forget = _make_remote_method(ShardServer.forget, _SLOW_S)
    remove = _make_remote_method(ShardServer.remove, _SLOW_S)
    read_rows = _make_remote_method(ShardServer.read_rows, _SLOW_S)
    list_fids = _make_remote_method(ShardServer.list_fids, _SLOW_S)
    digest = _make_remote_method(ShardServer.digest, _SAVE_S)

    def restore(
        self, term: int, spec: ShardSpec, shards: int, manifest: Manifest | None
    ) -> ShardServerStatus:
        limit = self._rows_bytes.get(shards)
        return self.call(ShardServer.restore, LOAD_S, term, spec, shards, manifest, limit)

    def follow(
        self, term: int, spec: ShardSpec, shards: int, manifest: Manifest | None, leader: str
    ) -> ShardServerStatus:
        limit = self._rows_bytes.get(shards)
        return self.call(ShardServer.follow, _SLOW_S, term, spec, shards, manifest, leader, limit)

    def call[**P, R](
        self,
        method: Callable[Concatenate[ShardServer, P], R],
        deadline_s: float,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R:
        """Call a method of the shard server in its actor. Raises ShardUnavailableError on a timeout."""
        name = method.__name__
        pending_call = submit_call(self._where, self._handle(), name, *args, **kwargs)

        def deadline_extension_s() -> float:
            """Return how much longer to wait once the deadline has passed. The call fails unless this is positive."""
            return time_until_stall_s(self, _WORK[name], deadline_s) if name in _WORK else 0.0

        response: R = wait_for_result(
            self._where, name, pending_call, deadline_s, deadline_extension_s
        )
        return response
