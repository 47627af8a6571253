"""Combine and format half-open ranges of offsets, grouped by partition."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.formatting import format_timestamp
from trilith.ps.stream import EVENT_TIME

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.store.manifest import Skips


def union_ranges(*skips: Skips) -> Skips:
    """Return the sorted union of the ranges, merging adjacent ranges and dropping empty ones."""
    gathered: dict[str, list[tuple[int, int]]] = {}
    for skip in skips:
        for partition, ranges in skip.items():
            gathered.setdefault(partition, []).extend((b, e) for b, e in ranges if b < e)
    return {partition: _merge_adjacent(ranges) for partition, ranges in gathered.items() if ranges}


def subtract_ranges(skips: Skips, other: Skips) -> Skips:
    """Return the sorted parts of `skips` that `other` does not cover."""
    left: dict[str, list[tuple[int, int]]] = {}
    for partition, ranges in union_ranges(skips).items():
        for begin, end in ranges:
            at = begin
            for taken_from, taken_to in _merge_adjacent(other.get(partition, ())):
                if taken_to <= at or taken_from >= end:
                    continue
                left.setdefault(partition, []).append((at, taken_from))
                at = taken_to
            left.setdefault(partition, []).append((at, end))
    return union_ranges({partition: tuple(ranges) for partition, ranges in left.items()})


def format_ranges(skips: Skips, titles: Mapping[str, str]) -> str:
    """Format ranges on one line. `titles` has the display names of partitions, if they differ."""
    return ", ".join(
        f"event times {format_timestamp(max(begin, 1))} to {format_timestamp(end)} UTC"
        if partition == EVENT_TIME
        else f"{titles.get(partition, partition)}:{begin}-{end}"
        for partition, ranges in skips.items()
        for begin, end in ranges
    )


def _merge_adjacent(ranges: Sequence[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    joined: list[tuple[int, int]] = []
    for begin, end in sorted(ranges):
        if joined and begin <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(joined[-1][1], end))
        else:
            joined.append((begin, end))
    return tuple(joined)
