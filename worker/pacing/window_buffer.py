"""Split a worker's stream at the boundaries of the time windows that all workers share (ps.shard.alignment)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.ingest.record_sizes import CHUNK_BYTES
from trilith.ps.kernels.counters import MOST_TICK, TICK_S
from trilith.worker.stream.batching import cumulative_examples
from trilith.worker.stream.micro_batch import concat_micro_batches, cumulative_bytes
from trilith.worker.stream.slates import slate_boundaries

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

    from trilith.base.arrays import F64, I64
    from trilith.ps.shard.alignment import Window
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.pacing import BatchingRules

# Event time is measured in ticks of TICK_S seconds. Each pass over the data adds this offset, so that its ticks come
# after those of the previous pass.
_TICKS_PER_PASS = 1 << 32
_NO_COLUMNS = pa.RecordBatch.from_pydict({})


class WindowBuffer:
    """A buffer of records that wait until the other workers reach their window of event time.

    Each record gets a tick, which is the latest event time up to that record in units of TICK_S seconds. A window must
    not split a slate, so all records of a slate, or of overlapping slates, get the tick of the last one.
    """

    def __init__(self, rules: BatchingRules) -> None:
        self._rules = rules
        # The buffered records: any earlier ones, and the latest piece. They stay apart, so that only a batch with records
        # of both is copied.
        self._pieces: list[MicroBatch] = []
        # The positions, times and slates of these pieces as of the latest add(), without their columns.
        self._outline: MicroBatch | None = None
        # The ascending ticks of the buffered records, including the rejected and skipped ones.
        self._ticks: I64 = np.empty(0, np.int64)
        # For each buffered record, the number of examples before it and the index of its slate's first record. Both
        # arrays have one more entry, for the end of the buffer.
        # take() slices them without renumbering, so their values are relative to their first entries.
        self._examples_before: I64 | F64 = np.zeros(1, np.int64)
        self._slate_begins: I64 = np.zeros(1, np.int64)
        # Likewise the size of the records before each, or None if all of them fit into a batch.
        self._bytes_before: I64 | None = None
        # The offset of this pass's ticks, and the tick of the last record that was taken.
        self._first_tick = self._latest_tick = rules.pass_number * _TICKS_PER_PASS

    @property
    def is_empty(self) -> bool:
        return not len(self._ticks)

    @property
    def has_batch(self) -> bool:
        """Whether there are more records than fit into one batch."""
        return self._records_that_fit(self._largest_batch_size()) < len(self._ticks)

    def add(self, piece: MicroBatch) -> None:
        """Append the next records of the stream, and compute the arrays again for the whole buffer."""
        pieces = [piece] if self.is_empty else [concat_micro_batches(self._pieces), piece]
        held = concat_micro_batches([replace(part, columns=_NO_COLUMNS) for part in pieces])
        self._pieces = pieces
        self._outline = held

        rows = held.places - held.begin  # the index of each valid record
        count = held.end - held.begin
        ticks = np.full(count, self._latest_tick)
        times_us = np.concatenate([self._rules.times(part) for part in pieces])
        # Ticks count from 1, as in ps.kernels.counters.
        row_ticks = np.clip(times_us // (TICK_S * 1_000_000) + 1, 0, MOST_TICK)
        ticks[rows] = np.maximum(row_ticks + self._first_tick, self._latest_tick)
        ticks = np.maximum.accumulate(ticks)
        if len(rows):
            # Rejected or skipped records have no time. Those at the start get the tick of the first row.
            ticks[: rows[0]] = ticks[rows[0]]

        self._examples_before = _join_sums(
            [cumulative_examples(part, self._rules.sizes) for part in pieces]
        )
        self._bytes_before = _cumulative_bytes_of(pieces)
        self._slate_begins = np.arange(count + 1)
        if held.slates is not None:
            # For example, the edges [0, 2, 3] turn the ticks [5, 6, 7] into [6, 6, 7], with the begins [0, 0, 2].
            edges = slate_boundaries(held) - held.begin
            ticks = np.repeat(ticks[edges[1:] - 1], np.diff(edges))
            self._slate_begins[:-1] = np.repeat(edges[:-1], np.diff(edges))
        self._ticks = ticks

    def upcoming_time_buckets(self) -> tuple[list[int], int]:
        """Return the ticks that the shard needs to choose the next window.

        The list has the ticks of the next batch's 1st, 2nd, 4th, 8th, ... example. The integer is the latest tick at
        which a window could end without holding more than one batch of the buffered records.
        """
        fitting = self._records_that_fit(self._current_batch_size())
        before = self._examples_before[: fitting + 1] - self._examples_before[0]
        # The marks are the example indices 0, 1, 3, 7, ..., and the search finds the record that holds each.
        marks = (1 << np.arange(max(int(before[-1]), 1).bit_length())) - 1
        ticks = self._ticks[np.searchsorted(before, marks, "right") - 1]
        # A window must end before the tick of the first record that does not fit, if there is one.
        fits_until = self._ticks[fitting] - 1 if fitting < len(self._ticks) else self._ticks[-1]
        return ticks.tolist(), int(fits_until)

    def take(self, window: Window) -> MicroBatch:
        """Remove and return up to one batch of the records that fall within a time window."""
        # The window's end, the batch size and the window's own size limit each bound the number of records.
        in_window = int(np.searchsorted(self._ticks, window.end, "right"))
        limit = min(in_window, self._records_that_fit(self._current_batch_size()))
        if window.batch_size is not None:
            limit = min(limit, self._records_that_fit(window.batch_size))

        # Round down to the start of a slate.
        count = int(self._slate_begins[limit] - self._slate_begins[0])
        # If even the first slate exceeds a limit, take that whole slate, because slates are never split.
        count = count or int(np.searchsorted(self._slate_begins, self._slate_begins[0], "right"))

        piece = self._remove_records(count)
        self._latest_tick = int(self._ticks[count - 1])
        self._ticks = self._ticks[count:]
        self._examples_before = self._examples_before[count:]
        self._slate_begins = self._slate_begins[count:]
        if self._bytes_before is not None:
            self._bytes_before = self._bytes_before[count:]
        return piece

    def _remove_records(self, count: int) -> MicroBatch:
        """Remove the first `count` records from the pieces, and return them as one batch."""
        first = self._pieces[0]
        end = first.begin + count
        if end <= first.end:
            taken, self._pieces[0] = first.split_at(end)
            return taken

        head, rest = self._pieces[1].split_at(end)
        self._pieces = [rest]
        return concat_micro_batches([first, head])

    def _current_batch_size(self) -> int:
        """Return the next batch's size in examples, which is below the largest size if the stream is sparse."""
        most = self._largest_batch_size()
        density = self._rules.density
        held = self._outline
        if density is None or held is None:
            return most
        cuts = np.arange(self._pieces[0].begin, held.end + 1)
        return density.limit_size(most, held, cuts, self._examples_before)

    def _largest_batch_size(self) -> int:
        return self._rules.size_at(self._pieces[0].begin if self._pieces else 0)

    def _records_that_fit(self, examples: int) -> int:
        """Return how many of the next records fit within `examples` examples and CHUNK_BYTES, but at least one."""
        before = self._examples_before
        count = int(np.searchsorted(before, before[0] + examples, "right")) - 1
        if self._bytes_before is not None:
            most_bytes = self._bytes_before[0] + CHUNK_BYTES
            count = min(count, int(np.searchsorted(self._bytes_before, most_bytes, "right")) - 1)
        return max(count, 1)


def _cumulative_bytes_of(pieces: Sequence[MicroBatch]) -> I64 | None:
    """Return cumulative_bytes() of consecutive pieces, or None if together they clearly fit into a batch."""
    if all(cumulative_bytes(piece, CHUNK_BYTES // len(pieces)) is None for piece in pieces):
        return None

    sums = []
    for piece in pieces:
        before = cumulative_bytes(piece, 0)  # this is None if the piece has no strings or lists
        sums.append(np.zeros(piece.end - piece.begin + 1, np.int64) if before is None else before)
    return _join_sums(sums)


def _join_sums(sums: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Join the cumulative sums of consecutive pieces, each of which begins with 0."""
    joined = sums[0]
    for later in sums[1:]:
        joined = np.concatenate([joined, joined[-1] + later[1:]])
    return joined
