"""Share a model between processes: embeddings through shared memory, and dense weights through messages.

While a replica loads another set of shards, its rows are in *interim* shards (ShardSet.interim), each identified by
the end of its range of hash buckets. Regular shards have None as their `end_bucket`.
"""

from __future__ import annotations

import pickle
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

from trilith.serving.replica.freshness import ShardVersion  # noqa: TC001  # pickled by its name
from trilith.serving.replica.row_memory import RowMemory
from trilith.serving.replica.row_store import RowReader, TableStore, TableStores
from trilith.serving.replica.shard_set import ReplicaShard, ShardSet, make_shard_router
from trilith.serving.replica.shard_tables import TableReaders

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32

# A table's settings never change, and would take most of the time to send and receive a model version.
_pickled_tables: WeakKeyDictionary[TableStore, bytes] = WeakKeyDictionary()


class SharedRows(NamedTuple):
    """A reference to one shard's embedding table in shared memory. `memory` identifies the memory segment."""

    table: bytes  # the pickled ServingTable
    memory: int
    capacity_rows: int


@dataclass(frozen=True, slots=True)
class SharedShard:
    """One shard's tables, dense weights and version, in a form that can be sent to another process."""

    rows: Mapping[str, SharedRows]
    dense: Mapping[str, F32] | None  # None if the process already has these weights
    version: ShardVersion
    end_bucket: int | None = None  # set for the shards in ShardSet.interim


def describe_shared_shards(
    shards: ShardSet, known: Sequence[ShardSet | None] = (None,)
) -> tuple[list[SharedShard], dict[int, int]]:
    """Return a picklable description of the model shards, and their shared-memory file descriptors by ID.

    known: The set that each recipient has, or None if it has none yet. Dense weights that all of them have are left out.
    The caller must not close the descriptors. Raises TypeError if a table is not in shared memory.
    """
    descriptions: list[SharedShard] = []
    files: dict[int, int] = {}
    by_end_bucket: list[tuple[int | None, ReplicaShard]] = [
        (None, shard) for shard in shards.loaded_shards()
    ]
    by_end_bucket += shards.interim.items()
    for end_bucket, shard in by_end_bucket:
        rows: dict[str, SharedRows] = {}
        for name, store in shard.tables.readers.items():
            if not isinstance(store, TableStore) or store.memory.fd is None:
                raise TypeError(f"table {name} is not in shared memory")
            if (table := _pickled_tables.get(store)) is None:
                table = _pickled_tables[store] = pickle.dumps(store.table)
            rows[name] = SharedRows(table, store.memory.number, store.memory.capacity_rows)
            files[store.memory.number] = store.memory.fd

        # Recipients keep only the dense weights of regular shards (AttachedRows._dense).
        is_known = end_bucket is None and all(_has_dense(before, shard) for before in known)
        descriptions.append(
            SharedShard(rows, None if is_known else shard.dense, shard.version, end_bucket)
        )
    return descriptions, files


def _has_dense(shards: ShardSet | None, shard: ReplicaShard) -> bool:
    """Return whether a recipient's set holds this very object of dense weights. None means that it has no set."""
    return shards is not None and any(
        other.dense is shard.dense for other in shards.loaded_shards()
    )


class AttachedRows:
    """The shared-memory embedding tables that a serving process has mapped. Unused tables are unmapped."""

    def __init__(self) -> None:
        # These come from the previous version: readers by segment number, and dense weights by shard number.
        self._readers: dict[int, RowReader] = {}
        self._dense: list[Mapping[str, F32]] = []

    def shard_set(self, reported: list[SharedShard], files: Mapping[int, int]) -> ShardSet:
        """Map the model shards that the parent process described. `files` must include all new segments."""
        readers: dict[int, RowReader] = {}
        shards: list[ReplicaShard] = []
        interim: dict[int, ReplicaShard] = {}
        stores: dict[str, TableStores] = {}
        for shard in reported:
            tables: dict[str, RowReader] = {}
            for name, rows in shard.rows.items():
                reader = self._readers.get(rows.memory)
                if reader is None:
                    table = pickle.loads(rows.table)  # noqa: S301  # from the parent process
                    file = files[rows.memory]
                    stride = table.row_format.stride
                    memory = RowMemory.attach_readonly(file, rows.capacity_rows, stride)
                    reader = RowReader(table, memory)
                tables[name] = readers[rows.memory] = reader
                stores[name] = TableStores(reader.table)

            dense = self._dense[shard.version.shard] if shard.dense is None else shard.dense
            attached = ReplicaShard(TableReaders(tables), dense, shard.version)
            if shard.end_bucket is None:
                shards.append(attached)
            else:
                interim[shard.end_bucket] = attached

        # Dropping the readers that this version does not use unmaps their memory, once no request holds them.
        self._readers = readers
        self._dense = [shard.dense for shard in shards]
        return ShardSet(tuple(shards), stores, make_shard_router(len(shards)), interim)
