"""An in-memory listing of a store's files, and queries on it that need no I/O.

A file is identified by its shard and the cursor at which it ends. A merged block replaces several blocks. Its cursor is
that of its last version, with the generation negated. A chain whose `base` is None starts from an empty shard.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from trilith.ps.store.names import (
    base_name,
    block_end_version,
    block_name,
    merged_block_cursor,
    retired_offset_files,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from trilith.ps.block.block import Cursor
    from trilith.ps.store.location import FileInfo
    from trilith.ps.store.manifest import Manifest, ShardChain


@dataclass(frozen=True, slots=True)
class Inventory:
    """A listing of a checkpoint store's files at one moment.

    blocks, bases: The sizes in bytes of the block files and of the base snapshots, by shard and version.
    manifest_files: All manifest files, even corrupt ones.
    manifests: The readable manifests, including those of named snapshots, without the workers' saved state.
    pins: The checkpoint that each named snapshot keeps, by snapshot name.
    snapshot_files: The named snapshots' files, by file name.
    faults: The error message of each unreadable manifest or snapshot, by file name.
    foreign: The names of the files in `faults` that have another format version.
    fencing_tokens: The tokens of all writers that have locked the store.
    """

    blocks: Mapping[tuple[int, Cursor], int] = field(default_factory=dict)
    bases: Mapping[tuple[int, Cursor], int] = field(default_factory=dict)
    manifests: Mapping[Cursor, Manifest] = field(default_factory=dict)
    manifest_files: Mapping[Cursor, FileInfo] = field(default_factory=dict)
    pins: Mapping[str, Cursor] = field(default_factory=dict)
    snapshot_files: Mapping[str, FileInfo] = field(default_factory=dict)
    faults: Mapping[str, str] = field(default_factory=dict)
    foreign: frozenset[str] = frozenset()
    fencing_tokens: tuple[int, ...] = ()

    def oldest_first(self) -> list[Manifest]:
        return [self.manifests[at] for at in reversed(newest_first(self.manifests))]

    @property
    def newest_manifest(self) -> Manifest | None:
        return max(
            self.manifests.values(), key=lambda manifest: age_sort_key(manifest.at), default=None
        )

    @property
    def checkpoint_ids(self) -> list[Cursor]:
        """All checkpoints, newest first, including those whose manifests are unreadable."""
        return newest_first({*self.manifests, *self.manifest_files})

    def missing_files(self, manifest: Manifest) -> list[str]:
        """Return the files that a manifest references but the store lacks."""
        missing = []
        for chain in manifest.shards:
            if chain.base is not None and (chain.shard, chain.base) not in self.bases:
                missing.append(base_name(chain.shard, chain.base))
            missing += [
                block_name(chain.shard, at)
                for at in chain.blocks
                if (chain.shard, at) not in self.blocks
            ]
        return missing

    def manifest_avoiding_damage(
        self, manifest: Manifest, damaged: Collection[str]
    ) -> Manifest | None:
        """Return a manifest for the same checkpoint that uses only intact files, or None if impossible.

        A base snapshot can replace all earlier files. A damaged base snapshot or merged block can be
        replaced by the files that it was compacted from, if they still exist.
        """
        chains = [self._intact_chain(chain, manifest, damaged) for chain in manifest.shards]
        intact = [chain for chain in chains if chain is not None]
        return replace(manifest, shards=tuple(intact)) if len(intact) == len(chains) else None

    def newest_intact(self, damaged: Collection[str]) -> Manifest | None:
        """Return the newest checkpoint that can be restored without the damaged files."""
        for at in newest_first(self.manifests):
            whole = self.manifest_avoiding_damage(self.manifests[at], damaged)
            if whole is not None:
                return whole
        return None

    def _intact_chain(
        self, chain: ShardChain, manifest: Manifest, damaged: Collection[str]
    ) -> ShardChain | None:
        """Return a chain of intact files that restores the same version as `chain`, or None if there is none.

        For example, if the base snapshot at 5 of the chain 5, 6, 7 is damaged, and an older checkpoint has the chain
        3, 4, 5, then the result is the base snapshot at 3 with the blocks 4 to 7.
        """
        shard = chain.shard

        def has_intact_base(at: Cursor) -> bool:
            return (shard, at) in self.bases and base_name(shard, at) not in damaged

        def has_intact_block(at: Cursor) -> bool:
            return (shard, at) in self.blocks and block_name(shard, at) not in damaged

        is_base_usable = chain.base is None or has_intact_base(chain.base)
        if is_base_usable and all(map(has_intact_block, chain.blocks)):
            return chain

        # Walk back from the chain's end to an intact base snapshot, or to the shard's first block.
        predecessors = self._predecessors(shard, manifest)
        blocks: list[Cursor] = []
        at: Cursor | None = chain.cursor
        while at is not None and not has_intact_base(at):
            # Prefer a merged block that ends at this version. However, a chain must not end with a merged block.
            is_last_block = not blocks
            merged = merged_block_cursor(at)
            if not is_last_block and merged in predecessors and has_intact_block(merged):
                at = merged
            if not has_intact_block(at) or at not in predecessors:
                return None
            blocks.append(at)
            at = predecessors[at]
        return replace(chain, base=at, blocks=tuple(reversed(blocks)))

    def _predecessors(self, shard: int, manifest: Manifest) -> dict[Cursor, Cursor | None]:
        """Map each of a shard's blocks to the version that it builds on, or to None for the shard's first block.

        The result combines the chains of all checkpoints. They cannot conflict, because a cursor identifies one block.
        """
        predecessors: dict[Cursor, Cursor | None] = {}
        for other in (manifest, *self.manifests.values()):
            if len(other.shards) == len(manifest.shards):
                chain = other.shards[shard]
                # The first block builds on the base snapshot, and each later one on the end of the block before it.
                versions = (chain.base, *map(block_end_version, chain.blocks))
                predecessors.update(zip(chain.blocks, versions, strict=False))
        return predecessors


def age_sort_key(at: Cursor) -> tuple[int, int]:
    """Return a key that sorts checkpoints from oldest to newest.

    The generation comes first, because a replaced coordinator may have reached a higher epoch than the new one.
    """
    return at.generation, at.epoch


def newest_first(cursors: Iterable[Cursor]) -> list[Cursor]:
    """Sort checkpoint IDs (version number and writer's fencing token) from newest to oldest."""
    return sorted(cursors, key=age_sort_key, reverse=True)


def manifest_file_names(manifest: Manifest) -> list[str]:
    """Return the names of all files that a manifest references, including any file of retired stream offsets."""
    names = retired_offset_files(manifest.positions)
    for chain in manifest.shards:
        if chain.base is not None:
            names.append(base_name(chain.shard, chain.base))
        names += [block_name(chain.shard, at) for at in chain.blocks]
    return names


def blocks_added(previous: ShardChain | None, chain: ShardChain) -> tuple[Cursor, ...] | None:
    """Return the blocks that `chain` has after those of `previous`, or None if `chain` does not extend `previous`."""
    if previous is None or previous.base != chain.base:
        return None
    before = len(previous.blocks)
    return chain.blocks[before:] if chain.blocks[:before] == previous.blocks else None


class _NewFiles(NamedTuple):
    """Files by shard and version, and their total size."""

    blocks: set[tuple[int, Cursor]]
    bases: set[tuple[int, Cursor]]
    size_bytes: int


class ReachableFiles:
    """The set of files that the added checkpoints need, and the total size of those that exist.

    Adding checkpoints from newest to oldest is fastest.
    """

    def __init__(self, inventory: Inventory) -> None:
        self.blocks: set[tuple[int, Cursor]] = set()
        self.bases: set[tuple[int, Cursor]] = set()
        self.bytes = 0
        self._inventory = inventory
        # For each shard, a chain whose files are all in this set. Any prefix of that chain can be skipped.
        self._last_chains: dict[int, ShardChain] = {}

    def added_bytes(self, manifest: Manifest) -> int:
        """Return the size in bytes of the checkpoint's files that are not in this set yet."""
        return sum(self._new_files(chain).size_bytes for chain in manifest.shards)

    def add(self, chains: Iterable[ShardChain]) -> None:
        """Add the files of a checkpoint's shards to this set."""
        for chain in chains:
            blocks, bases, size = self._new_files(chain)
            self.blocks |= blocks
            self.bases |= bases
            self.bytes += size
            if not self._is_prefix_of_last_chain(chain):
                self._last_chains[chain.shard] = chain

    def _is_prefix_of_last_chain(self, chain: ShardChain) -> bool:
        last = self._last_chains.get(chain.shard)
        return last is not None and blocks_added(previous=chain, chain=last) is not None

    def _new_files(self, chain: ShardChain) -> _NewFiles:
        """Return a shard's block files and base snapshots that are not in this set yet, and their total size."""
        if self._is_prefix_of_last_chain(chain):
            return _NewFiles(blocks=set(), bases=set(), size_bytes=0)

        shard = chain.shard
        blocks = {(shard, at) for at in chain.blocks} - self.blocks
        bases = set() if chain.base is None else {(shard, chain.base)} - self.bases
        size = sum(self._inventory.blocks.get(key, 0) for key in blocks)
        size += sum(self._inventory.bases.get(key, 0) for key in bases)
        return _NewFiles(blocks, bases, size)
