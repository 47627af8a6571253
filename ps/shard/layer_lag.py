"""Track how far a shard's layers are behind its rows (docs/design/parallel-training.md#layers-in-the-worker)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import PositionGapError
from trilith.ps.stream import is_next_batch

if TYPE_CHECKING:
    from trilith.ps.stream import Positions, Spans


class LayerLag:
    """The stream offsets of a shard's layers, in the partitions in which they are behind the shard's own.

    The layers fall behind while a worker keeps them. They catch up when the worker publishes them, or when a replay
    pushes the missing gradients. A model version whose layers lag is never saved or replicated, so this state is not
    part of any block.

    In the methods, `positions` are the shard's own offsets.
    """

    def __init__(self) -> None:
        self.offsets: Positions = {}

    def fall_behind(self, spans: Spans) -> None:
        """Record that the shard has applied a batch without the gradients of its layers."""
        for span in spans:
            if span.begin < span.end:
                self.offsets.setdefault(span.partition, span.begin)

    def is_next_batch(self, spans: Spans, positions: Positions) -> bool:
        """Return whether the layers need this batch next, or False if they have it. Raises PositionGapError."""
        return is_next_batch(spans, positions | self.offsets)

    def check_publication(self, spans: Spans, positions: Positions) -> None:
        """Raise PositionGapError unless published layers continue the shard's own, and stay within its offsets.

        The spans must begin at the layers' offsets in all partitions. Otherwise another push has trained the layers
        since the worker read them, and the publication would undo that training.
        """
        layer_positions = positions | self.offsets
        published = {span.partition: span for span in spans}
        for partition in sorted(layer_positions.keys() | published.keys()):
            span = published.get(partition)
            begin, end = (0, 0) if span is None else (span.begin, span.end)
            expected_begin = layer_positions.get(partition, 0)
            if begin != expected_begin or end > positions.get(partition, 0):
                raise PositionGapError(partition, expected_begin, begin, end)

    def advance(self, spans: Spans, positions: Positions) -> None:
        """Record that the layers have trained on these spans."""
        for span in spans:
            if span.end < positions.get(span.partition, 0):
                self.offsets[span.partition] = span.end
            else:
                self.offsets.pop(span.partition, None)
