"""Skip ranges: ranges of offsets, by partition, that a job must not learn from.

Dropping records does not move the borders of batches. A range is [begin, end).
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.worker.arrow import where
from trilith.worker.stream.events import close_stream

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from trilith.ps.store.manifest import Skips
    from trilith.worker.stream.micro_batch import MicroBatch


def drop_skipped(stream: Iterable[MicroBatch], skips: Skips) -> Iterator[MicroBatch]:
    """The batches without the records in skips, rows and misfits; spans stay as they are.

    The ranges of skips may come in any order. A batch that loses all its records is still yielded,
    without rows, so that positions move past it.
    """
    try:
        for records in stream:
            yield _without(records, skips) if skips else records
    finally:
        close_stream(stream)


def union(*skips: Skips) -> Skips:
    """The union of ranges, ascending; those that touch or overlap are joined, empty ones go."""
    gathered: dict[str, list[tuple[int, int]]] = {}
    for each in skips:
        for partition, ranges in each.items():
            gathered.setdefault(partition, []).extend((b, e) for b, e in ranges if b < e)
    return {partition: _joined(ranges) for partition, ranges in gathered.items() if ranges}


def difference(skips: Skips, other: Skips) -> Skips:
    """The parts of the ranges in skips that no range of other covers, ascending."""
    left: dict[str, list[tuple[int, int]]] = {}
    for partition, ranges in union(skips).items():
        for begin, end in ranges:
            at = begin
            for taken_from, taken_to in _joined(other.get(partition, ())):
                if taken_to <= at or taken_from >= end:
                    continue
                left.setdefault(partition, []).append((at, taken_from))
                at = taken_to
            left.setdefault(partition, []).append((at, end))
    return union({partition: tuple(ranges) for partition, ranges in left.items()})


def _joined(ranges: Sequence[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    joined: list[tuple[int, int]] = []
    for begin, end in sorted(ranges):
        if joined and begin <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(joined[-1][1], end))
        else:
            joined.append((begin, end))
    return tuple(joined)


def _without(records: MicroBatch, skips: Skips) -> MicroBatch:
    """The batch without the rows and misfits whose offsets lie in a range."""
    dropped = np.zeros(records.end - records.begin, np.bool_)
    for number, (partition, begin) in enumerate(
        zip(records.partitions, records.offsets, strict=True)
    ):
        if partition not in skips:
            continue
        own = (
            np.arange(len(dropped))
            if records.origins is None
            else np.flatnonzero(records.origins == number)
        )
        for first, last in skips[partition]:
            dropped[own[max(first - begin, 0) : max(last - begin, 0)]] = True
        if records.origins is None:
            break
    if not dropped.any():
        return records
    kept = ~dropped[records.places - records.begin]
    return replace(
        records,
        places=records.places[kept],
        columns=where(records.columns, kept),
        event_ts_us=records.event_ts_us[kept],
        slates=records.slates_at(kept),
        misfits=[one for one in records.misfits if not dropped[one.place - records.begin]],
        skipped=records.skipped + int(np.count_nonzero(dropped)),
    )
