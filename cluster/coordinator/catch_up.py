"""Decide when a model has caught up with its stream, so that it may replace the model that is being served.

The check works in *rounds*. A round notes where each partition ends, and lasts until all shards have trained up to there.
The model has caught up after a round that was short, because it then lacks only the records of that short time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.stream.source import BEYOND
from trilith.ps.stream import min_positions

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.stream import Positions

# A job that keeps up ends a round sooner. This allows for its batching, and for the polls of the shards' offsets.
_SHORT_ROUND_S = 10.0


class CatchUp:
    """Compares the shards' offsets with the ends of the stream's partitions. Not thread-safe.

    missing: The number of records that the current round still waits for, or None before the first round.
    """

    def __init__(self, count_records: Callable[[str], int], clock: Clock) -> None:
        """Create the check. `count_records` returns the current end of a partition."""
        self._count_records = count_records
        self._clock = clock
        self._ends: dict[str, int] = {}
        self._began_s = 0.0
        self.missing: int | None = None

    def is_reached(self, partitions: Collection[str], shards: Sequence[Positions]) -> bool:
        """Return whether the model has caught up. Raises SourceError.

        partitions: The partitions that the workers read now. shards: The offsets of each shard's leader.
        """
        if not partitions:
            return False  # they are not assigned yet, or the source has no data to train on
        if not self._ends or not self._ends.keys() <= set(partitions):
            self._begin_round(partitions)

        trained = min_positions(shards)
        self.missing = self._count_missing(trained)
        if self.missing:
            return False

        was_short = self._clock.monotonic_s() - self._began_s <= _SHORT_ROUND_S
        if was_short and self._ends.keys() == set(partitions):
            return True
        self._begin_round(partitions)
        self.missing = self._count_missing(trained)
        return not self.missing

    def _begin_round(self, partitions: Collection[str]) -> None:
        self._ends = {partition: self._count_records(partition) for partition in partitions}
        self._began_s = self._clock.monotonic_s()

    def _count_missing(self, trained: Positions) -> int:
        # A generated stream has no end, and so no older records to wait for.
        return sum(
            max(end - trained.get(partition, 0), 0)
            for partition, end in self._ends.items()
            if end < BEYOND
        )
