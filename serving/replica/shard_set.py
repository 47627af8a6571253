"""The set of shards that a replica reads from, and the mapping of feature IDs to shards.

Each shard owns a consecutive range of the 1,024 hash buckets. Holding two whole sets would double the memory, so a new
set replaces the old one shard by shard. Meanwhile, the replica serves an *interim* mix: the new shards that have
loaded answer for the low buckets, and the remaining old shards for the rest.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.base.allocator import trim_heap
from trilith.base.errors import BlockGapError, ForeignBlockError, UnknownTableError
from trilith.ps.shard.buckets import even_shard_map, fid_buckets
from trilith.ps.store.formats.rows import bucket_ranges
from trilith.serving.errors import NotReadyError
from trilith.serving.replica.freshness import ShardVersion
from trilith.serving.replica.shard_tables import ShardTables, TableReaders

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    import numpy.typing as npt

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.ps.block.block import Block
    from trilith.ps.stream import Positions
    from trilith.serving.replica.row_store import StoreFactory

    # Maps fids (uint64[n]) to the numbers of the shards that own them.
    Owner = Callable[[U64], npt.NDArray[np.integer[Any]]]


class SnapshotOrigin(NamedTuple):
    """The fields of a base snapshot's header that identify the version of its layers. See Block."""

    sealed_us: int
    positions: Positions
    lacks_layers: bool


@dataclass(frozen=True, slots=True)
class ReplicaShard:
    """A replica's copy of one shard. `dense` belongs to `version`, unless the layers have their own pace.

    tables: The embedding tables. They are writable (ShardTables) only in the process that applies updates.
    origin: Set by load_shard(), and None once an update has been applied.
    """

    tables: TableReaders
    dense: Mapping[str, F32]
    version: ShardVersion
    origin: SnapshotOrigin | None = None


@dataclass(frozen=True, slots=True)
class ShardSet:
    """An immutable tuple of a replica's shards by number, with None for a shard that is not loaded yet.

    stores: Factories for empty tables. owner: Maps feature IDs to shards. Required with several shards.
    interim: Empty unless another set is loading. It then holds the new and old shards that have the rows, in
        ascending order of their keys. A key is the end of the shard's range of buckets. `shards` then have only dense
        weights and versions, and take no updates.
    """

    shards: tuple[ReplicaShard | None, ...]
    stores: Mapping[str, StoreFactory]
    owner: Owner | None = None
    interim: Mapping[int, ReplicaShard] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if len(self.shards) > 1 and self.owner is None:
            raise ValueError("a replica with several shards needs an `owner` function")

    def __len__(self) -> int:
        return len(self.shards)

    def loaded_shards(self) -> list[ReplicaShard]:
        """Return the shards that have been loaded."""
        return [shard for shard in self.shards if shard is not None]

    def tables(self) -> list[TableReaders]:
        """Return the tables of each shard that holds rows."""
        holders = self.interim.values() if self.interim else self.loaded_shards()
        return [shard.tables for shard in holders]

    def should_apply(self, block: Block, model: str) -> bool:
        """Return True if a block (a model update) should be applied, or False if it was already applied.

        Raises ForeignBlockError or BlockGapError if it does not continue the shard's current version.
        """
        where = f"shard {block.shard}, epoch {block.epoch}"
        if block.model != model:
            raise ForeignBlockError(
                f"{where}: the update belongs to model {block.model!r}, not {model!r}"
            )
        if not 0 <= block.shard < len(self):
            raise ForeignBlockError(f"{where}: this replica has shards 0 to {len(self) - 1}")

        current = self.shards[block.shard]
        if current is None:
            # An empty shard needs a base snapshot, unless the block is the very first that the shard has sealed.
            if not block.base and block.previous_cursor.epoch != 0:
                raise BlockGapError(block.shard, 1, block.epoch)
            return True

        cursor = current.version
        is_same_leader = block.generation == cursor.generation
        if is_same_leader and block.epoch <= cursor.epoch:  # a repeat
            return False
        if block.base and block.generation >= cursor.generation:
            return True
        # A block that directly follows the served version applies even if it comes from a new leader.
        if block.previous_cursor == (cursor.epoch, cursor.generation):
            return True
        if is_same_leader:
            raise BlockGapError(block.shard, cursor.epoch + 1, block.previous_cursor.epoch + 1)
        # A restored shard may be older than the served one, so only its base snapshot is reliable.
        raise ForeignBlockError(
            f"{where}: the update is from leader generation {block.generation}, but the replica follows "
            f"{cursor.generation}; reload from a base snapshot of the newest generation"
        )

    def apply(self, block: Block) -> ShardSet:
        """Apply a model update to its shard, and return the new ShardSet. Raises like ShardTables.apply().

        An incremental update changes the shard's tables in place, where readers see it at once. A base
        snapshot or a shard's first update goes into new tables.
        """
        current = self.shards[block.shard]
        dense: dict[str, F32]
        if block.base or current is None:
            tables = ShardTables(self.stores)
            dense = {}
        elif isinstance(current.tables, ShardTables):
            tables = current.tables
            dense = dict(current.dense)
        else:
            raise TypeError(
                "cannot apply a model update: the embedding tables are read-only in this process"
            )

        tables.apply(block)
        dense.update(_copy_dense(block))
        return self.with_shard(ReplicaShard(tables, dense, ShardVersion.from_block(block)))

    def with_shard(self, shard: ReplicaShard) -> ShardSet:
        """Return this set with one shard replaced."""
        number = shard.version.shard
        return replace(self, shards=(*self.shards[:number], shard, *self.shards[number + 1 :]))

    def with_reloaded_shards(self, new: ShardSet) -> ShardSet:
        """Return this set with the rows of the first, loaded shards of `new`, and drop the tables they replace.

        For example, from 2 shards to 4, the old shards end at the buckets 512 and 1024. After one new shard has
        loaded, `interim` is {256: new 0, 512: old 0, 1024: old 1}. The next new shard ends at 512, and replaces old
        0.
        """
        loaded = _shards_by_end_bucket(new)
        loaded_end = max(loaded)
        old = _shards_by_end_bucket(self)
        kept = {end: shard for end, shard in old.items() if end > loaded_end}

        # The old shards keep their dense weights, but give up their tables. If the shard count stays, a shard whose
        # successor (`other`) has loaded reports that version, so that a mix of versions shows.
        successors = new.shards if len(new) == len(self) else (None,) * len(self)
        emptied = tuple(
            replace(shard, tables=TableReaders({}), version=(other or shard).version)
            for shard, other in zip(self.loaded_shards(), successors, strict=True)
        )
        return replace(self, shards=emptied, interim=loaded | kept)

    def read(self, table: str, fids: U64, found: Bool | None = None) -> tuple[F32, int]:
        """Return one table's rows for `fids` as float32[n, width], and the number of missing rows.

        found: A contiguous bool[n], which is set to whether each ID has a row.
        Raises UnknownTableError, or NotReadyError if a shard is not loaded yet.
        """
        if table not in self.stores:
            raise UnknownTableError(table, sorted(self.stores))

        owners: npt.NDArray[np.integer[Any]]
        if self.interim:
            # An ID belongs to the first interim shard whose end is above its bucket.
            owners = np.searchsorted(list(self.interim), fid_buckets(fids), side="right")
        elif len(self.shards) == 1 or self.owner is None:
            return self._loaded_tables(0).readers[table].read(fids, None, found)
        else:
            owners = self.owner(fids)

        rows: F32 | None = None
        missing = 0
        for shard in range(len(self.interim or self.shards)):
            indices = np.flatnonzero(owners == shard)
            shard_found = None if found is None else np.empty(len(indices), np.bool_)
            shard_rows, absent = self._loaded_tables(shard).read(table, fids[indices], shard_found)
            if rows is None:
                rows = np.empty((len(fids), shard_rows.shape[1]), dtype=np.float32)
            rows[indices] = shard_rows
            if found is not None:
                found[indices] = shard_found
            missing += absent
        assert rows is not None  # noqa: S101  # there is at least one shard
        return rows, missing

    def _loaded_tables(self, shard: int) -> TableReaders:
        holders = tuple(self.interim.values()) if self.interim else self.shards
        holder = holders[shard]
        if holder is None:
            raise NotReadyError(
                f"the weights of shard {shard} have not been loaded yet; try again shortly"
            )
        return holder.tables


