"""The columns of impressions that wait, in segments, in the order in which they came.

A segment is in memory, or only where it was saved: whoever saves them says how one is loaded again. The
oldest ones are needed first, so the newest ones leave memory first.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.arrow import arrow_array, concatenated

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    import pyarrow as pa

    from trilith.base.arrays import I32

# A segment with so many rows is full, or with so many bytes: whoever sends impressions chooses how long their texts are.
SEGMENT_ROWS = 8_192
SEGMENT_BYTES = 16 << 20


@dataclass(slots=True)
class _Segment:
    """parts: its rows; none while it is not in memory. waiting: how many are still needed."""

    parts: list[pa.RecordBatch] = field(default_factory=list)
    rows: int = 0
    waiting: int = 0
    n_bytes: int = 0


class Segments:
    """Rows by the number of their segment and their place in it; one thread's own."""

    def __init__(self, load: Callable[[int], pa.RecordBatch] | None = None) -> None:
        """load: the whole of a segment that was forgotten."""
        self._load = load
        self._segments: dict[int, _Segment] = {}
        self._gone: list[int] = []
        self.newest = 0
        # Of the segments in memory.
        self.n_bytes = 0

    def add(self, rows: pa.RecordBatch) -> tuple[int, int]:
        """Keep rows, which must own their memory: the number of their segment, and the place of the first."""
        segment = self._segments.get(self.newest)
        if segment is not None and (
            segment.rows >= SEGMENT_ROWS or segment.n_bytes >= SEGMENT_BYTES
        ):
            self.newest += 1
            self._drop_if_done(self.newest - 1)
            segment = None
        if segment is None:
            segment = self._segments[self.newest] = _Segment()
        begin = segment.rows
        segment.parts.append(rows)
        segment.rows += rows.num_rows
        segment.waiting += rows.num_rows
        segment.n_bytes += rows.nbytes
        self.n_bytes += rows.nbytes
        return self.newest, begin

    def restore(self, number: int, waiting: int) -> None:
        """Know a segment again that was saved, with so many rows that are still needed."""
        self._segments[number] = _Segment(rows=SEGMENT_ROWS, waiting=waiting)
        self.newest = max(self.newest, number + 1)
        self._drop_if_done(number)

    def take(self, segments: I32, places: I32) -> pa.RecordBatch:
        """Some rows, at least one, in the order asked for. A column that a segment lacks is null there."""
        if segments[0] == segments[-1] and (segments == segments[0]).all():
            return _taken(self.whole(int(segments[0])), places)
        order = np.argsort(segments, kind="stable")
        numbers, starts = np.unique(segments[order], return_index=True)
        parts = np.split(places[order], starts[1:])
        taken = concatenated(
            [
                _taken(self.whole(number), part)
                for number, part in zip(numbers.tolist(), parts, strict=True)
            ]
        )
        if (order[1:] > order[:-1]).all():
            return taken
        back = np.empty_like(order)
        back[order] = np.arange(len(order))
        return taken.take(arrow_array(back))

    def release(self, segments: I32) -> None:
        """Rows of these segments are needed no more; each number once a row."""
        numbers, counts = np.unique(segments, return_counts=True)
        for number, count in zip(numbers.tolist(), counts.tolist(), strict=True):
            self._segments[number].waiting -= count
            self._drop_if_done(number)

    def take_gone(self) -> list[int]:
        """The segments of which nothing is needed any more, each told once."""
        gone, self._gone = self._gone, []
        return gone

    def full(self, since: int) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Segments from number `since` on to which nothing will be added."""
        for number in range(since, self.newest):
            if number in self._segments:
                yield number, self.whole(number)

    def forget(self, most_bytes: int) -> None:
        """Let full segments leave memory until it holds no more than most_bytes; all must have been saved."""
        for number in sorted(self._segments, reverse=True):
            if self.n_bytes <= most_bytes:
                return
            segment = self._segments[number]
            if number != self.newest:
                self.n_bytes -= segment.n_bytes
                segment.parts, segment.n_bytes = [], 0

    def _drop_if_done(self, number: int) -> None:
        # More rows may come to the newest one.
        if self._segments[number].waiting == 0 and number != self.newest:
            self.n_bytes -= self._segments.pop(number).n_bytes
            self._gone.append(number)

    def whole(self, number: int) -> pa.RecordBatch:
        """All rows of a segment, loaded if it is not in memory."""
        segment = self._segments[number]
        if len(segment.parts) != 1:
            if segment.parts:
                rows = concatenated(segment.parts)
            elif self._load is not None:
                rows = self._load(number)
            else:
                raise KeyError(number)
            segment.parts = [rows]
            self.n_bytes += rows.nbytes - segment.n_bytes
            segment.n_bytes = rows.nbytes
        return segment.parts[0]


def _taken(rows: pa.RecordBatch, places: I32) -> pa.RecordBatch:
    first, n = int(places[0]), len(places)
    if places[-1] - first == n - 1 and (places[1:] > places[:-1]).all():
        return rows.slice(first, n)
    return rows.take(arrow_array(places))
