"""Read a checkpoint's files by shard or by range of ID hash buckets, without building tables in memory."""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Self

import numpy as np

from trilith.base.errors import CorruptFileError, ShapeError
from trilith.ps.block.block import TableDelta
from trilith.ps.block.header import merge_dense_deltas, merge_into_base_header
from trilith.ps.dense.slices import join_deltas
from trilith.ps.store.formats.base_reader import BaseReader
from trilith.ps.store.formats.block_file import read_in_pieces
from trilith.ps.store.formats.rows import (
    BUCKETS,
    BucketRange,
    bucket_ranges,
    merge_newest,
    row_buckets,
    rows_in_buckets,
)
from trilith.ps.store.names import block_end_version, block_name
from trilith.ps.store.reading.deleted_rows import NO_KEYS, stored_deleted_fids, without_keys
from trilith.ps.store.removals.stored import read_removals

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from trilith.base.arrays import I64, U64
    from trilith.ps.block.block import Block, Cursor, DenseDelta
    from trilith.ps.block.codec import Pieces
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain

_MICROSECONDS = 1_000_000


class ChainReader:
    """A reader of one shard's checkpoint files: a base snapshot followed by incremental updates.

    models: The expected model fingerprint by leader generation, checked and extended as files are read.
    Raises CorruptFileError for a mismatched or out-of-order file, and the errors of BaseReader and
    read_block.
    """

    def __init__(
        self, location: Location, chain: ShardChain, models: dict[int, str] | None = None
    ) -> None:
        self.chain = chain
        self.base = None if chain.base is None else BaseReader(location, chain.shard, chain.base)
        self._location = location
        self._models = {} if models is None else models
        if self.base is not None and chain.base is not None:
            self._check_model(self.base.name, chain.base, self.base.model)

    def iter_pieces(
        self, on_read: Callable[[int], None] = lambda _: None
    ) -> Iterator[tuple[Block, Pieces]]:
        """Yield each incremental update as a header and pieces of rows. See read_in_pieces().

        The header's dense variables have their whole optimizer state, even if the file holds only changes.
        """
        # This holds each dense variable's whole value, as of the files that have been read.
        dense = {} if self.base is None else dict(self.base.header.dense)
        for number, at in enumerate(self.chain.blocks):
            size = self._block_sizes[block_name(self.chain.shard, at)]
            head, pieces = read_in_pieces(self._location, self.chain.shard, at, on_read, size)
            changed = merge_dense_deltas(dense, self._validate_block(head, number).dense)
            # A delta with `indexes` is partial. It is still partial after the merge only if there was no value to apply
            # it to.
            if any(delta.indexes is not None for delta in changed.values()):
                name = block_name(self.chain.shard, at)
                raise CorruptFileError(name, "changes a dense variable that no earlier file holds")
            dense |= changed
            yield replace(head, dense=changed), pieces

    def _validate_block(self, block: Block, number: int) -> Block:
        """Return the chain's block `number` if it has the right model and builds on the file before it."""
        # This is None for the first block of a chain without a base snapshot.
        predecessor = (
            block_end_version(self.chain.blocks[number - 1]) if number else self.chain.base
        )
        name = block_name(self.chain.shard, self.chain.blocks[number])
        self._check_model(name, block.cursor, block.model)

        starts_empty_shard = predecessor is None and block.previous_cursor.epoch == 0
        if block.previous_cursor != predecessor and not starts_empty_shard:
            before = "nothing"
            if predecessor is not None:
                before = f"epoch {predecessor.epoch} of generation {predecessor.generation}"
            raise CorruptFileError(
                name,
                f"follows epoch {block.previous_cursor.epoch} of generation {block.previous_cursor.generation}, but "
                f"is listed after {before}",
            )
        return block

    def _check_model(self, name: str, at: Cursor, model: str) -> None:
        expected = self._models.setdefault(at.generation, model)
        if expected != model:
            raise CorruptFileError(
                name,
                f"belongs to model {model}, but other files of leader generation {at.generation} belong "
                f"to model {expected}",
            )

    @cached_property
    def _block_sizes(self) -> dict[str, int]:
        return self._location.sizes([block_name(self.chain.shard, at) for at in self.chain.blocks])

    def block_bytes(self) -> int:
        return sum(self._block_sizes.values())

    def size_bytes(self) -> int:
        return self.block_bytes() + (0 if self.base is None else self.base.size_bytes)

    def event_ts_us(self) -> int:
        """Return the shard's event clock from its last file, or 0 if it has no files."""
        if not self.chain.blocks:
            return 0 if self.base is None else self.base.header.event_ts_us
        head, _ = read_in_pieces(
            self._location, self.chain.shard, self.chain.cursor, lambda _: None
        )
        return head.event_ts_us

    def header(self) -> Block | None:
        """Read all of the shard's files and return their merged header, or None if there are no files."""
        header = None if self.base is None else self.base.header
        for block, _ in self.iter_pieces():
            header = merge_into_base_header(header, block)
        return header


