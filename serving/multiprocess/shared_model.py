"""The model as one process shares it with others: rows that all of them map, the rest in one message a block."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.serving.replica.freshness import ShardVersion  # noqa: TC001  # pickled by its name
from trilith.serving.replica.row_memory import RowMemory
from trilith.serving.replica.row_store import RowReader, ServingTable, TableStore, TableStores
from trilith.serving.replica.shard_set import ReplicaShard, ShardSet, owner_of
from trilith.serving.replica.shard_tables import TableReaders

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32


@dataclass(frozen=True, slots=True)
class SharedRows:
    """The rows of one table of one shard. memory: the number of the RowMemory that has them."""

    table: ServingTable
    memory: int


@dataclass(frozen=True, slots=True)
class SharedShard:
    """One shard as of its last whole block: see ReplicaShard."""

    rows: Mapping[str, SharedRows]
    dense: Mapping[str, F32]
    version: ShardVersion


def shared(shards: ShardSet) -> tuple[list[SharedShard], dict[int, int]]:
    """What to tell other processes of a whole set, and the file of each memory in it, by its number.

    The files belong to the set. Its tables must be in shared memory, else TypeError is raised.
    """
    told: list[SharedShard] = []
    files: dict[int, int] = {}
    for shard in shards.present():
        rows: dict[str, SharedRows] = {}
        for name, store in shard.tables.readers.items():
            if not isinstance(store, TableStore) or store.memory.fd is None:
                raise TypeError(f"table {name} is not in memory that other processes can map")
            rows[name] = SharedRows(store.table, store.memory.number)
            files[store.memory.number] = store.memory.fd
        told.append(SharedShard(rows, shard.dense, shard.version))
    return told, files


class AttachedRows:
    """The rows that another process writes, mapped here for as long as the newest set names them."""

    def __init__(self) -> None:
        self._readers: dict[int, RowReader] = {}

    def shard_set(self, told: list[SharedShard], files: Mapping[int, int]) -> ShardSet:
        """A set to serve, of what shared() said. files: of memories that were in no set before."""
        readers: dict[int, RowReader] = {}
        shards: list[ReplicaShard] = []
        stores: dict[str, TableStores] = {}
        for shard in told:
            here: dict[str, RowReader] = {}
            for name, rows in shard.rows.items():
                reader = self._readers.get(rows.memory)
                if reader is None:
                    reader = _attached(rows.table, files[rows.memory])
                here[name] = readers[rows.memory] = reader
                stores[name] = TableStores(rows.table)
            shards.append(ReplicaShard(TableReaders(here), shard.dense, shard.version))
        self._readers = readers
        return ShardSet(tuple(shards), stores, owner_of(len(shards)))


def _attached(table: ServingTable, file: int) -> RowReader:
    memory = RowMemory.attached(file, table.capacity_rows, table.form.stride)
    return RowReader(table, memory)
