"""Build the initial state of a standby, from a checkpoint or from a snapshot of the leader."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import NoCheckpointError, NoStoreError
from trilith.ps.block.pieces import expected_row_counts
from trilith.ps.server.shard_restore import newest_manifest, restore_shard, shard_cursor
from trilith.ps.shard.shard import Shard

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.server.concurrent_shard import ConcurrentShard
    from trilith.ps.shard.shard import ShardSpec
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest


@dataclass(slots=True)
class StandbyBootstrap:
    """A builder of the initial state of a standby (a shard's backup copy). Methods raise PsError on failure.

    hold: Wraps a shard for concurrent use, given the number of shards.
    prepare: Compiles the shard's kernels.
    manifest: The checkpoint for the first attempt, or None to start empty. Retries use the newest checkpoint.
    newest: Whether the first attempt also uses the newest checkpoint.
    """

    store: Callable[[], Location]
    hold: Callable[[Shard, int], ConcurrentShard]
    prepare: Callable[[ShardSpec], None]
    spec: ShardSpec
    shards: int
    manifest: Manifest | None
    newest: bool

    def from_store(self, release: Callable[[], None]) -> ConcurrentShard:
        """Compile the shard's kernels, then restore it from a checkpoint, after `release` frees the old copy."""
        self.prepare(self.spec)
        manifest = newest_manifest(self.store(), self.shards) if self.newest else self.manifest
        self.newest = True
        if manifest is not None:
            release()
        shard = restore_shard(self.store, manifest, self.spec, self.shards)
        return self.hold(shard, self.shards)

    def from_leader_snapshot(self, pieces: Iterable[Block]) -> ConcurrentShard:
        """Build the standby shard from the pieces of a full snapshot of the leader."""
        shard = Shard(self.spec)
        for piece in pieces:
            if piece.base:
                shard.reserve_rows(expected_row_counts(piece))
            for name, rows in piece.tables.items():
                shard.load(name, rows)

        # The last piece holds the header (ps.block.pieces).
        shard.finish_restore(replace(piece, base=True))
        return self.hold(shard, self.shards)

    def saved_cursor(self) -> Cursor | None:
        """Return the shard's model version in the newest checkpoint, or None if there is no checkpoint."""
        try:
            manifest = newest_manifest(self.store(), self.shards)
        except NoCheckpointError, NoStoreError:
            return None
        return shard_cursor(manifest, self.spec.shard, self.shards)
