"""Repeated training passes over a source.

Training progress is saved per partition name, so each pass uses new names to train on the records again.
"""

from __future__ import annotations

import re
from itertools import count
from typing import TYPE_CHECKING

from trilith.ingest.stream.source import WrappedSource
from trilith.ps.store.removals.ranges import union_ranges

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ingest.stream.source import Source
    from trilith.ps.store.manifest import Skips


# The partition names of later passes. See partition_name_in_pass().
_LATER = re.compile(r"(.*)#([1-9][0-9]*|labels)", re.DOTALL)
# The number of the special pass that reads each record again when its delayed label arrives. That pass runs at the
# same time as pass 0 (docs/design/joiner.md#replay).
LABELS = -1


def partition_name_in_pass(partition: str, number: int) -> str:
    """Return a partition's name in a pass: unchanged in pass 0, and "name#number" in later passes."""
    if number == 0:
        return partition
    return f"{partition}#{'labels' if number == LABELS else number}"


def pass_number(name: str) -> int:
    """Return the number of the pass that a partition name belongs to."""
    match = _LATER.fullmatch(name)
    if match is None:
        return 0
    return LABELS if match[2] == "labels" else int(match[2])


def strip_pass_suffix(name: str) -> str:
    """Return a partition name without its pass suffix."""
    match = _LATER.fullmatch(name)
    return match[1] if match else name


def positions_in_all_passes(positions: Mapping[str, int], passes: int) -> dict[str, int]:
    """Return, for each partition of the source, the offset that every pass over the data has reached."""
    return {
        name: min(
            positions.get(partition_name_in_pass(name, number), 0) for number in range(passes)
        )
        for name in positions
        if pass_number(name) == 0
    }


def passes_done(positions: Mapping[str, int], partition: str, length: int) -> int:
    """Return how many passes have reached the end of a partition with `length` offsets."""
    return next(
        n for n in count() if positions.get(partition_name_in_pass(partition, n), -1) < length
    )


def skipped_ranges_in_pass(skips: Skips, number: int) -> Skips:
    """Return the offset ranges to skip in pass `number` over the data.

    Ranges listed for a partition "p" apply in every pass. Ranges listed for "p#2" apply only in pass 2.
    """
    if number == 0:
        return skips
    renamed = {
        partition_name_in_pass(partition, number): ranges for partition, ranges in skips.items()
    }
    return union_ranges(skips, renamed)


class SourcePass(WrappedSource):
    """A later pass over a source, in which partition p is named "p#number"."""

    def __init__(self, source: Source, number: int) -> None:
        super().__init__(source)
        self._suffix = f"#{number}"

    def partitions(self) -> Sequence[str]:
        return [partition + self._suffix for partition in self._source.partitions()]

    def _locate(self, partition: str) -> tuple[Source, str]:
        return self._source, partition.removesuffix(self._suffix)
