"""Select the tables, columns and hash buckets of a shard's updates that a replica needs (docs/design/replicas.md#updates)."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import ShapeError
from trilith.ps.block.block import DenseDelta, ServedLayers
from trilith.ps.block.codec import iter_encoded_chunks
from trilith.ps.store.formats.rows import ALL_BUCKETS, BucketRange, rows_in_buckets

if TYPE_CHECKING:
    from trilith.ps.block.block import Block, TableDelta

_NO_STATE = np.empty(0, dtype=np.float32)
# Replicas that keep up request the newest block at about the same time, or the one before it.
_CACHED_BLOCKS = 2


@dataclass(frozen=True, slots=True)
class Selection:
    """The subset of a shard's updates that a replica needs: some tables and hash buckets, and dense weights.

    tables: Pairs of a table name and the optimizer state columns to keep, sorted by name.
    """

    tables: tuple[tuple[str, tuple[int, ...]], ...]
    buckets: BucketRange = ALL_BUCKETS

    def select_from(self, block: Block) -> Block:
        """Return the selected tables and rows of a model update. Raises ShapeError for a missing column.

        The result has no admission filters, and its dense variables have no optimizer state.
        """
        # If large layers sync at their own pace, `served` has the weights for replicas. Otherwise `dense` has them.
        served = block.served
        if served is None:
            dense_weights = {name: delta.weights for name, delta in block.dense.items()}
            served = ServedLayers(dense_weights, is_behind=block.lacks_layers)

        return replace(
            block,
            tables={
                name: self._select_rows(name, block.tables[name], columns)
                for name, columns in self.tables
                if name in block.tables
            },
            dense={
                name: DenseDelta(weights, _NO_STATE) for name, weights in served.weights.items()
            },
            lacks_layers=served.is_behind,
            served=None,
            filters={},
        )

    def _select_rows(self, table: str, rows: TableDelta, columns: tuple[int, ...]) -> TableDelta:
        if columns and max(columns) >= rows.state.shape[1]:
            raise ShapeError(
                f"a replica requested column {max(columns)} of the optimizer state of table {table!r}, "
                f"which has only {rows.state.shape[1]}; serve with the same job file that the shards "
                "train with"
            )
        return rows_in_buckets(replace(rows, state=rows.state[:, list(columns)]), *self.buckets)


def apply_selection(block: Block, selection: Selection | None) -> Block:
    """Return the selected part of a model update, or the whole update if `selection` is None."""
    return block if selection is None else selection.select_from(block)


@dataclass(slots=True)
class _Encodings:
    """The serialized forms of one model update, by requested subset. `lock` is held while serializing."""

    block: Block
    lock: threading.Lock = field(default_factory=threading.Lock)
    parts: dict[Selection, list[bytes | memoryview]] = field(default_factory=dict)


class SelectionCache:
    """A thread-safe cache of a shard's latest serialized updates, for replicas that need the same rows."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._newest: list[_Encodings] = []

    def encode_selection(
        self, block: Block, selection: Selection | None
    ) -> list[bytes | memoryview]:
        """Serialize the selected part of a block, and return the bytes in pieces. Raises ShapeError."""
        if selection is None:
            return list(iter_encoded_chunks(block))
        encodings = self._get_cache_entry(block)
        with encodings.lock:
            if selection not in encodings.parts:
                encodings.parts[selection] = list(iter_encoded_chunks(selection.select_from(block)))
            return encodings.parts[selection]

    def _get_cache_entry(self, block: Block) -> _Encodings:
        """Return a model update's cache entry, creating it if needed. Only the newest ones stay cached."""
        with self._lock:
            encodings = next((entry for entry in self._newest if entry.block is block), None)
            if encodings is None:
                encodings = _Encodings(block)
                self._newest.append(encodings)
                self._newest.sort(key=lambda entry: (entry.block.generation, entry.block.epoch))
                del self._newest[:-_CACHED_BLOCKS]
            return encodings
