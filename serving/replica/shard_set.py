"""The set of shards that a replica reads from: what each holds, and which one owns a fid."""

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

    # fids uint64[n] -> the number of the shard that owns each, integers[n].
    Owner = Callable[[U64], npt.NDArray[np.integer[Any]]]


@dataclass(frozen=True, slots=True)
class ReplicaShard:
    """One shard as of its last whole block. version and dense always belong to the same block.

    tables: ShardTables, where blocks are applied in this process.
    """

    tables: TableReaders
    dense: Mapping[str, F32]
    version: ShardVersion


@dataclass(frozen=True, slots=True)
class ShardSet:
    """The shards by number; None for a shard that has no block yet. Never changed, only replaced.

    stores: make the empty tables of a shard. owner: None is allowed for a single shard only, else
    ValueError is raised.
    """

    shards: tuple[ReplicaShard | None, ...]
    stores: Mapping[str, StoreFactory]
    owner: Owner | None = None

    def __post_init__(self) -> None:
        if len(self.shards) > 1 and self.owner is None:
            raise ValueError("a replica of several shards needs to know the owner of a fid")

    def __len__(self) -> int:
        return len(self.shards)

    def present(self) -> list[ReplicaShard]:
        """The shards that have a block."""
        return [shard for shard in self.shards if shard is not None]

    def awaits(self, block: Block, model: str) -> bool:
        """Whether to apply a block of `model` (True) or to ignore it (False).

        Raises ForeignBlockError or BlockGapError if it fits neither way; see Replica.apply.
        """
        where = f"shard {block.shard}, epoch {block.epoch}"
        if block.model != model:
            raise ForeignBlockError(f"{where}: of model {block.model!r}, not {model!r}")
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
        # A restored shard may be older than what is served: only its base says what it holds.
        raise ForeignBlockError(
            f"{where}: of generation {block.generation}, the replica is at {cursor.generation}; "
            "start again from a base block of the newest generation"
        )

    def apply(self, block: Block) -> ShardSet:
        """Apply a block to its shard. Returns the set that replaces this one.

        The rows of an ordinary block go into the shard's own tables, where readers see them at
        once; those of a base, or of a first block, go into new tables. Raises as ShardTables.apply
        does.
        """
        current = self.shards[block.shard]
        dense: dict[str, F32]
        if block.base or current is None:
            tables, dense = ShardTables(self.stores), {}
        elif isinstance(current.tables, ShardTables):
            tables, dense = current.tables, dict(current.dense)
        else:
            raise TypeError("blocks are applied by the process that has the rows")
        tables.apply(block)
        dense.update(_dense_of(block))
        shard = ReplicaShard(tables, dense, ShardVersion.of(block))
        before, rest = self.shards[: block.shard], self.shards[block.shard + 1 :]
        return replace(self, shards=(*before, shard, *rest))

    def read(self, table: str, fids: U64) -> tuple[F32, int]:
        """Rows of one table: fids uint64[n] -> (float32[n, width], how many were missing).

        Raises UnknownTableError; NotReadyError for a shard that has no block yet.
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
            raise NotReadyError(f"shard {shard} has sent no block yet")
        return found.tables


def load_shards(
    model: str,
    bases: Iterable[Block],
    stores: Mapping[str, StoreFactory],
    owner: Owner | None,
) -> ShardSet:
    """A whole set of shards from its base blocks, given in the order of the shards' numbers.

    Each base is released before the next one is read, as bases may be large. Raises
    ForeignBlockError for a block that is not the base of its shard and model, ShapeError.
    """
    shards = []
    for number, base in enumerate(bases):
        if (base.model, base.shard, base.base) != (model, number, True):
            raise ForeignBlockError(
                f"shard {base.shard}, epoch {base.epoch} of model {base.model!r} is not the "
                f"base of shard {number} of {model!r}"
            )
        tables = ShardTables(stores)
        tables.apply(base)
        shards.append(ReplicaShard(tables, _dense_of(base), ShardVersion.of(base)))
        del base
    return ShardSet(tuple(shards), stores, owner)


def _dense_of(block: Block) -> dict[str, F32]:
    """The dense variables of a block, copied.

    Those of a decoded block are views of its bytes: all of its rows would stay in memory for as long as a variable does
    not change, and there are some that never do.
    """
    return {name: delta.weights.copy() for name, delta in block.dense.items()}


def owner_of(shards: int) -> Callable[[U64], I64]:
    """The owner of fids when buckets are spread evenly: fids uint64[n] -> shard numbers int64[n]."""
    shard_map = even_shard_map(shards)

    def owner(fids: U64) -> I64:
        return shard_map[bucket_of(fids)].astype(np.int64)

    return owner
