"""Leaders in this process that can be cut off, killed and replaced, with a store: what a feed reads."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from tests.ps.store.models import commit, push, specs
from trilith.base.clock import SystemClock
from trilith.base.errors import NotLeadingError, ShardUnavailableError
from trilith.ps.block.block import Cursor
from trilith.ps.block.log import BlockLog
from trilith.ps.block.merge import merge_blocks
from trilith.ps.net.routing_table import Leader, RoutingTable
from trilith.ps.net.selection import Selection, apply_selection
from trilith.ps.shard.shard import Shard
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.description import describe_model
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.merging.compaction import compact
from trilith.ps.store.merging.reshard import reshard_bases
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.store.records.lease import acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder
from trilith.ps.store.writer import StoreWriter

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from trilith.ps.block.block import Block
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.manifest import Manifest

PLENTY = 1 << 28
_STEP_S = 0.02


class LeaderHere:
    """A shard that leads, and the blocks it hands out; unreachable where it is cut off."""

    def __init__(
        self, shard: Shard, shards: int, uncommitted: list[Block], max_blocks: int
    ) -> None:
        self.shard = shard
        self.shards = shards
        self.uncommitted = uncommitted
        self.log = BlockLog(max_blocks=max_blocks)
        self.reachable = True
        self.lock = threading.Lock()
        for block in uncommitted:
            self.log.append(block)

    def seal(self, epoch: int) -> None:
        with self.lock:
            block = self.shard.seal(epoch, epoch)
        self.uncommitted.append(block)
        self.log.append(block)


class Connection:
    """A BlockSource to a leader here."""

    def __init__(self, leader: LeaderHere | None, number: int, shards: int) -> None:
        self._leader = leader
        self._number = number
        self._shards = shards
        self._closed = False

    def read(self, after: Cursor, wait_s: float, selection: Selection | None = None) -> list[Block]:
        waited_s = 0.0
        while True:
            leader = self._reach()
            found = leader.log.read(after, limit=3)
            if found or waited_s >= wait_s:
                return [apply_selection(block, selection) for block in found]
            leader.log.wait_for(after, _STEP_S)
            waited_s += _STEP_S

    def base(self, selection: Selection | None = None) -> list[Block]:
        leader = self._reach()
        with leader.lock:
            return [apply_selection(leader.shard.export(0), selection)]

    def close(self) -> None:
        self._closed = True

    def _reach(self) -> LeaderHere:
        if self._closed or self._leader is None or not self._leader.reachable:
            raise ShardUnavailableError(f"shard {self._number}", "it is cut off")
        held = (self._leader.shard.spec.shard, self._leader.shards)
        if held != (self._number, self._shards):
            raise NotLeadingError(f"shard {self._number}", "read", f"holds {held}")
        return self._leader


class Leaders:
    """The shards of a job that learns, is saved, and whose leaders fail. One thread's own, but for
    connect().
    """

    def __init__(
        self,
        folder: Path,
        shards: int,
        *,
        max_blocks: int = 4,
        make_specs: Callable[[int], Sequence[ShardSpec]] = specs,
        learn: Callable[[Sequence[Shard], int], None] = push,
    ) -> None:
        """learn: pushes one step of the stream, by number, to all shards."""
        self._make_specs = make_specs
        self._learn = learn
        self.specs = make_specs(shards)
        self.location = open_location(str(folder))
        self._lease = acquire_lease(
            self.location, LeaseHolder.for_this_process("test"), clock=SystemClock(), lease_s=60.0
        )
        self._writer = StoreWriter(
            self.location,
            self._lease,
            self.specs[0].model,
            describe_model(self.specs),
            [ShardChain(number, None, ()) for number in range(shards)],
            clock=SystemClock(),
        )
        self._max_blocks = max_blocks
        self.generation = 1
        self.epoch = 0
        self.step = 0
        self.leaders: list[LeaderHere | None] = [
            LeaderHere(Shard(spec), shards, [], max_blocks) for spec in self.specs
        ]
        for shard in self.shards:
            shard.promote(1)
        self._lost: dict[int, LeaderHere] = {}
        self._by_address: dict[str, LeaderHere] = {}
        self._version = 0
        self.routing_table = self.tell()

    def close(self) -> None:
        self._lease.release()

    @property
    def has_all_leaders(self) -> bool:
        return all(leader is not None for leader in self.leaders)

    @property
    def shards(self) -> list[Shard]:
        return [leader.shard for leader in self.leaders if leader is not None]

    def cursors(self) -> list[Cursor]:
        return [shard.cursor for shard in self.shards]

    def tell(self) -> RoutingTable:
        """A new version of the routing table."""
        self._version += 1
        reported: list[Leader | None] = []
        for number, leader in enumerate(self.leaders):
            if leader is None:
                reported.append(None)
                continue
            address = f"here:{number}:{id(leader)}"
            self._by_address[address] = leader
            reported.append(Leader(number, address, leader.shard.cursor.generation))
        self.routing_table = RoutingTable((1, self._version), tuple(reported))
        return self.routing_table

    def connect(self, leader: Leader, shards: int) -> Connection:
        return Connection(self._by_address.get(leader.address), leader.shard, shards)

    def learn(self, steps: int) -> None:
        """As a worker does after a failure: from the oldest position of any shard."""
        assert self.has_all_leaders
        begin = min(shard.positions().get("p", 0) for shard in self.shards)
        self.step += steps
        for leader in self.leaders:
            assert leader is not None
            leader.lock.acquire()
        for step in range(begin, self.step):
            self._learn(self.shards, step)
        for leader in self.leaders:
            assert leader is not None
            leader.lock.release()

    def seal(self) -> None:
        self.epoch += 1
        for leader in self.leaders:
            if leader is not None:
                leader.seal(self.epoch)

    def save(self) -> Manifest:
        """One checkpoint, one merged block a shard."""
        self.seal()
        blocks = []
        for leader in self.leaders:
            assert leader is not None
            blocks.append(merge_blocks(leader.uncommitted))
            leader.uncommitted.clear()
        return commit(self._writer, self.location, blocks)

    def compact(self) -> None:
        """New bases, which later checkpoints go on from."""
        for chain in self._writer.chains:
            if chain.blocks:
                compact(self.location, chain, memory_bytes=PLENTY)
        self._writer.use_base_snapshots(
            {chain.shard: chain.cursor for chain in self._writer.chains}
        )

    def disconnect_all(self) -> None:
        """None that leads can be reached, though all go on."""
        self._reach(reachable=False)

    def reconnect_all(self) -> None:
        """All that lead can be reached again."""
        self._reach(reachable=True)

    def _reach(self, *, reachable: bool) -> None:
        for leader in self.leaders:
            if leader is not None:
                leader.reachable = reachable

    def kill(self, number: int) -> None:
        leader = self.leaders[number]
        if leader is not None:
            leader.reachable = False
            self._lost[number] = leader
            self.leaders[number] = None

    def replace(self, number: int, blocks: int) -> None:
        """From the newest checkpoint, and so many of the blocks sealed since: as a standby that
        had come so far.
        """
        lost = self._lost.pop(number)
        manifest = CheckpointCatalog(self.location).newest_intact()
        if manifest is None:
            shard = Shard(self.specs[number])
        else:
            [shard] = restore_shards(
                self.location, manifest, [self.specs[number]], shards=len(self.specs)
            )
        kept = lost.uncommitted[:blocks]
        for block in kept:
            shard.apply(block)
        self.generation += 1
        self.epoch += 1
        shard.promote(self.generation, epoch=self.epoch)
        self.leaders[number] = LeaderHere(shard, len(self.specs), kept, self._max_blocks)
        self.seal()

    def reshard(self, shards: int) -> None:
        """Other leaders, at the same positions; those there were go on handing out what they have."""
        manifest = self.save()
        self.generation += 2
        self.epoch += 1
        at = Cursor(self.epoch, self.generation - 1)
        chains, _ = reshard_bases(self.location, manifest, shards, at, memory_bytes=PLENTY)
        self.specs = self._make_specs(shards)
        fresh = restore_shards(self.location, replace(manifest, shards=chains), self.specs)
        for shard in fresh:
            shard.promote(self.generation, epoch=self.epoch)
        self.leaders = [LeaderHere(shard, shards, [], self._max_blocks) for shard in fresh]
        self._writer.replace_chains(chains)
        self.seal()
