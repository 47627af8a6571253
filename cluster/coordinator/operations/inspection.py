"""Inspect embedding tables, rows and features across all shards, and delete expired rows."""

from __future__ import annotations

from dataclasses import asdict, replace
from itertools import compress
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import ShardUnavailableError
from trilith.base.metrics import sum_records
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.coordinator.shards.leader_calls import call_all_leaders
from trilith.ps.block.row_order import row_sort_key
from trilith.ps.shard.buckets import even_shard_map, fid_buckets
from trilith.ps.status import TableStats
from trilith.ps.store.reading.deleted_rows import as_never_seen, stored_deleted_fids

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import U64
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.status import InspectedRow, InspectedSlot, TableStatus


def table_statuses(job: CoordinatorContext) -> list[TableStatus]:
    """Return each table's status, summed over all shards. Raises ShardUnavailableError."""
    by_shard = call_all_leaders(job, "tables", lambda port: port.tables())
    # Every shard lists the same tables in the same order.
    return [
        _merge_tables([of_shard[number] for of_shard in by_shard])
        for number in range(len(by_shard[0]))
    ]


def inspect_fid(job: CoordinatorContext, fid: int, table: str | None) -> list[InspectedRow]:
    """Return the rows of one feature ID. Raises UnknownTableError, SpecError, ShardUnavailableError."""
    bucket = int(fid_buckets(np.array([fid], dtype=np.uint64))[0])
    shard = int(even_shard_map(job.shard_count)[bucket])
    leader = job.leaders.leader_of(shard)
    if leader is None:
        raise ShardUnavailableError(
            f"shard {shard}", "the shard's leader is being replaced; try again shortly"
        )
    rows = leader.instance.port.inspect_fid(fid, table)
    return [*map(as_never_seen, rows)] if fid in _deleted_fids(job) else rows


def inspect_slot(
    job: CoordinatorContext, slot: int, table: str | None, rows: int, order: RowOrder = "seen"
) -> list[InspectedSlot]:
    """Summarize the embeddings of one feature across all shards. Raises the same errors as inspect_fid()."""
    by_shard = call_all_leaders(
        job, "inspect", lambda port: port.inspect_slot(slot, table, rows, order)
    )
    deleted = _deleted_fids(job)
    return [
        _merge_slots([of_shard[number] for of_shard in by_shard], rows, order, deleted)
        for number in range(len(by_shard[0]))
    ]


def expire_rows(
    job: CoordinatorContext, *, dry_run: bool = False, requested: WaitReporter = NO_REPORTER
) -> dict[str, int]:
    """Delete expired rows and count them by table. ShardUnavailableError may leave the work partly done."""
    freed: dict[str, int] = {}
    for of_shard in call_all_leaders(
        job, "expire", lambda port: port.expire(job.term, dry_run=dry_run), requested
    ):
        for table, rows in of_shard.items():
            freed[table] = freed.get(table, 0) + rows
    return freed


def _merge_tables(parts: Sequence[TableStatus]) -> TableStatus:
    capacities = [part.capacity_rows for part in parts if part.capacity_rows is not None]
    return replace(
        parts[0],
        rows_by_shard=[rows for part in parts for rows in part.rows_by_shard],
        capacity_rows=sum(capacities) if capacities else None,
        **asdict(sum_records(TableStats, parts)),
    )


def _deleted_fids(job: CoordinatorContext) -> U64:
    """Return the deleted IDs, whose rows the leaders may still have while a deletion is pending."""
    return stored_deleted_fids(job.layout.specs[0].features, job.deletions.current.ids)


def _merge_slots(
    parts: Sequence[InspectedSlot], rows: int, order: RowOrder, deleted: U64
) -> InspectedSlot:
    examples = [row for part in parts for row in part.examples]
    is_deleted = np.isin(np.array([row.fid for row in examples], np.uint64), deleted)
    examples = [*compress(examples, ~is_deleted)]
    first = sorted(examples, key=lambda row: row_sort_key(row, order))[:rows]
    return replace(
        parts[0],
        rows=sum(part.rows for part in parts),
        oldest_seen_s=_reduce_timestamps(min, [part.oldest_seen_s for part in parts]),
        newest_seen_s=_reduce_timestamps(max, [part.newest_seen_s for part in parts]),
        examples=first,
    )


def _reduce_timestamps(
    choose: Callable[[Sequence[int]], int], seconds: Sequence[int | None]
) -> int | None:
    known = [value for value in seconds if value is not None]
    return choose(known) if known else None
