"""Count the records of a stream's earlier passes, so that batches keep growing in the next pass."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.sources.ordering.passes import pass_number
from trilith.ingest.stream.closing import map_stream

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ps.stream import Positions
    from trilith.worker.stream.micro_batch import MicroBatch


class EarlierPasses:
    """The offsets that the shards had when the stream was opened, advanced by the batches read since then.

    These are the offsets that a restart would find in the shards, so a restart cuts the same batches. A worker that
    reads only some partitions does not see the others advance. Its count is then too low, which keeps batches smaller.
    """

    def __init__(self, positions: Positions) -> None:
        self._positions = dict(positions)

    def track(self, batches: Iterator[MicroBatch]) -> Iterator[MicroBatch]:
        """Yield the batches, and record their offsets."""
        return map_stream(self._advance, batches)

    def records_before(self, number: int) -> int:
        """Return the number of records in the passes before pass `number`. Read those passes to their end first."""
        # The pass of delayed labels has a negative number, and adds no records.
        earlier = range(number)
        return sum(end for name, end in self._positions.items() if pass_number(name) in earlier)

    def _advance(self, batch: MicroBatch) -> MicroBatch:
        for span in batch.spans:
            self._positions[span.partition] = span.end
        return batch