class CheckpointReader:
    """A reader of one checkpoint's rows and dense variables across all shards.

    Expired rows that were not yet freed are included. Reads raise the errors of BaseReader and read_block,
    and ShapeError if a table's shape differs between one shard's files.

    omitted: The sorted keys of the rows to leave out, in any table.
    """

    def __init__(self, location: Location, manifest: Manifest, omitted: U64 = NO_KEYS) -> None:
        self.omitted = omitted
        ranges = bucket_ranges(len(manifest.shards))
        chains = sorted(manifest.shards, key=lambda chain: chain.shard)
        models = {manifest.at.generation: manifest.model}
        # Each shard's reader and buckets, by shard number.
        self.chains = [
            (ChainReader(location, chain, models), buckets)
            for chain, buckets in zip(chains, ranges, strict=True)
        ]
        self._headers: dict[int, Block | None] = {}
        self._clocks_s: dict[int, int] = {}

    @classmethod
    def without_deleted(cls, location: Location, manifest: Manifest) -> Self:
        """Return a reader that leaves out the embeddings, names and statistics of the store's deleted IDs."""
        ids = read_removals(location).deletions.ids
        return cls(location, manifest, stored_deleted_fids(manifest.description.features, ids))

    def shard_of(self, bucket: int) -> int:
        """Return the shard that owns a hash bucket of feature IDs."""
        return next(
            i for i, (_, buckets) in enumerate(self.chains) if buckets.first <= bucket < buckets.end
        )

    def size_bytes(self) -> int:
        return sum(chain.size_bytes() for chain, _ in self.chains)

    def header(self, shard: int) -> Block | None:
        """Return a shard's state except its table rows, or None if the shard had saved nothing."""
        if shard not in self._headers:
            chain, _ = self.chains[shard]
            self._headers[shard] = chain.header()
        return self._headers[shard]

    def clock_s(self, shard: int) -> int:
        """Return a shard's event clock in seconds, or 0 if the shard had saved nothing."""
        if shard not in self._clocks_s:
            chain, _ = self.chains[shard]
            header = self._headers.get(shard)
            event_ts_us = chain.event_ts_us() if header is None else header.event_ts_us
            self._clocks_s[shard] = event_ts_us // _MICROSECONDS
        return self._clocks_s[shard]

    def clocks_s(self, fids: U64) -> I64:
        """Return the event clock of each ID's shard in seconds."""
        buckets = row_buckets(fids)
        clocks_s = np.zeros(BUCKETS, np.int64)
        is_used = np.bincount(buckets, minlength=BUCKETS) > 0
        for shard, (_, owned) in enumerate(self.chains):
            if is_used[owned.first : owned.end].any():
                clocks_s[owned.first : owned.end] = self.clock_s(shard)
        return clocks_s[buckets]

    def dense(self) -> dict[str, DenseDelta]:
        """Return all dense variables by name, reassembling those that are split across shards."""
        headers = filter(None, map(self.header, range(len(self.chains))))
        return join_deltas(
            {key: delta for header in headers for key, delta in header.dense.items()}
        )

    def read_rows(
        self, first_bucket: int, end_bucket: int, tables: Collection[str] | None = None
    ) -> dict[str, TableDelta]:
        """Return each table's rows whose feature IDs are in a range of hash buckets, sorted by ID."""
        wanted = BucketRange(first_bucket, end_bucket)
        parts: dict[str, list[TableDelta]] = {}
        for shard, (chain, buckets) in enumerate(self.chains):
            if not buckets.overlaps(wanted):
                continue

            header = None
            if chain.base is not None:
                header = chain.base.header
                for name, rows in chain.base.read_rows(first_bucket, end_bucket, tables):
                    # The next section overwrites this one.
                    parts.setdefault(name, []).append(_copy_rows(rows))

            for block, pieces in chain.iter_pieces():
                # Fold the header now, to avoid reading the blocks again.
                if shard not in self._headers:
                    header = merge_into_base_header(header, block)
                for name, rows in pieces:
                    if tables is None or name in tables:
                        parts.setdefault(name, []).append(
                            _copy_buckets(rows, first_bucket, end_bucket)
                        )
            self._headers.setdefault(shard, header)

        return {
            name: without_keys(_concat_rows(name, parts[name]), self.omitted)
            for name in sorted(parts)
        }


def split_bucket_ranges(size_bytes: int, memory_bytes: int) -> Iterator[BucketRange]:
    """Split the ID hash buckets into ranges that each hold about `memory_bytes` of the `size_bytes` total."""
    needed_ranges = -(-size_bytes // max(1, memory_bytes))  # rounded up
    yield from bucket_ranges(min(BUCKETS, max(1, needed_ranges)))


def _copy_buckets(rows: TableDelta, first_bucket: int, end_bucket: int) -> TableDelta:
    """Copy the rows in a range of hash buckets, so that the larger source buffer can be freed."""
    inside = rows_in_buckets(rows, first_bucket, end_bucket)
    return _copy_rows(inside) if inside is rows else inside


def _copy_rows(rows: TableDelta) -> TableDelta:
    return TableDelta(
        fids=rows.fids.copy(),
        last_seen_s=rows.last_seen_s.copy(),
        weights=rows.weights.copy(),
        state=rows.state.copy(),
        removed=rows.removed.copy(),
    )


def _concat_rows(name: str, parts: list[TableDelta]) -> TableDelta:
    """Merge a table's parts, given oldest first for each shard, into its remaining rows, without removals."""
    shapes = {(rows.weights.shape[1], rows.state.shape[1]) for rows in parts}
    if len(shapes) > 1:
        raise ShapeError(
            f"table {name!r} has different row shapes within one checkpoint: {sorted(shapes)}"
        )
    rows = merge_newest(parts)
    return replace(rows, removed=rows.removed[:0])
