"""The fids that changed between two checkpoints of a store, by shard."""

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

# Per shard: fids uint64[n] by table.
FidsByShard = list[dict[str, "U64"]]


def changed_between(
    location: Location,
    manifests: Iterable[Manifest],
    earlier: Manifest,
    later: Manifest,
    shards: int,
) -> FidsByShard | None:
    """The fids that any block between two checkpoints changed or removed.

    manifests: all that are known, in any order; they say which block follows which. None if the
    blocks between are not all known: some were pruned, or the model was resharded in between.
    Raises StoreUnavailableError.
    """
    blocks = _path(manifests, earlier, later)
    if blocks is None:
        return None
    try:
        return split_by_shard(changed_fids(location, blocks), shards)
    except (CorruptFileError, FileMissingError):
        return None


def changed_fids(location: Location, blocks: Iterable[tuple[int, Cursor]]) -> dict[str, U64]:
    """Fids by table that any of the blocks changed or removed: uint64[n], ascending.

    Memory: the fids of one table twice, and one block. Raises what read_block raises.
    """
    found: dict[str, U64] = {}
    for shard, at in blocks:
        for name, rows in read_block(location, shard, at).tables.items():
            before = found.get(name, np.empty(0, dtype=np.uint64))
            found[name] = np.unique(np.concatenate([before, rows.fids, rows.removed]))
    return found


def all_fids(present: Sequence[Shard], restored: Sequence[Shard]) -> FidsByShard:
    """Every fid that has a row in `present` or `restored`, by its shard in the latter."""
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
    """The blocks (shard, cursor) from `earlier` to `later`; None if some are unknown."""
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
