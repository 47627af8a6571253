"""A small store as a job leaves it: two shards, a checkpoint for every epoch."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from tests.ps.store.models import TABLES, commit, push, specs
from trilith.base.clock import SystemClock
from trilith.ps.shard.shard import Shard
from trilith.ps.store.description import describe_model
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease import acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder
from trilith.ps.store.writer import StoreWriter

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ps.store.manifest import Manifest


class SmallJob:
    """Learns, and makes checkpoints; holds the lease of the store until close()."""

    def __init__(
        self,
        url: str | Path,
        shards: int = 2,
        *,
        admin: str | None = None,
        elsewhere: bool = False,
        dead: bool = False,
        on_cluster: bool = False,
        secret: str | None = None,
    ) -> None:
        """dead: looks as if its process were gone. on_cluster: another one takes over from it then."""
        self.location = open_location(str(url))
        holder = LeaseHolder.for_this_process("clicks", admin, is_replaced=on_cluster)
        if secret:
            holder = replace(holder, nonce=secret)
        if dead:
            holder = replace(holder, started=holder.started + 1)
        if elsewhere:
            holder = replace(holder, host="elsewhere", boot="another", namespace="another")
        self.lease = acquire_lease(self.location, holder, clock=SystemClock(), lease_s=60.0)
        wanted = specs(shards)
        self.shards = [Shard(spec) for spec in wanted]
        for shard in self.shards:
            shard.promote(self.lease.fencing_token)
        chains = [ShardChain(number, None, ()) for number in range(shards)]
        self.writer = StoreWriter(
            self.location, self.lease, "m", describe_model(wanted), chains, clock=SystemClock()
        )
        self.step = 0

    def train_and_checkpoint(self, steps: int = 2) -> Manifest:
        """Learn so many steps, seal, make a checkpoint."""
        for _ in range(steps):
            push(self.shards, self.step)
            self.step += 1
        blocks = [shard.seal(self.step) for shard in self.shards]
        rows = {
            table.name: sum(shard.table(table.name).stats().rows for shard in self.shards)
            for table in TABLES
        }
        return commit(self.writer, self.location, blocks, b"worker", rows)

    def close(self) -> None:
        """Release the lease."""
        self.lease.release()


def make_store(url: str | Path, epochs: int = 4, shards: int = 2) -> list[Manifest]:
    """A store of so many checkpoints, on which no job runs any more."""
    job = SmallJob(url, shards)
    manifests = [job.train_and_checkpoint() for _ in range(epochs)]
    job.close()
    return manifests
