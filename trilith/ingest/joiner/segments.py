"""Storage for the columns of waiting impressions, in segments ordered by arrival.

A saved segment may be evicted from memory and reloaded through a callback. The oldest segments are needed
first, so the newest are evicted first.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.arrow import arrow_array, concat_batches

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    import pyarrow as pa

    from trilith.base.arrays import I32, I64

# A segment is full at this many rows or bytes. At high rates, each step thus fills its own segment, which
# is never merged or saved again.
SEGMENT_ROWS = 8_192
SEGMENT_BYTES = 1 << 20


@dataclass(slots=True)
class _Segment:
    """A group of stored impression rows. `parts` is empty while evicted; `waiting` counts rows still needed."""

    parts: list[pa.RecordBatch] = field(default_factory=list)
    rows: int = 0
    waiting: int = 0
    n_bytes: int = 0

    @property
    def is_full(self) -> bool:
        return self.rows >= SEGMENT_ROWS or self.n_bytes >= SEGMENT_BYTES


class Segments:
    """Impression rows, addressed by segment number and row index. Not thread-safe."""

    def __init__(
        self,
        load: Callable[[int], pa.RecordBatch] | None = None,
        read: Callable[[int, I32 | I64], pa.RecordBatch] | None = None,
    ) -> None:
        """Create an empty store.

        load: Returns all rows of an evicted segment, given its number. They then stay in memory.
        read: Returns only the given rows of an evicted segment. take() prefers it to `load`.
        """
        self._load = load
        self._read = read
        self._segments: dict[int, _Segment] = {}
        # The numbers of the segments in memory.
        self._loaded: set[int] = set()
        self._dropped_segments: list[int] = []
        # The number of the segment that receives new rows. It is never evicted or dropped.
        self.newest = 0
        # The size of the segments in memory.
        self.n_bytes = 0
        self._added_row_bytes = 0
        self._read_row_bytes = 0

    @property
    def row_bytes(self) -> int:
        """The mean size of the rows that were last added or read, whichever is larger. It is 0 at first."""
        return max(self._added_row_bytes, self._read_row_bytes)

    def add(self, rows: pa.RecordBatch) -> tuple[int, int]:
        """Store rows, which must own their memory. Return their segment number and first row index."""
        segment = self._segments.get(self.newest)
        if segment is not None and segment.is_full:
            self.newest += 1
            self._drop_if_unneeded(self.newest - 1)
            segment = None
        if segment is None:
            segment = self._segments[self.newest] = _Segment()
            self._loaded.add(self.newest)

        begin = segment.rows
        segment.parts.append(rows)
        segment.rows += rows.num_rows
        segment.waiting += rows.num_rows

        n_bytes = rows.nbytes
        self._added_row_bytes = n_bytes // max(1, len(rows))
        segment.n_bytes += n_bytes
        self.n_bytes += n_bytes
        return self.newest, begin

    def restore(self, number: int, waiting: int) -> None:
        """Register a segment of impressions saved on disk, of which `waiting` rows are still needed."""
        # The segment counts as full and evicted, so new rows go to a later one.
        self._segments[number] = _Segment(rows=SEGMENT_ROWS, waiting=waiting)
        self.newest = max(self.newest, number + 1)
        self._drop_if_unneeded(number)

    def take(self, segments: I32 | I64, places: I32 | I64) -> pa.RecordBatch:
        """Return row places[i] of segment segments[i], for each i. Columns that a segment lacks are null.

        At least one row must be requested.
        """
        if segments[0] == segments[-1] and (segments == segments[0]).all():
            return self._read_rows(int(segments[0]), places)

        # Read each segment once, and then restore the requested order.
        order = np.argsort(segments, kind="stable")
        numbers, starts = np.unique(segments[order], return_index=True)
        parts = np.split(places[order], starts[1:])
        taken = concat_batches(
            [
                self._read_rows(number, part)
                for number, part in zip(numbers.tolist(), parts, strict=True)
            ]
        )

        is_in_order = (order[1:] > order[:-1]).all()
        if is_in_order:
            return taken
        inverse_order = np.empty_like(order)
        inverse_order[order] = np.arange(len(order))
        return taken.take(arrow_array(inverse_order))

    def _read_rows(self, number: int, places: I32 | I64) -> pa.RecordBatch:
        if self._read is not None and number not in self._loaded:
            rows = self._read(number, places)
            self._read_row_bytes = rows.get_total_buffer_size() // len(rows)
            return rows
        rows = self.load_segment(number)
        self._read_row_bytes = self._segments[number].n_bytes // len(rows)
        return _take_rows(rows, places)

    def release(self, segments: I32 | I64) -> None:
        """Mark rows as no longer needed, given each row's segment number. Unneeded segments are dropped."""
        numbers, counts = np.unique(segments, return_counts=True)
        for number, count in zip(numbers.tolist(), counts.tolist(), strict=True):
            self._segments[number].waiting -= count
            self._drop_if_unneeded(number)

    def take_released_segments(self) -> list[int]:
        """Return the segments that have become unneeded since the last call."""
        released = self._dropped_segments
        self._dropped_segments = []
        return released

    def full_segments(self, since: int) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Yield the full segments of stored impressions whose number is `since` or higher."""
        for number in range(since, self.newest):
            if number in self._segments:
                yield number, self.load_segment(number)

    def evict(self, most_bytes: int) -> None:
        """Evict full segments until memory use is at most `most_bytes`. All must have been saved."""
        for number in sorted(self._loaded, reverse=True):
            if self.n_bytes <= most_bytes:
                return
            segment = self._segments[number]
            if number != self.newest:
                self._loaded.remove(number)
                self.n_bytes -= segment.n_bytes
                segment.parts = []
                segment.n_bytes = 0

    def _drop_if_unneeded(self, number: int) -> None:
        # The newest segment may still receive rows.
        if self._segments[number].waiting == 0 and number != self.newest:
            self.n_bytes -= self._segments.pop(number).n_bytes
            self._loaded.discard(number)
            self._dropped_segments.append(number)

    def load_segment(self, number: int) -> pa.RecordBatch:
        """Return all rows of a segment, loading it if it was evicted."""
        segment = self._segments[number]
        # Several parts are merged into one, and no parts mean that the segment was evicted.
        if len(segment.parts) != 1:
            if segment.parts:
                rows = concat_batches(segment.parts)
            elif self._load is not None:
                rows = self._load(number)
                self._loaded.add(number)
            else:
                raise KeyError(number)
            segment.parts = [rows]
            self.n_bytes -= segment.n_bytes
            segment.n_bytes = rows.nbytes
            self.n_bytes += segment.n_bytes
        return segment.parts[0]


def _take_rows(rows: pa.RecordBatch, places: I32 | I64) -> pa.RecordBatch:
    first = int(places[0])
    n = len(places)
    is_contiguous = places[-1] - first == n - 1 and (places[1:] > places[:-1]).all()
    if is_contiguous:
        return rows.slice(first, n)
    return rows.take(arrow_array(places))
