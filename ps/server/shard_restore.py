"""Restore a shard from the checkpoint store."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from trilith.base.errors import NoCheckpointError, SpecError
from trilith.base.formatting import format_bytes
from trilith.base.machine import memory_limit_bytes
from trilith.ps.shard.shard import Shard
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.resume import Restorer
from trilith.ps.table.memory import row_bytes

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.block.block import Cursor
    from trilith.ps.shard.shard import ShardSpec
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain
    from trilith.ps.store.reading.restore import RowFilter

logger = logging.getLogger(__name__)

# Used only for resharding, which a shard server never does.
_MEMORY_BYTES = 64 << 20
# The allowance for the interpreter and its libraries, in addition to the rows.
_LIBRARIES_BYTES = 256 << 20


def restore_shard(
    store: Callable[[], Location],
    manifest: Manifest | None,
    spec: ShardSpec,
    shards: int,
    row_filter: RowFilter | None = None,
    on_progress: Callable[[], None] = lambda: None,
) -> Shard:
    """Restore one shard from a checkpoint, bypassing corrupt files, or initialize it if there is none.

    Raises StoreError or SpecError.
    """
    if manifest is None:
        return Shard(spec)

    model_bytes = sum(manifest.rows.get(table.name, 0) * row_bytes(table) for table in spec.tables)
    shard_bytes = model_bytes // shards
    limit_bytes = memory_limit_bytes()
    if shard_bytes + _LIBRARIES_BYTES > limit_bytes:
        raise SpecError(
            f"shard {spec.shard} has {format_bytes(shard_bytes)} of rows, too much for a container or machine with "
            f"{format_bytes(limit_bytes)}; give it more memory, or use more shards on a cluster"
        )

    location = store()
    restorer = Restorer(location, CheckpointCatalog(location), _log_info, _MEMORY_BYTES)
    [shard] = restorer.restore(manifest, [spec], shards, row_filter, on_progress)
    return shard


def newest_manifest(location: Location, shards: int) -> Manifest:
    """Return the newest intact checkpoint. Raises NoCheckpointError unless it has `shards` shards."""
    manifest = CheckpointCatalog(location).newest_intact()
    if manifest is None or len(manifest.shards) != shards:
        raise NoCheckpointError(f"store {location.url} has no checkpoint with {shards} shard(s)")
    return manifest


def shard_chain(manifest: Manifest, shard: int) -> ShardChain:
    return next(chain for chain in manifest.shards if chain.shard == shard)


def shard_cursor(manifest: Manifest | None, shard: int, shards: int) -> Cursor | None:
    """Return a shard's model version in a checkpoint, or None unless the checkpoint has `shards` shards."""
    if manifest is None or len(manifest.shards) != shards:
        return None
    return shard_chain(manifest, shard).cursor


def _log_info(message: str) -> None:
    logger.info("%s", message)