def load_shard(
    model: str, number: int, pieces: Iterable[Block], stores: Mapping[str, StoreFactory]
) -> tuple[ReplicaShard, Block]:
    """Load the pieces of a base snapshot (ps.block.pieces). Return the shard and the snapshot's header.

    Raises ShapeError, or ForeignBlockError if they are not the expected snapshot.
    """
    tables = None
    for piece in pieces:
        if piece.base:  # only the first piece of a snapshot has this flag
            tables = ShardTables(stores)
        if tables is None or (piece.model, piece.shard) != (model, number):
            raise ForeignBlockError(
                f"received version {piece.epoch} of shard {piece.shard} of model {piece.model!r}, but "
                f"expected the base snapshot of shard {number} of {model!r}"
            )
        tables.apply(piece)
    if tables is None:
        raise ForeignBlockError(f"received an empty base snapshot of shard {number} of {model!r}")

    trim_heap()  # release the memory used to read the pieces
    # `piece` is the last piece, which has the dense weights and the version.
    origin = SnapshotOrigin(piece.sealed_us, piece.positions, piece.lacks_layers)
    shard = ReplicaShard(tables, _copy_dense(piece), ShardVersion.from_block(piece), origin)
    return shard, replace(piece, base=True)


def _shards_by_end_bucket(shards: ShardSet) -> dict[int, ReplicaShard]:
    """Return the shards that hold rows, in the form of ShardSet.interim."""
    if shards.interim:
        return dict(shards.interim)
    pairs = zip(bucket_ranges(len(shards)), shards.shards, strict=True)
    return {buckets.end: replace(shard, dense={}) for buckets, shard in pairs if shard}


def _copy_dense(block: Block) -> dict[str, F32]:
    """Return copies of the dense variables in a model update.

    The originals are views into the update's buffer, and would keep the whole buffer in memory.
    """
    return {name: delta.weights.copy() for name, delta in block.dense.items()}


def make_shard_router(shards: int) -> Callable[[U64], I64]:
    """Return a function that maps feature IDs to shard numbers (int64[n]) for `shards` equal shards."""
    shard_map = even_shard_map(shards)

    def route_to_shards(fids: U64) -> I64:
        return shard_map[fid_buckets(fids)].astype(np.int64)

    return route_to_shards
