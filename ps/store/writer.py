"""The commit protocol, which atomically turns the change files that shards have written into a checkpoint."""

from __future__ import annotations

import threading
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.crash_points import crash_point
from trilith.base.errors import StoreError
from trilith.ps.block.block import Cursor
from trilith.ps.store.inventory import blocks_added
from trilith.ps.store.manifest import Manifest, ShardChain, Skips, encode_manifest
from trilith.ps.store.names import base_name, block_name, manifest_name
from trilith.ps.stream import min_positions

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.block.block import Block
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.location import Location
    from trilith.ps.store.records.lease import Lease


@dataclass(frozen=True, slots=True)
class WrittenEpoch:
    """Model version `at`, whose change files are in the store and ready to be committed as a checkpoint.

    `at` must be higher than in any earlier checkpoint. `n_bytes` is the files' total size.
    headers: The file header of each shard that wrote a file.
    worker: The workers' serialized offsets and metrics, or None to keep the previous ones.
    skips: The stream offset ranges to skip after a rollback.
    rows: Each table's row count over all shards.
    event_ts_us: The event time of the shards without a new file, if it went backward. None keeps the last checkpoint's.
    """

    headers: Mapping[int, Block]
    n_bytes: int
    at: int
    worker: bytes | None = None
    skips: Skips | None = None
    rows: Mapping[str, int] | None = None
    event_ts_us: int | None = None


class StoreWriter:
    """A thread-safe writer that commits a job's checkpoints to its store.

    model: The job's fingerprint. chains: The files that each shard was restored from, empty for a new shard.
    restored: The checkpoint that the job resumed from, if any. It supplies defaults for the next manifest.
    """

    def __init__(
        self,
        location: Location,
        lease: Lease,
        model: str,
        description: ModelDescription,
        chains: Sequence[ShardChain],
        *,
        clock: Clock,
        restored: Manifest | None = None,
    ) -> None:
        self._location = location
        self._lease = lease
        self._model = model
        self._description = description
        # `chains` lists the files that the next checkpoint builds on, and `_committed` those of the last one. They
        # differ after a compaction or a restore, so the next commit also checks that those new files exist.
        self.chains = self._committed = tuple(chains)
        self._lock = threading.Lock()
        self._clock = clock
        self._last_manifest = restored

    def check_lease(self) -> None:
        """Raise FencedError if another writer has since taken over the checkpoint store's lock."""
        self._lease.check()

    def commit(self, written: WrittenEpoch) -> Manifest:
        """Create a checkpoint from the change files that the shards have written. Safe to retry.

        1. Renew the checkpoint store's lock.
        2. Check that no later writer has taken the lock, and that this process can open the new files.
        3. Write the manifest, which makes the checkpoint exist.

        A crash before step 3 leaves unreferenced files, which pruning deletes. A shard without a new file
        keeps its old ones. Raises FencedError, StoreUnavailableError, FileMissingError, or StoreError if the
        files leave a gap.
        """
        with self._lock:
            chains = self._extend_chains(written.headers)
            crash_point("manifest.renew_lease")
            self._lease.renew()
            crash_point("manifest.check_lease")
            self._lease.check()
            # This raises FileMissingError if a file that is new since the last commit does not exist.
            self._location.sizes(_added_files(self._committed, chains))

            manifest = self._build_manifest(chains, written)
            crash_point("manifest.write")
            self._location.write(manifest_name(manifest.at), [encode_manifest(manifest)])
            self.chains = self._committed = chains
            self._last_manifest = manifest
            return manifest

    def use_base_snapshots(self, bases: Mapping[int, Cursor]) -> None:
        """Make future checkpoints build on these newly written base snapshots."""
        with self._lock:
            self.chains = tuple(
                _rebase_chain(chain, bases[chain.shard]) if chain.shard in bases else chain
                for chain in self.chains
            )

    def use_merged_blocks(self, before: ShardChain, blocks: tuple[Cursor, ...]) -> None:
        """Make future checkpoints list the merged `blocks` in place of the blocks of the chain `before`.

        Blocks that were added since then are kept. Nothing changes if the shard's chain no longer extends `before`.
        """
        with self._lock:
            chains = []
            for chain in self.chains:
                added = blocks_added(before, chain) if chain.shard == before.shard else None
                chains.append(chain if added is None else replace(chain, blocks=blocks + added))
            self.chains = tuple(chains)

    def replace_chains(self, chains: Sequence[ShardChain]) -> None:
        """Set the files that future checkpoints build on, after a restore, rollback or resharding."""
        with self._lock:
            self.chains = tuple(chains)

    def _extend_chains(self, blocks: Mapping[int, Block]) -> tuple[ShardChain, ...]:
        """Return the chains with each shard's new block, if any. Raises StoreError if a block leaves a gap."""
        unknown = blocks.keys() - {chain.shard for chain in self.chains}
        if unknown:
            raise StoreError(
                f"cannot commit a checkpoint: shards {sorted(unknown)} wrote changes, but the store has "
                f"only {len(self.chains)} shards"
            )

        extended = []
        for chain in self.chains:
            block = blocks.get(chain.shard)
            if block is None:
                extended.append(chain)
                continue
            if block.previous_cursor != chain.cursor:
                raise StoreError(
                    f"cannot commit model version {block.epoch} of shard {block.shard}: its changes "
                    f"build on {block.previous_cursor}, but the store is at {chain.cursor}"
                )
            blocks_after = (*chain.blocks, block.cursor)
            extended.append(replace(chain, blocks=blocks_after, positions=dict(block.positions)))
        return tuple(extended)

    def _build_manifest(self, chains: tuple[ShardChain, ...], written: WrittenEpoch) -> Manifest:
        headers = written.headers.values()
        positions = min_positions(chain.positions for chain in chains)
        epochs = [written.at, *(header.epoch for header in headers)]

        event_times_us = [header.event_ts_us for header in headers]
        if len(headers) < len(chains) and self._last_manifest is not None:
            # A shard without a new file is still at the last checkpoint's event time, unless that went backward.
            event_times_us.append(
                self._last_manifest.event_ts_us
                if written.event_ts_us is None
                else written.event_ts_us
            )

        worker = written.worker
        if worker is None:
            worker = b"" if self._last_manifest is None else self._last_manifest.worker

        return Manifest(
            at=Cursor(max(epochs), self._lease.fencing_token),
            model=self._model,
            description=self._description,
            shards=chains,
            positions=positions,
            event_ts_us=max(event_times_us, default=0),
            created_us=self._clock.now_us(),
            bytes_written=written.n_bytes,
            rows=dict(written.rows or {}),
            aligned=all(dict(chain.positions) == positions for chain in chains),
            skips=dict(written.skips or {}),
            worker=worker,
        )


def _added_files(before: Sequence[ShardChain], after: Sequence[ShardChain]) -> list[str]:
    """Return the names of the files that only the later chains list."""
    earlier = {chain.shard: chain for chain in before}
    names = []
    for chain in after:
        previous = earlier.get(chain.shard, ShardChain(chain.shard, base=None, blocks=()))
        if chain.base is not None and chain.base != previous.base:
            names.append(base_name(chain.shard, chain.base))
        new_blocks = set(chain.blocks) - set(previous.blocks)
        names += [block_name(chain.shard, at) for at in sorted(new_blocks)]
    return names


def _rebase_chain(chain: ShardChain, base: Cursor) -> ShardChain:
    """Return a chain in which a base snapshot replaces all files up to version `base`, if a block ends there."""
    if base not in chain.blocks:
        return chain
    return replace(chain, base=base, blocks=chain.blocks[chain.blocks.index(base) + 1 :])
