"""Read model updates from the checkpoint store, as a fallback if a shard's leader cannot provide them."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, NoCheckpointError
from trilith.ps.block.block import Cursor
from trilith.ps.block.log import payload_bytes
from trilith.ps.store.catalog import CheckpointCatalog, NewestCheckpointPoller
from trilith.ps.store.formats.block_file import read_block
from trilith.ps.store.formats.rows import ALL_BUCKETS
from trilith.ps.store.names import block_end_version, block_name
from trilith.ps.store.reading.whole_shard import read_shard_pieces

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from trilith.base.clock import Clock
    from trilith.ps.block.block import Block
    from trilith.ps.store.formats.rows import BucketRange
    from trilith.ps.store.lineage import Lineage
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain

# A read ends at this many blocks or bytes. A reader that is far behind reads again.
_MOST_BLOCKS = 16
_MOST_BYTES = 32 << 20
# How many times to try another checkpoint after finding a corrupt or pruned file.
_MAX_ATTEMPTS = 8


class StoredBlocks:
    """A thread-safe reader of each shard's updates and snapshots in the newest intact checkpoint.

    model: The model fingerprint. Checkpoints of other models are ignored.
    buckets: The hash buckets whose rows a snapshot must include.
    poll_every_s: The minimum interval between checks for a newer checkpoint.
    lineage: If set, reads of the newest checkpoint raise StoreReplacedError once the store has been replaced.
    """

    def __init__(
        self,
        location: Location,
        *,
        model: str,
        clock: Clock,
        buckets: BucketRange = ALL_BUCKETS,
        poll_every_s: float = 0.5,
        lineage: Lineage | None = None,
    ) -> None:
        self._location = location
        self._model = model
        self._clock = clock
        self._buckets = buckets
        self._poll_every_s = poll_every_s
        self._poller = NewestCheckpointPoller(location)
        self._lineage = lineage
        self._poll_lock = threading.Lock()
        self._newest: Manifest | None = None
        self._polled_s: float | None = None

    def shard_count(self) -> int | None:
        """Return the newest checkpoint's shard count, or None if this model has none. Raises StoreError."""
        newest = self._find_newest_manifest(damaged=())
        return None if newest is None else len(newest.shards)

    def read(self, shard: int, shards: int, after: Cursor) -> list[Block]:
        """Return the next few checkpointed model updates after version `after`. Raises StoreError.

        The result is [] if no intact checkpoint with `shards` shards continues from that version.
        """
        damaged: set[str] = set()
        for _ in range(_MAX_ATTEMPTS):
            manifest = self._matching_manifest(shards, damaged)
            if manifest is None:
                return []
            chain = manifest.shards[shard]
            first = _next_block_index(chain, after)
            if first is None:
                return []
            try:
                return self._read_blocks(chain, first, after)
            except (CorruptFileError, FileMissingError) as error:
                damaged.add(error.name)
        return []

    def base(
        self,
        shard: int,
        shards: int,
        *,
        beyond: Cursor | None = None,
        damaged: Collection[str] = (),
    ) -> Iterator[Block] | None:
        """Return the pieces of a shard's snapshot in the newest checkpoint that avoids the `damaged` files.

        The result is None if there is no such checkpoint with `shards` shards, or if the shard's version in it is not
        newer than `beyond`. If another file turns out to be damaged, the snapshot starts again from other files if
        possible. A reader discards its rows at the first piece of each start (ps.block.pieces). Raises StoreError.
        """
        manifest = self._matching_manifest(shards, damaged)
        if manifest is None or len(damaged) >= _MAX_ATTEMPTS:
            return None
        chain = manifest.shards[shard]
        has_no_files = chain.cursor.epoch == 0
        is_too_old = beyond is not None and not _is_newer(chain.cursor, beyond)
        if has_no_files or is_too_old:
            return None

        def iter_pieces() -> Iterator[Block]:
            try:
                yield from self._read_pieces(manifest, chain)
            except (CorruptFileError, FileMissingError) as error:
                other = self.base(shard, shards, beyond=beyond, damaged=(*damaged, error.name))
                if other is None:
                    raise
                yield from other

        return iter_pieces()

    def snapshots_at(self, at: Cursor) -> list[Iterator[Block]]:
        """Return the pieces of each shard in one checkpoint, whatever its shard count. Raises StoreError."""
        manifest = CheckpointCatalog(self._location).read(at)
        if not manifest.includes_all_shards:
            raise NoCheckpointError(f"checkpoint {at.epoch} holds no model; resume publishing")
        return [self._read_pieces(manifest, chain) for chain in manifest.shards]

    def _read_pieces(self, manifest: Manifest, chain: ShardChain) -> Iterator[Block]:
        pieces = read_shard_pieces(self._location, manifest, chain, self._buckets)
        return (replace(piece, model=self._model) for piece in pieces)

    def _matching_manifest(self, shards: int, damaged: Collection[str]) -> Manifest | None:
        newest = self._find_newest_manifest(damaged)
        return None if newest is None or len(newest.shards) != shards else newest

    def _find_newest_manifest(self, damaged: Collection[str]) -> Manifest | None:
        """Return the newest checkpoint if it belongs to this model. The result is cached briefly."""
        with self._poll_lock:
            now_s = self._clock.monotonic_s()
            if damaged or self._polled_s is None or now_s - self._polled_s >= self._poll_every_s:
                polled = self._poller.poll(damaged)
                if self._lineage is not None:
                    self._polled_s = None  # if this raises, the next read must poll again
                    self._lineage.advance(polled)
                self._newest = polled
                # A slow poll must not use up the time for which its result is cached.
                self._polled_s = self._clock.monotonic_s()
            newest = self._newest
        return None if newest is None or newest.model != self._model else newest

    def _read_blocks(self, chain: ShardChain, first: int, after: Cursor) -> list[Block]:
        """Read a limited number of a chain's blocks, starting at index `first`, for a reader at version `after`."""
        # The version on which the next block must build. It is None at the start of a chain without a base snapshot.
        previous = chain.base if first == 0 else block_end_version(chain.blocks[first - 1])
        blocks: list[Block] = []
        for at in chain.blocks[first : first + _MOST_BLOCKS]:
            block = replace(read_block(self._location, chain.shard, at), model=self._model)
            if previous is not None and block.previous_cursor != previous:
                name = block_name(chain.shard, at)
                raise CorruptFileError(
                    name,
                    f"this update does not build on version {previous}, although the checkpoint's "
                    "manifest says so",
                )

            # The reader's version may lie inside the first block, which then continues from that version.
            is_first_block = not blocks
            blocks.append(replace(block, after=after) if is_first_block else block)
            previous = block.cursor
            if sum(map(payload_bytes, blocks)) >= _MOST_BYTES:
                break
        return blocks


def _next_block_index(chain: ShardChain, after: Cursor) -> int | None:
    """Return the index of the checkpointed update that follows model version `after`, or None."""
    ends = list(map(block_end_version, chain.blocks))
    for number, end in enumerate(ends):
        # A block begins where the previous one ends. Without a base snapshot, the first block begins at epoch 0.
        chain_start = chain.base or Cursor(0, end.generation)
        begin = ends[number - 1] if number > 0 else chain_start
        if after == begin:
            return number

        # A saved block may merge several versions. It has whole rows, so it applies after any of them.
        is_inside = begin.epoch < after.epoch < end.epoch
        if is_inside and begin.generation == end.generation == after.generation:
            return number
    return None


def _is_newer(at: Cursor, than: Cursor) -> bool:
    return (at.generation, at.epoch) > (than.generation, than.epoch)
