"""Combine the snapshot headers of several shards, for resharding."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.metrics import sum_records
from trilith.ps.admission import AdmissionFilter, AdmitAfter, enlarge_filter_export
from trilith.ps.block.block import Block
from trilith.ps.kernels.sketch import KEYS_PER_LINE, NARROW_CEILING
from trilith.ps.status import TableCounter

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.ps.block.block import Block, Cursor, DenseDelta, FilterDelta
    from trilith.ps.stream import Positions

_LEAST_COUNTED = 2  # an admission threshold below this needs no filter


def combine_shard_headers(
    headers: Sequence[Block],
    shard: int,
    at: Cursor,
    positions: Positions,
    *,
    owns_dense: Callable[[str], bool],
    filters_of: Sequence[Block],
) -> Block:
    """Build the snapshot header of a new shard from the headers of the old shards, for resharding.

    The event clock, the time of sealing, each partition's owner generation and the push count are the maximum over all
    shards. Shard 0 gets the sums of the table counters and of the repeated pushes, and the other shards get none, so
    that the job's totals stay the same.
    Raises SpecError if a table's admission filters have different configurations.

    headers, positions: The snapshot headers of all old shards, and their common stream offsets.
    owns_dense: Returns whether a dense variable belongs to the new shard.
    filters_of: The old shards from which the new shard takes its rows, admission filters and count of examples.
    """
    newest = max(headers, key=lambda header: (header.event_ts_us, header.cursor))
    dense: dict[str, DenseDelta] = {}
    owners: dict[str, int] = {}
    for header in headers:
        dense.update({name: value for name, value in header.dense.items() if owns_dense(name)})
        for partition, owner in header.owners.items():
            owners[partition] = max(owner, owners.get(partition, owner))

    filters = {}
    for table in sorted({table for header in filters_of for table in header.filters}):
        of_shards = [header.filters[table] for header in filters_of if table in header.filters]
        filters[table] = _merge_shard_filters(of_shards)

    return replace(
        newest,
        shard=shard,
        epoch=at.epoch,
        generation=at.generation,
        after=None,
        sealed_us=max(header.sealed_us for header in headers),
        has_new_examples=any(header.has_new_examples for header in headers),
        positions=dict(positions),
        tables={},
        dense=dense,
        filters=filters,
        owners=owners,
        counters=_sum_counters([header.counters for header in headers]) if shard == 0 else {},
        examples=max((header.examples for header in filters_of), default=0),
        pushes_applied=max(header.pushes_applied for header in headers),
        pushes_repeated=sum(header.pushes_repeated for header in headers) if shard == 0 else 0,
    )


def _merge_shard_filters(filters: Sequence[FilterDelta]) -> FilterDelta:
    """Merge one table's admission filters from several shards into one with the size of the largest."""
    if len(filters) == 1:
        return filters[0]

    lines = max(counts.total_lines for counts in filters)
    first, *others = (
        counts if counts.total_lines == lines else enlarge_filter_export(counts, lines)
        for counts in filters
    )

    # Any filter of the same size and cell width will do: counts do not depend on the threshold.
    # A threshold above NARROW_CEILING selects wide cells.
    occurrences = NARROW_CEILING + 1 if first.wide else _LEAST_COUNTED
    any_slot = 0
    merged = AdmissionFilter(
        {any_slot: AdmitAfter(occurrences)}, remembered_fids=first.total_lines * KEYS_PER_LINE
    )
    merged.apply(first, replace=True)
    for other in others:
        merged.merge(other)
    export = merged.export()
    return first if export is None else export


def _sum_counters(counters: Sequence[Mapping[str, TableCounter]]) -> dict[str, TableCounter]:
    total: dict[str, TableCounter] = {}
    for of_shard in counters:
        for name, counter in of_shard.items():
            total[name] = sum_records(TableCounter, (total.get(name, TableCounter()), counter))
    return total
