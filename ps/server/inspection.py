"""Inspect the shard that a shard server holds, for admin commands."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps import inspection
from trilith.ps.buckets import bucket_of, even_shard_map

if TYPE_CHECKING:
    from trilith.ps.row_order import RowOrder
    from trilith.ps.server.concurrent_shard import ConcurrentShard
    from trilith.ps.status import InspectedRow, InspectedSlot, TableStatus


def tables(held: ConcurrentShard) -> list[TableStatus]:
    return held.look(lambda shard: inspection.table_statuses([shard]))


def inspect_fid(held: ConcurrentShard, fid: int, table: str | None) -> list[InspectedRow]:
    """Implement ShardPort.inspect_fid. The result is empty if another shard owns the fid."""
    bucket = int(bucket_of(np.array([fid], dtype=np.uint64))[0])
    if int(even_shard_map(held.shards)[bucket]) != held.number:
        return []
    rows = held.look(lambda shard: inspection.inspect_fid([shard], fid, table))
    return [replace(row, shard=held.number) for row in rows]


def inspect_slot(
    held: ConcurrentShard, slot: int, table: str | None, rows: int, order: RowOrder = "seen"
) -> list[InspectedSlot]:
    """Implement ShardPort.inspect_slot. Raises UnknownTableError or SpecError."""
    found = held.look(lambda shard: inspection.inspect_slot([shard], slot, table, rows, order))
    return [
        replace(one, examples=[replace(row, shard=held.number) for row in one.examples])
        for one in found
    ]
