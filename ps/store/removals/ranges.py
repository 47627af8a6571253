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
            gathered.setdefault(partition, []).extend(
                (begin, end) for begin, end in ranges if begin < end
            )
    return {partition: _merge_adjacent(ranges) for partition, ranges in gathered.items() if ranges}


def subtract_ranges(skips: Skips, other: Skips) -> Skips:
    """Return the sorted parts of `skips` that `other` does not cover."""
    remaining: dict[str, list[tuple[int, int]]] = {}
    for partition, ranges in union_ranges(skips).items():
        for begin, end in ranges:
            uncovered_from = begin
            for covered_from, covered_to in _merge_adjacent(other.get(partition, ())):
                if covered_to <= uncovered_from or covered_from >= end:
                    continue
                remaining.setdefault(partition, []).append((uncovered_from, covered_from))
                uncovered_from = covered_to
            remaining.setdefault(partition, []).append((uncovered_from, end))

    # The union drops the pieces that are empty or reversed.
    return union_ranges({partition: tuple(ranges) for partition, ranges in remaining.items()})


def intersect_ranges(skips: Skips, other: Skips) -> Skips:
    """Return the sorted parts of `skips` that `other` covers."""
    return subtract_ranges(skips, subtract_ranges(skips, other))


def format_ranges(skips: Skips, titles: Mapping[str, str]) -> str:
    """Format ranges on one line. `titles` has the display names of partitions, if they differ.

    The ranges under the special name EVENT_TIME hold times instead of offsets.
    """
    texts = []
    for partition, ranges in skips.items():
        for begin, end in ranges:
            if partition == EVENT_TIME:
                texts.append(
                    f"event times {format_timestamp(max(begin, 1))} to {format_timestamp(end)} UTC"
                )
            else:
                texts.append(f"{titles.get(partition, partition)}:{begin}-{end}")
    return ", ".join(texts)


def _merge_adjacent(ranges: Sequence[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    joined: list[tuple[int, int]] = []
    for begin, end in sorted(ranges):
        if joined and begin <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(joined[-1][1], end))
        else:
            joined.append((begin, end))
    return tuple(joined)
