"""Find the blocks that lead from one checkpoint to a later one (docs/design/checkpoints.md#following-changes).

Each checkpoint lists the blocks that it has added to the one before it. Later checkpoints may list a base snapshot or a
merged block in their place, so the *path* goes through every checkpoint in between.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import chain, pairwise
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import CorruptFileError, FileMissingError, StoreError
from trilith.ps.block.block import Cursor
from trilith.ps.store.formats.block_file import read_in_pieces
from trilith.ps.store.formats.rows import bucket_ranges
from trilith.ps.store.inventory import age_sort_key
from trilith.ps.store.manifest import decode_manifest
from trilith.ps.store.names import (
    MANIFESTS,
    block_end_version,
    block_name,
    manifest_name,
    parse_cursor,
)
from trilith.ps.stream import ROLLBACK

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ps.store.formats.rows import BucketRange
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain

ANOTHER_MODEL = "the store holds another model, or the model's definition has changed"
ROLLED_BACK = "the model was rolled back to an earlier state"
PRUNED = "the store no longer has all changes since the version"


class NoPathError(StoreError):
    """No blocks lead from one checkpoint to another. The message gives the reason."""


class PathBlock(NamedTuple):
    """A block file, with the hash buckets that its shard owned when it was written."""

    shard: int
    at: Cursor
    buckets: BucketRange
    size_bytes: int


def find_path(location: Location, first: Manifest, last: Manifest) -> list[PathBlock]:
    """Return the blocks that turn the rows of `first` into those of `last`, oldest first.

    Raises NoPathError, or another StoreError.
    """
    if first.at == last.at:
        return []
    if age_sort_key(last.at) < age_sort_key(first.at):
        raise NoPathError(ROLLED_BACK)

    checkpoints = chain([first], _checkpoints_between(location, first.at, last.at), [last])
    try:
        blocks = [
            block
            for earlier, later in pairwise(checkpoints)
            for block in _blocks_between(location, earlier, later)
        ]
        sizes = location.sizes([block_name(shard, at) for shard, at, _ in blocks])
    except FileMissingError as error:
        raise NoPathError(PRUNED) from error
    return [
        PathBlock(shard, at, buckets, sizes[block_name(shard, at)]) for shard, at, buckets in blocks
    ]


def _blocks_between(
    location: Location, earlier: Manifest, later: Manifest
) -> Iterator[tuple[int, Cursor, BucketRange]]:
    """Yield the blocks that a checkpoint has added to the one before it. Raises NoPathError, or another StoreError."""
    if not _has_same_model(earlier, later):
        raise NoPathError(ANOTHER_MODEL)
    if _is_resharding(earlier, later):
        return
    if len(earlier.shards) != len(later.shards):
        raise NoPathError(PRUNED)
    if _is_behind(earlier, later):
        raise NoPathError(ROLLED_BACK)

    for shard, buckets in enumerate(bucket_ranges(len(later.shards))):
        for at in _added_blocks(earlier, later, shard):
            if _restores_rows(location, earlier.shards[shard], at):
                raise NoPathError(ROLLED_BACK)
            yield shard, at, buckets


def _checkpoints_between(location: Location, first: Cursor, last: Cursor) -> Iterator[Manifest]:
    """Yield the readable checkpoints between two others, oldest first."""
    listed = location.list_after(MANIFESTS, manifest_name(first))
    cursors = filter(None, (parse_cursor(info.name) for info in listed))
    for at in sorted(cursors, key=age_sort_key):
        if age_sort_key(first) < age_sort_key(at) < age_sort_key(last):
            name = manifest_name(at)
            # The path may not need this checkpoint, and the caller notices if it does.
            with suppress(FileMissingError, CorruptFileError):
                yield decode_manifest(location.read(name), name)


def _has_same_model(earlier: Manifest, later: Manifest) -> bool:
    return (
        earlier.model == later.model
        and earlier.description.tables == later.description.tables
        and earlier.description.features == later.description.features
    )


def _is_resharding(earlier: Manifest, later: Manifest) -> bool:
    """Return whether a checkpoint holds the rows of an earlier one, rewritten for another number of shards."""
    is_rewritten = len(earlier.shards) != len(later.shards) and not any(
        shard.blocks for shard in later.shards
    )
    has_same_training = earlier.positions == later.positions and earlier.skips == later.skips
    # A deletion or a reset removes rows without training.
    return is_rewritten and has_same_training and earlier.rows == later.rows


def _is_behind(earlier: Manifest, later: Manifest) -> bool:
    """Return whether the event clock or a stream offset has gone back, as in a rollback."""
    has_lower_offset = any(
        after.positions.get(partition, offset) < offset
        for before, after in zip(earlier.shards, later.shards, strict=True)
        for partition, offset in before.positions.items()
    )
    return has_lower_offset or later.event_ts_us < earlier.event_ts_us


def _restores_rows(location: Location, before: ShardChain, at: Cursor) -> bool:
    """Return whether a shard's next block holds a rollback, which may also lead forward to an abandoned state."""
    generation = before.cursor.generation
    if block_end_version(at).generation == generation:
        return False
    head, pieces = read_in_pieces(location, before.shard, at, lambda _: None)
    # Retiring input files leaves the same mark, but writes no rows.
    return head.owners.get(ROLLBACK, 0) > generation and any(rows.fids.size for _, rows in pieces)


def _added_blocks(earlier: Manifest, later: Manifest, shard: int) -> tuple[Cursor, ...]:
    """Return the blocks that a shard has written between two checkpoints. Raises NoPathError."""
    versions = _versions(later.shards[shard])
    has_same_generation = earlier.at.generation == later.at.generation
    if earlier.shards[shard].cursor not in versions:
        raise NoPathError(PRUNED if has_same_generation else f"{ROLLED_BACK}, or {PRUNED}")

    added = later.shards[shard].blocks[versions.index(earlier.shards[shard].cursor) :]
    # A checkpoint adds one block, so further ones are from pruned checkpoints. These could hide a rollback, which
    # always starts a new generation.
    if len(added) > 1 and not has_same_generation:
        raise NoPathError(PRUNED)
    return added


def _versions(files: ShardChain) -> list[Cursor]:
    """Return the version on which each block of a chain builds, and then the chain's last version."""
    return [files.base or Cursor(0, 0), *map(block_end_version, files.blocks)]
