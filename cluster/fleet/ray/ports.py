"""The client through which the coordinator calls a shard server that runs in a Ray actor."""

from __future__ import annotations

from typing import TYPE_CHECKING, Concatenate, ParamSpec, TypeVar

from trilith.cluster.fleet.ray.calls import result_of, submit
from trilith.ps.actor import ShardActor
from trilith.ps.server.port import LOAD_S, Work, time_left_s

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from ray.actor import ActorHandle

    from trilith.ps.block.block import Cursor
    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.server.port import RolledBack, SavedBlock, ShardServerStatus
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.status import InspectedRow, InspectedSlot, TableStatus
    from trilith.ps.store.manifest import Manifest

P = ParamSpec("P")
R = TypeVar("R")

# A process that does not respond to hello() within this time counts as unavailable.
_HELLO_S = 3.0
# The deadline of quick queries and commands.
_POLL_S = 15.0
# Sealing gathers an epoch's rows, and leading waits for calls in flight.
_TURN_S = 60.0
# Writing the sealed blocks depends on the store's speed.
_SAVE_S = 120.0
# The deadlines of these methods count only the time in which this work makes no progress.
_WORK: dict[str, Work] = {"seal": "seal", "save": "save"}
_WORK |= {"restore": "load", "compare": "load", "roll_back": "load"}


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

    def hello(self) -> ShardServerStatus:
        return self._call(ShardActor.hello, _HELLO_S)

    def restore(
        self, term: int, spec: ShardSpec, shards: int, manifest: Manifest | None
    ) -> ShardServerStatus:
        limit = self._rows_bytes.get(shards)
        return self._call(ShardActor.restore, LOAD_S, term, spec, shards, manifest, limit)

    def follow(
        self, term: int, spec: ShardSpec, shards: int, manifest: Manifest | None, leader: str
    ) -> ShardServerStatus:
        limit = self._rows_bytes.get(shards)
        return self._call(ShardActor.follow, _TURN_S, term, spec, shards, manifest, leader, limit)

    def lead(
        self, term: int, generation: int, *, epoch: int, follows: Cursor | None = None
    ) -> ShardServerStatus:
        return self._call(ShardActor.lead, _TURN_S, term, generation, epoch=epoch, follows=follows)

    def step_down(self, term: int) -> ShardServerStatus:
        return self._call(ShardActor.step_down, _POLL_S, term)

    def prepare_seal(self, term: int) -> None:
        self._call(ShardActor.prepare_seal, _TURN_S, term)

    def cut(self, term: int, epoch: int, sealed_us: int) -> None:
        self._call(ShardActor.cut, _TURN_S, term, epoch, sealed_us)

    def seal(self, term: int, epoch: int, sealed_us: int) -> Cursor:
        return self._call(ShardActor.seal, _TURN_S, term, epoch, sealed_us)

    def save(self, term: int, after: Cursor, upto: int | None = None) -> SavedBlock:
        return self._call(ShardActor.save, _SAVE_S, term, after, upto)

    def compare(self, manifest: Manifest) -> RolledBack:
        return self._call(ShardActor.compare, LOAD_S, manifest)

    def roll_back(
        self, term: int, manifest: Manifest, present: Manifest, generation: int, *, epoch: int
    ) -> RolledBack:
        return self._call(
            ShardActor.roll_back, LOAD_S, term, manifest, present, generation, epoch=epoch
        )

    def tables(self) -> list[TableStatus]:
        return self._call(ShardActor.tables, _POLL_S)

    def inspect_fid(self, fid: int, table: str | None) -> list[InspectedRow]:
        return self._call(ShardActor.inspect_fid, _POLL_S, fid, table)

    def inspect_slot(
        self, slot: int, table: str | None, rows: int, order: RowOrder = "seen"
    ) -> list[InspectedSlot]:
        return self._call(ShardActor.inspect_slot, _TURN_S, slot, table, rows, order)

    def expire(self, term: int, *, dry_run: bool = False) -> Mapping[str, int]:
        return self._call(ShardActor.expire, _TURN_S, term, dry_run=dry_run)

    def digest(self) -> str:
        return self._call(ShardActor.digest, _SAVE_S)

    def _call(
        self,
        method: Callable[Concatenate[ShardActor, P], R],
        deadline_s: float,
        *args: P.args,
        **named: P.kwargs,
    ) -> R:
        name = method.__name__
        requested = submit(self._where, self._handle(), name, *args, **named)

        def extend() -> float:
            return time_left_s(self, _WORK[name], deadline_s) if name in _WORK else 0.0

        response: R = result_of(self._where, name, requested, deadline_s, extend)
        return response
