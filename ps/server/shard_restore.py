"""Restore a shard from checkpoints, and find the feature IDs that changed between two checkpoints."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import NoCheckpointError
from trilith.ps.shard import Shard
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.changed_fids import all_fids, changed_between
from trilith.ps.store.resume import Restorer

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import U64
    from trilith.ps.block.block import Cursor
    from trilith.ps.shard import ShardSpec
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain

logger = logging.getLogger(__name__)

# Used only for resharding, which a shard server never does.
_MEMORY_BYTES = 64 << 20


def restored_shard(
    store: Callable[[], Location], manifest: Manifest | None, spec: ShardSpec, shards: int
) -> Shard:
    """Restore one shard from a checkpoint, bypassing corrupt files, or initialize it if there is none.

    Raises StoreError or SpecError.
    """
    if manifest is None:
        return Shard(spec)
    location = store()
    restoring = Restorer(location, CheckpointCatalog(location), _notify, _MEMORY_BYTES)
    [shard] = restoring.restore(manifest, [spec], shards)
    return shard


def newest_manifest(location: Location, shards: int) -> Manifest:
    """Return the newest intact checkpoint. Raises NoCheckpointError unless it has `shards` shards."""
    manifest = CheckpointCatalog(location).newest_intact()
    if manifest is None or len(manifest.shards) != shards:
        raise NoCheckpointError(f"store {location.url} has no checkpoint with {shards} shard(s)")
    return manifest


def chain_of(manifest: Manifest, shard: int) -> ShardChain:
    return next(chain for chain in manifest.shards if chain.shard == shard)


def cursor_of(manifest: Manifest | None, shard: int, shards: int) -> Cursor | None:
    """Return a shard's model version in a checkpoint, or None unless the checkpoint has `shards` shards."""
    if manifest is None or len(manifest.shards) != shards:
        return None
    return chain_of(manifest, shard).cursor


def changed_in(
    location: Location,
    earlier: Manifest,
    later: Manifest,
    restored: Shard,
    present: Callable[[], Shard],
) -> dict[str, U64]:
    """Return the feature IDs whose rows may differ between two checkpoints of a shard, as uint64[n] by table.

    restored: The shard at checkpoint `earlier`.
    present: Returns the shard at checkpoint `later`. It is called only if the incremental updates in between
        were deleted, in which case all IDs are returned. Raises StoreError.
    """
    number, shards = restored.spec.shard, len(earlier.shards)
    if shards == len(later.shards):
        manifests = CheckpointCatalog(location).survey().manifests.values()
        # Rows stay on their shard unless the job is resharded, which breaks the chain.
        own = [_of_one(one, number) for one in manifests if len(one.shards) == shards]
        changed = changed_between(
            location, own, _of_one(earlier, number), _of_one(later, number), shards
        )
        if changed is not None:
            return changed[number]
    return all_fids([present()], [restored])[0]


def count_changed(restored: Shard, changed: Mapping[str, U64]) -> tuple[int, int]:
    """Return how many of the changed feature IDs have a row in the restored shard, and how many do not."""
    here = sum(int(np.count_nonzero(restored.table(n).contains(f))) for n, f in changed.items())
    return here, sum(fids.size for fids in changed.values()) - here


def _of_one(manifest: Manifest, shard: int) -> Manifest:
    return replace(manifest, shards=(chain_of(manifest, shard),))


def _notify(message: str) -> None:
    logger.info("%s", message)
