"""What a shard server reads from the job's store: checkpoints of its shard, and what changed between two."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import NoCheckpointError
from trilith.ps.shard import Shard
from trilith.ps.store.catalog import Catalog
from trilith.ps.store.history import all_fids, changed_between
from trilith.ps.store.resume import Restorer

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import U64
    from trilith.ps.block.block import Cursor
    from trilith.ps.shard import ShardSpec
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain

logger = logging.getLogger(__name__)

# Only for cutting shards anew, which a shard server never does.
_MEMORY_BYTES = 64 << 20


def restored_shard(
    store: Callable[[], Location], manifest: Manifest | None, spec: ShardSpec, shards: int
) -> Shard:
    """One shard of so many as a checkpoint has it, round what is damaged; None: as it begins.

    Raises StoreError, SpecError.
    """
    if manifest is None:
        return Shard(spec)
    location = store()
    restoring = Restorer(location, Catalog(location), _say, _MEMORY_BYTES)
    [shard] = restoring.restore(manifest, [spec], shards)
    return shard


def newest_manifest(location: Location, shards: int) -> Manifest:
    """The newest checkpoint of so many shards. Raises NoCheckpointError, StoreError."""
    manifest = Catalog(location).newest_whole()
    if manifest is None or len(manifest.shards) != shards:
        raise NoCheckpointError(f"store {location.url} has no checkpoint of {shards} shard(s)")
    return manifest


def chain_of(manifest: Manifest, shard: int) -> ShardChain:
    return next(chain for chain in manifest.shards if chain.shard == shard)


def cursor_of(manifest: Manifest | None, shard: int, shards: int) -> Cursor | None:
    """Where a shard of so many stands in a checkpoint; None where that is of another number."""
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
    """Every fid in which one shard may differ between two checkpoints: uint64[n] by table.

    restored: the shard as of `earlier`; present: as of `later`, asked for only where blocks in between
    are gone, so that it can be any fid. Raises StoreError.
    """
    number, shards = restored.spec.shard, len(earlier.shards)
    if shards == len(later.shards):
        manifests = Catalog(location).survey().manifests.values()
        # Rows stay with their shard as long as the shards are not cut anew, which breaks the chain.
        own = [_of_one(one, number) for one in manifests if len(one.shards) == shards]
        changed = changed_between(
            location, own, _of_one(earlier, number), _of_one(later, number), shards
        )
        if changed is not None:
            return changed[number]
    return all_fids([present()], [restored])[0]


def count_changed(restored: Shard, changed: Mapping[str, U64]) -> tuple[int, int]:
    """Of the fids that changed, how many have a row, and how many have none."""
    here = sum(int(np.count_nonzero(restored.table(n).contains(f))) for n, f in changed.items())
    return here, sum(fids.size for fids in changed.values()) - here


def _of_one(manifest: Manifest, shard: int) -> Manifest:
    return replace(manifest, shards=(chain_of(manifest, shard),))


def _say(message: str) -> None:
    logger.info("%s", message)
