"""Find the feature IDs that changed between two checkpoints, by shard."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import CorruptFileError, FileMissingError
from trilith.ps.store.block_file import read_block
from trilith.ps.store.rows import split_by_shard

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.base.arrays import U64
    from trilith.ps.block.block import Cursor
    from trilith.ps.shard import Shard
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest

# For each shard, the uint64[n] fids by table.
FidsByShard = list[dict[str, "U64"]]


def changed_between(
    location: Location,
    manifests: Iterable[Manifest],
    earlier: Manifest,
    later: Manifest,
    shards: int,
) -> FidsByShard | None:
    """Return the feature IDs whose embeddings were changed or removed between two checkpoints.

    Returns None if some updates were pruned, or the model was resharded. Raises StoreUnavailableError.
    manifests: All known checkpoint manifests, in any order. They determine the order of the updates.
    """
    blocks = _path(manifests, earlier, later)
    if blocks is None:
        return None
    try:
        return split_by_shard(changed_fids(location, blocks), shards)
    except (CorruptFileError, FileMissingError):
        return None


def changed_fids(location: Location, blocks: Iterable[tuple[int, Cursor]]) -> dict[str, U64]:
    """Return, by table, the sorted feature IDs that these stored model updates changed or removed.

    Peak memory is one update plus twice the IDs of one table. Raises the same errors as read_block().
    """
    found: dict[str, U64] = {}
    for shard, at in blocks:
        for name, rows in read_block(location, shard, at).tables.items():
            before = found.get(name, np.empty(0, dtype=np.uint64))
            found[name] = np.unique(np.concatenate([before, rows.fids, rows.removed]))
    return found


def all_fids(present: Sequence[Shard], restored: Sequence[Shard]) -> FidsByShard:
    """Return every feature ID in either set of shards, grouped by its shard in the `restored` set."""
    found: dict[str, list[U64]] = {}
    for shard in (*present, *restored):
        for table in shard.spec.tables:
            found.setdefault(table.name, []).append(shard.table(table.name).export().fids)
    return split_by_shard(
        {name: np.unique(np.concatenate(fids)) for name, fids in found.items()}, len(restored)
    )


def _path(
    manifests: Iterable[Manifest], earlier: Manifest, later: Manifest
) -> list[tuple[int, Cursor]] | None:
    """List the (shard, version) of each update between two checkpoints, or None if any is unknown."""
    if len(earlier.shards) != len(later.shards):
        return None
    before: dict[tuple[int, Cursor], Cursor] = {}
    for manifest in (*manifests, later):
        for chain in manifest.shards:
            cursor = chain.base
            for at in chain.blocks:
                if cursor is not None:
                    before[chain.shard, at] = cursor
                cursor = at
    path: list[tuple[int, Cursor]] = []
    for start, end in zip(earlier.shards, later.shards, strict=True):
        at = end.cursor
        while at != start.cursor:
            previous = before.get((end.shard, at))
            if previous is None:
                return None
            path.append((end.shard, at))
            at = previous
    return path
