"""Shard servers of one shard in one process, which reach each other by made-up addresses; and their store."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from tests.conditions import until
from tests.ps.shards import SPEC, make_push
from trilith.base.clock import ManualClock, SystemClock
from trilith.base.errors import ShardUnavailableError
from trilith.ps.block.block import Cursor
from trilith.ps.block.codec import decode_block, encode_block
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.store.description import describe_model
from trilith.ps.store.manifest import Manifest, ShardChain, encode_manifest
from trilith.ps.store.names import manifest_name
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.ps.block.block import Block
    from trilith.ps.server.concurrent_shard import ShardServerLimits
    from trilith.ps.server.port import SavedBlock
    from trilith.ps.shard.shard import Shard, ShardSpec
    from trilith.ps.store.location import Location

DEADLINE_S = 60.0


class Wire:
    """A BlockSource to another shard server of the test; blocks cross it as bytes."""

    def __init__(self, world: World, address: str, shard: int, shards: int) -> None:
        self._world = world
        self._address = address
        self._of = (shard, shards)
        self._closed = threading.Event()

    def read(self, after: Cursor, wait_s: float) -> list[Block]:
        server = self._server()
        server.check_can_serve(*self._of, "read")
        return [decode_block(encode_block(block)) for block in server.read(after, min(wait_s, 0.1))]

    def base(self) -> Iterator[Block]:
        server = self._server()
        server.check_can_serve(*self._of, "base")
        return (decode_block(encode_block(piece)) for piece in server.base())

    def close(self) -> None:
        self._closed.set()

    def _server(self) -> ShardServer:
        if self._closed.is_set() or self._address not in self._world.servers:
            raise ShardUnavailableError(self._address, "it is gone")
        return self._world.servers[self._address]


class World:
    """A store, shard servers by address, and what a coordinator does with them: draws, seals, commits."""

    def __init__(self, folder: Path, spec: ShardSpec = SPEC) -> None:
        self.spec = spec
        self.clock = ManualClock(1_000_000)
        self.location: Location = open_location(str(folder))
        self.servers: dict[str, ShardServer] = {}
        self.generation = 0
        self.epoch = 0
        self.sealed = Cursor(0, 0)  # the newest that has not been lost
        self.manifests: list[Manifest] = []

    def server(self, address: str, limits: ShardServerLimits | None = None) -> ShardServer:
        """Start one (again)."""
        server = ShardServer(
            address,
            open_store=lambda: self.location,
            connect=lambda at, shard, shards: Wire(self, at, shard, shards),
            clock=self.clock,
            limits=limits,
        )
        server.address = address
        self.servers[address] = server
        return server

    def kill(self, server: ShardServer) -> None:
        """Nobody reaches it any more, and it does nothing any more."""
        del self.servers[server.address]
        server.close()

    def close(self) -> None:
        for server in self.servers.values():
            server.close()

    @property
    def newest(self) -> Manifest | None:
        return self.manifests[-1] if self.manifests else None

    @property
    def store_cursor(self) -> Cursor:
        """Where the store is."""
        return self.newest.shards[0].cursor if self.newest else Cursor(0, 0)

    def lead(self, server: ShardServer) -> None:
        self.generation += 1
        server.lead(1, self.generation, epoch=self.epoch)

    def start_leader(self, address: str, limits: ShardServerLimits | None = None) -> ShardServer:
        """A shard server that leads, from the newest checkpoint."""
        server = self.server(address, limits)
        server.restore(1, self.spec, 1, self.newest)
        self.sealed = self.store_cursor
        self.lead(server)
        return server

    def standby(
        self, address: str, leader: ShardServer, limits: ShardServerLimits | None = None
    ) -> ShardServer:
        server = self.server(address, limits)
        self.follow(server, leader)
        return server

    def follow(self, standby: ShardServer, leader: ShardServer) -> None:
        standby.follow(1, self.spec, 1, self.newest, leader.address)

    def seal(self, server: ShardServer, jump: int = 1) -> Cursor:
        self.epoch += jump
        self.sealed = server.seal(1, self.epoch, self.clock.now_us())
        return self.sealed

    def save(self, server: ShardServer) -> SavedBlock:
        """Save, and commit what was saved."""
        saved = server.save(1, self.store_cursor)
        if not saved.quiet:
            self.commit(saved)
        return saved

    def commit(self, saved: SavedBlock) -> Manifest:
        before = self.newest.shards[0] if self.newest else ShardChain(0, None, ())
        assert saved.head.previous_cursor == before.cursor
        chain = replace(
            before,
            blocks=(*before.blocks, saved.head.cursor),
            positions=dict(saved.head.positions),
        )
        manifest = Manifest(
            at=Cursor(saved.head.epoch, self.generation),
            model=self.spec.model,
            description=describe_model([self.spec]),
            shards=(chain,),
            positions=dict(saved.head.positions),
            event_ts_us=saved.head.event_ts_us,
            created_us=self.clock.now_us(),
            bytes_written=saved.n_bytes,
            rows=dict(saved.rows),
        )
        self.location.write(manifest_name(manifest.at), [encode_manifest(manifest)])
        self.manifests.append(manifest)
        return manifest

    def restored(self, manifest: Manifest | None = None) -> Shard:
        """What the store has."""
        from trilith.ps.server.shard_restore import restore_shard

        return restore_shard(lambda: self.location, manifest or self.newest, self.spec, 1)


def push(server: ShardServer, seed: int, step: int, *, generation: int = 0) -> bool:
    return server.push(make_push(seed, step, step + 1, generation=generation)).applied


def wait_for_catch_up(standby: ShardServer, at: Cursor) -> None:
    until(lambda: standby.hello().cursor == at, lambda: f"standby at {at}, it is {standby.hello()}")


def seal_until_synced(standby: ShardServer, world: World, leader: ShardServer) -> None:
    """Seal, as a coordinator does time and again, until a standby has come to the leader's side."""
    clock, waiting = SystemClock(), threading.Event()
    until_s = clock.monotonic_s() + DEADLINE_S
    while clock.monotonic_s() < until_s:
        at = world.seal(leader)
        for _ in range(10):
            if standby.hello().cursor == at:
                return
            waiting.wait(0.01)
    raise AssertionError(f"not within {DEADLINE_S:g} s: {standby.hello()}")
