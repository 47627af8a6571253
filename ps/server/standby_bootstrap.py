"""Where a standby begins: at a checkpoint, or with a base of the leader."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import NoCheckpointError, NoStoreError
from trilith.ps.server.shard_restore import cursor_of, newest_manifest, restored_shard
from trilith.ps.shard import Shard

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.server.concurrent_shard import ConcurrentShard
    from trilith.ps.shard import ShardSpec
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest


class StandbyBootstrap:
    """Where a standby of one shard, of so many, can begin. Each method raises PsError where it cannot.

    manifest: the checkpoint to begin at for the first time, None: from nothing; after that, or from
    the first time on where `newest` is asked for, it is the newest there is.
    """

    def __init__(
        self,
        store: Callable[[], Location],
        hold: Callable[[Shard, int], ConcurrentShard],
        prepare: Callable[[ShardSpec], None],
        spec: ShardSpec,
        shards: int,
        manifest: Manifest | None,
        *,
        newest: bool,
    ) -> None:
        self._store = store
        self._hold = hold
        self._prepare = prepare
        self._spec = spec
        self._shards = shards
        self._manifest = manifest
        self._newest = newest

    def from_store(self) -> ConcurrentShard:
        """As a checkpoint has it. What the shard will need is compiled first."""
        self._prepare(self._spec)
        manifest = newest_manifest(self._store(), self._shards) if self._newest else self._manifest
        self._newest = True
        shard = restored_shard(self._store, manifest, self._spec, self._shards)
        return self._hold(shard, self._shards)

    def from_base(self, base: Block) -> ConcurrentShard:
        """As a base of the leader has it."""
        shard = Shard(self._spec)
        shard.apply(base)
        return self._hold(shard, self._shards)

    def saved(self) -> Cursor | None:
        """Where the store stands; None where it has no checkpoint."""
        try:
            manifest = newest_manifest(self._store(), self._shards)
        except (NoCheckpointError, NoStoreError):
            return None
        return cursor_of(manifest, self._spec.shard, self._shards)
