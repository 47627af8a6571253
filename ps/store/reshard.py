"""Resharding a checkpoint: turns its chains into the bases of another number of shards."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.ps.block.merge import combined_header
from trilith.ps.buckets import dense_owner, even_shard_map
from trilith.ps.errors import SpecError
from trilith.ps.store.checkpoint_reader import ChainReader
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.rebase import Source, rebase
from trilith.ps.store.reset_filter import NO_RESET
from trilith.ps.store.rows import BucketRange, bucket_ranges

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.reset_filter import ResetFilter
    from trilith.ps.stream import Positions


def reshard_bases(
    location: Location,
    manifest: Manifest,
    shards: int,
    at: Cursor,
    *,
    memory_bytes: int,
    reset_filter: ResetFilter = NO_RESET,
    source: Location | None = None,
    on_progress: Callable[[int, int], None] | None = None,
) -> tuple[tuple[ShardChain, ...], int]:
    """Write one base for each of `shards` shards, all at cursor `at`; their chains, and the bytes.

    No shard is built: rows are copied from section to section, and memory_bytes bounds the memory
    as for compaction (ps.store.rebase). at: an epoch and generation that no file of the store has
    yet, since the new shard 0 is another than the old shard 0. shards: may equal the old number,
    which writes new bases of the same shards. reset_filter: what is copied, and in which
    form. source: the store that the manifest is of; None: the same. on_progress: called with the bytes written so far, and the estimated total.

    Raises SpecError if the manifest's shards are at different positions, or have sealed nothing;
    otherwise what compact() raises.
    """
    if shards != len(manifest.shards):
        manifest.check_aligned()
    models = {manifest.at.generation: manifest.model}
    chains = [ChainReader(source or location, chain, models) for chain in manifest.shards]
    stored = [header for header in (c.header() for c in chains) if header is not None]
    headers = reset_filter.headers(stored, manifest, shards)
    if len(headers) < len(chains):
        raise SpecError("a shard of this checkpoint has sealed nothing; use a later checkpoint")
    about_bytes = 0 if on_progress is None else sum(chain.size_bytes() for chain in chains)
    factory = _BaseFactory(
        location, chains, headers, at, memory_bytes, reset_filter, on_progress, about_bytes
    )
    if shards == len(chains):
        places = [chain.chain.positions for chain in chains]
    else:
        places = [manifest.positions] * shards
    for shard, positions in enumerate(places):
        factory.write(shard, shards, positions)
    made = (ShardChain(shard, at, (), dict(there)) for shard, there in enumerate(places))
    return tuple(made), factory.written_bytes


@dataclass(slots=True)
class _BaseFactory:
    """Writes the new bases."""

    location: Location
    chains: Sequence[ChainReader]
    headers: Sequence[Block]
    at: Cursor
    memory_bytes: int
    reset_filter: ResetFilter
    on_progress: Callable[[int, int], None] | None
    about_bytes: int
    written_bytes: int = 0

    def write(self, shard: int, shards: int, positions: Positions) -> None:
        own = bucket_ranges(shards)[shard]
        shared = {
            number: BucketRange(max(own.first, old.first), min(own.end, old.end))
            for number, old in enumerate(bucket_ranges(len(self.chains)))
            if old.touches(own)
        }
        shard_map = even_shard_map(shards)
        header = combined_header(
            self.headers,
            shard,
            self.at,
            positions,
            owns_dense=lambda name: dense_owner(name, shard_map) == shard,
            filters_of=[self.headers[number] for number in shared],
        )
        self.written_bytes += rebase(
            self.location,
            [Source(self.chains[number], *buckets) for number, buckets in shared.items()],
            shard,
            self.at,
            lambda _: header,
            memory_bytes=self.memory_bytes,
            reset_filter=self.reset_filter,
            on_section=self._tell,
        )

    def _tell(self, written_bytes: int) -> None:
        if self.on_progress is not None:
            done = self.written_bytes + written_bytes
            self.on_progress(done, max(done, self.about_bytes))
