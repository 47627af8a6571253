"""The set of shards that a replica reads from, and the mapping of feature IDs to shards."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.errors import BlockGapError, ForeignBlockError, UnknownTableError
from trilith.ps.buckets import bucket_of, even_shard_map
from trilith.serving.errors import NotReadyError
from trilith.serving.replica.freshness import ShardVersion
from trilith.serving.replica.shard_tables import ShardTables, TableReaders

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    import numpy.typing as npt

    from trilith.base.arrays import F32, I64, U64
    from trilith.ps.block.block import Block
    from trilith.serving.replica.row_store import StoreFactory

    # Maps fids (uint64[n]) to the numbers of the shards that own them.
    Owner = Callable[[U64], npt.NDArray[np.integer[Any]]]


@dataclass(frozen=True, slots=True)
class ReplicaShard:
    """A replica's copy of one shard. `version` and `dense` always come from the same model update.

    tables: The embedding tables. They are writable (ShardTables) only in the process that applies updates.
    """

    tables: TableReaders
    dense: Mapping[str, F32]
    version: ShardVersion


@dataclass(frozen=True, slots=True)
class ShardSet:
    """An immutable tuple of a replica's shards by number, with None for a shard that is not loaded yet.

    stores: Factories for empty tables. owner: Maps feature IDs to shards. Required with several shards.
    """

    shards: tuple[ReplicaShard | None, ...]
    stores: Mapping[str, StoreFactory]
    owner: Owner | None = None

    def __post_init__(self) -> None:
        if len(self.shards) > 1 and self.owner is None:
            raise ValueError("a replica with several shards needs an `owner` function")

    def __len__(self) -> int:
        return len(self.shards)

    def present(self) -> list[ReplicaShard]:
        """Return the shards that have been loaded."""
        return [shard for shard in self.shards if shard is not None]

    def awaits(self, block: Block, model: str) -> bool:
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
            # A shard's very first block needs no base.
            if not block.base and block.follows.epoch != 0:
                raise BlockGapError(block.shard, 1, block.epoch)
            return True
        cursor = current.version
        same = block.generation == cursor.generation
        if same and block.epoch <= cursor.epoch:
            return False
        if block.base and block.generation >= cursor.generation:
            return True
        if block.follows == (cursor.epoch, cursor.generation):
            return True
        if same:
            raise BlockGapError(block.shard, cursor.epoch + 1, block.follows.epoch + 1)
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
            tables, dense = ShardTables(self.stores), {}
        elif isinstance(current.tables, ShardTables):
            tables, dense = current.tables, dict(current.dense)
        else:
            raise TypeError(
                "cannot apply a model update: the embedding tables are read-only in this process"
            )
        tables.apply(block)
        dense.update(_dense_of(block))
        shard = ReplicaShard(tables, dense, ShardVersion.of(block))
        before, rest = self.shards[: block.shard], self.shards[block.shard + 1 :]
        return replace(self, shards=(*before, shard, *rest))

    def read(self, table: str, fids: U64) -> tuple[F32, int]:
        """Return one table's rows for `fids` as float32[n, width], and the number of missing rows.

        Raises UnknownTableError, or NotReadyError if a shard is not loaded yet.
        """
        if table not in self.stores:
            raise UnknownTableError(table, sorted(self.stores))
        if len(self.shards) == 1 or self.owner is None:
            return self._tables(0).read(table, fids)
        owners = self.owner(fids)
        rows: F32 | None = None
        missing = 0
        for shard in range(len(self.shards)):
            here = np.flatnonzero(owners == shard)
            found, absent = self._tables(shard).read(table, fids[here])
            if rows is None:
                rows = np.empty((len(fids), found.shape[1]), dtype=np.float32)
            rows[here] = found
            missing += absent
        assert rows is not None  # noqa: S101  # there is at least one shard
        return rows, missing

    def _tables(self, shard: int) -> TableReaders:
        found = self.shards[shard]
        if found is None:
            raise NotReadyError(
                f"the weights of shard {shard} have not been loaded yet; try again shortly"
            )
        return found.tables


def load_shards(
    model: str,
    bases: Iterable[Block],
    stores: Mapping[str, StoreFactory],
    owner: Owner | None,
) -> ShardSet:
    """Load a complete set of shards from their base snapshots, given in shard order.

    Each snapshot is released before the next is read, since they can be large. Raises ShapeError, or
    ForeignBlockError if an item of `bases` is not the expected snapshot.
    """
    shards = []
    for number, base in enumerate(bases):
        if (base.model, base.shard, base.base) != (model, number, True):
            raise ForeignBlockError(
                f"received version {base.epoch} of shard {base.shard} of model {base.model!r}, but "
                f"expected the base snapshot of shard {number} of {model!r}"
            )
        tables = ShardTables(stores)
        tables.apply(base)
        shards.append(ReplicaShard(tables, _dense_of(base), ShardVersion.of(base)))
        del base
    return ShardSet(tuple(shards), stores, owner)


def _dense_of(block: Block) -> dict[str, F32]:
    """Return copies of the dense variables in a model update.

    The originals are views into the update's buffer, and would keep the whole buffer in memory.
    """
    return {name: delta.weights.copy() for name, delta in block.dense.items()}


def owner_of(shards: int) -> Callable[[U64], I64]:
    """Return a function that maps feature IDs to shard numbers (int64[n]) for `shards` equal shards."""
    shard_map = even_shard_map(shards)

    def owner(fids: U64) -> I64:
        return shard_map[bucket_of(fids)].astype(np.int64)

    return owner
