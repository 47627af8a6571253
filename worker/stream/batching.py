"""Regroup chunks of stream records into batches of `batch_size` examples.

A *place* or *position* is a record's index in the worker's merged stream. A record may count as several examples, so
sizes are measured with cumulative sums (`before`). For records of 2, 1 and 3 examples, `before` is [0, 2, 3, 6]. A
batch of size 4 ends at index 2, the last one whose sum is at most 4, and so holds two records.

A batch of long records also ends at CHUNK_BYTES. Record sizes depend only on the values, so this cut is deterministic too.
"""

from __future__ import annotations

import sys
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.record_sizes import CHUNK_BYTES, training_sizes
from trilith.worker.stream.micro_batch import concat_micro_batches, cumulative_bytes
from trilith.worker.stream.slates import slate_boundaries

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    import pyarrow as pa

    from trilith.base.arrays import F64, I64
    from trilith.worker.stream.micro_batch import MicroBatch

# Small batches are read and prepared together, up to this many records, to amortize call overhead. More would
# add latency for little gain. Benchmark: benchmarks.train, lr_default_batch_vs_vw.
_RECORDS_AT_ONCE = 8_192
# The maximum number of feature values to process together. Larger arrays are slower, because they do not fit into the
# CPU cache and need newly allocated memory pages.
VALUES_AT_ONCE = 1 << 20
# The size of the first batches of a schedule that ramps up.
_RAMP_EXAMPLES = 16
# A batch of large layers may grow once the model has trained on this many batches of the new size. Earlier growth
# leaves a young model too few steps (docs/design/models.md#batch-size).
_MATURE_BATCHES = 64


class OffsetSizes(NamedTuple):
    """The number of examples that each stream offset counts as when batches are cut, if that is not always one.

    of_records: Returns the number of examples that each record becomes, at least 1, as int64[n].
    of_skipped: The number of examples that an offset without a record counts as. It must be above 0, or a batch could
        cover any number of offsets. A fraction must have exact sums in floating point, as 1/8 does, or batches would
        depend on the source's chunk sizes.
    """

    of_records: Callable[[pa.RecordBatch], I64] | None = None
    of_skipped: float = 1.0


class DensityLimit(NamedTuple):
    """A rule that allows large batches only where the stream is dense, with many records per unit of event time.

    A batch may exceed `least` examples only if the additional examples extend it by at most `span_us`.
    """

    least: int
    span_us: int

    def limit_size(self, most: int, records: MicroBatch, cuts: I64, before: I64 | F64) -> int:
        """Return the next batch's size in examples: `least`, doubled while the stream is dense enough, up to `most`.

        cuts: The stream position at which the batch begins, followed by those at which it may end.
        before: The cumulative number of examples at each of these positions.
        """
        size = self.least
        while size < most:
            larger = min(2 * size, most)
            # The batch would have the rows first:small_end at the size `least`, and first:large_end at `larger`.
            example_limits = (before[0] + self.least, before[0] + larger)
            last_cuts = before.searchsorted(example_limits, "right") - 1
            first, small_end, large_end = records.places.searchsorted((cuts[0], *cuts[last_cuts]))
            times_us = records.event_ts_us[first:large_end]
            # The last `span_us` of the larger batch begin at this time. The small batch must reach it.
            since_us = times_us.max(initial=0) - self.span_us

            # Stop if the larger batch adds too much event time, or if the log has no event times (all are 0).
            if not 0 < since_us <= times_us[: small_end - first].max(initial=0):
                break
            # An unsorted log can pass that test, so also require a quarter of the records to lie in the last `span_us`.
            # Do not require all of them, because a joiner's stream mixes older examples with recent views.
            if 4 * np.count_nonzero(times_us >= since_us) < len(times_us):
                break
            size = larger
        return min(size, most)

    def count_small_batches(
        self,
        size: int,
        at_once: int,
        size_at: Callable[[int], int],
        records: MicroBatch,
        cuts: I64,
        before: I64 | F64,
    ) -> int:
        """Count the consecutive batches, up to `at_once`, that this rule keeps at `size`.

        The caller has found that the first batch has that size. Each record must be one example. See limit_size() for
        `cuts` and `before`.
        """
        for count in range(1, at_once):
            start = count * size
            most = size_at(int(cuts[start]))
            # Without records for a batch of the largest size, the density is not known yet.
            is_undecided = start + most >= len(cuts)
            if is_undecided or self.limit_size(most, records, cuts[start:], before[start:]) > size:
                return count
        return at_once


class BatchSizeGrowth(NamedTuple):
    """A batch size that doubles after 2 ** `after` records, again after twice as many records, and so on.

    most_doublings: The number of doublings after which the size stays constant.
    doubled_below: If the size has grown but is still below this number of examples, twice that size is used instead.
    density: If set, this rule keeps batches smaller where the stream has few records per unit of event time.
    ramps_up: Whether the first batches are smaller, and hold at most half as many records as came before them.
    mature_size: If set, the size is also at least 1 / _MATURE_BATCHES of the records before it, up to this limit.
    """

    after: int
    most_doublings: int
    doubled_below: int = 0
    density: DensityLimit | None = None
    ramps_up: bool = False
    mature_size: int | None = None

    @property
    def spans_passes(self) -> bool:
        """Whether the records of earlier passes count. Otherwise, the growth restarts with each pass."""
        return self.mature_size is not None

    def largest_size(self, batch_size: int) -> int:
        """Return the size at which the growth ends."""
        return max(batch_size << self.most_doublings, self.mature_size or 0)

    def size_at(self, batch_size: int, place: int) -> int:
        """Return the size of the batch that begins after `place` records."""
        # This is the largest power of two that is at most `place`, or 0.
        age = (1 << place.bit_length()) // 2
        if self.ramps_up and place < 2 * batch_size:
            return max(_RAMP_EXAMPLES, age // 2)

        doublings = min((place >> self.after).bit_length(), self.most_doublings)
        size = batch_size << doublings
        if batch_size < size < self.doubled_below:
            size *= 2

        if self.mature_size is None:
            return size
        return max(size, min(age // _MATURE_BATCHES, self.mature_size))


def batches_per_read(batch_size: int, values_per_example: int = 1) -> int:
    """Return how many batches of this size to read and prepare together."""
    return max(1, min(_RECORDS_AT_ONCE, VALUES_AT_ONCE // values_per_example) // batch_size)


def flush_at_end(pieces: Iterator[MicroBatch | None]) -> Generator[MicroBatch | None]:
    """Yield the pieces and then None, which tells the caller to release the records that it holds.

    If the stream fails with a SourceError, None comes before the error, so that no earlier record is lost.
    """
    try:
        yield from pieces
    except SourceError:
        yield None
        raise
    yield None


def iter_batches(
    pieces: Iterator[MicroBatch | None],
    begin: int,
    size_at: Callable[[int], int],
    stop: int | None = None,
    sizes: OffsetSizes | None = None,
    at_once: int = 1,
) -> Iterator[MicroBatch]:
    """Yield a stream's records from offset `begin` to `stop` (exclusive) in batches, without gaps.

    A batch holds as many whole records as fit into its size and into CHUNK_BYTES, but at least one. Batches do not
    depend on how the input is chunked. A SourceError is raised after the batch of the records read before it.

    pieces: Consecutive chunks of records. None means that the stream is idle, and flushes a partial batch.
    size_at: Returns the maximum number of examples in the batch that starts at a position.
    sizes: If None, every offset counts as one example.
    at_once: For speed, consecutive batches may be combined, up to at_once * size_at(0) records. The caller separates
        them with split_every(). Batches are never combined if `sizes` is set.
    """
    batch_size = size_at(0)
    if batch_size < 1 or begin < 0:
        raise ValueError(
            f"batch_size ({batch_size}) must be above 0, and begin ({begin}) at least 0"
        )
    if stop is not None and begin >= stop:
        return

    parts: list[MicroBatch] = []  # the unfinished batch
    space = 0.0  # the number of examples that still fit into it
    space_bytes = CHUNK_BYTES
    with closing(flush_at_end(pieces)) as stream:
        for piece in stream:
            if piece is None:
                if parts:
                    yield concat_micro_batches(parts)
                    parts = []
                continue

            # `taken`, `end` and `last` count records from the start of the piece.
            before = cumulative_examples(piece, sizes)
            bytes_before = cumulative_bytes(piece, space_bytes if parts else CHUNK_BYTES)
            rest = piece
            taken = 0
            last = (piece.end if stop is None else min(piece.end, stop)) - piece.begin
            while taken < last:
                # The records up to `reach` fit into the current batch's bytes.
                space_bytes = space_bytes if parts else CHUNK_BYTES
                reach = min(_last_within_bytes(bytes_before, taken, space_bytes), last)

                # Choose `end`, up to which the piece's records go into the current batch.
                if parts:  # continue the batch that an earlier piece began
                    end = min(_last_at_most(before, before[taken] + space), reach)
                else:  # begin a batch, which gets at least one record
                    place = piece.begin + taken
                    space = size = size_at(place)
                    fitting_end = min(_last_at_most(before, before[taken] + size), reach)
                    end = max(fitting_end, taken + 1)
                    if sizes is None:
                        # Combine several full batches, unless the size changes among them.
                        count = min(at_once * batch_size, reach - taken) // size
                        if count > 1 and size_at(place + (count - 1) * size) == size:
                            end = taken + count * size

                # Move those records from `rest`, the remainder of the piece, into the batch.
                if piece.begin + end < piece.end:
                    head, rest = rest.split_at(piece.begin + end)
                else:
                    head = rest
                if end > taken:
                    parts.append(head)
                space -= float(before[end] - before[taken])
                if bytes_before is not None:
                    space_bytes -= int(bytes_before[end] - bytes_before[taken])
                taken = end

                # If records remain in the piece, the next one did not fit.
                is_full = space <= 0 or space_bytes < 0 or taken < last
                if is_full or piece.begin + taken == stop:
                    yield concat_micro_batches(parts)
                    parts = []
                elif bytes_before is None:
                    space_bytes -= int(training_sizes(head.columns).sum())

            if piece.begin + taken == stop:
                return


def iter_slate_batches(
    pieces: Iterator[MicroBatch | None],
    size_at: Callable[[int], int],
    stop: int | None,
    sizes: OffsetSizes | None = None,
    cut_at: Callable[[MicroBatch, int], int] | None = None,
    density: DensityLimit | None = None,
    at_once: int = 1,
) -> Iterator[MicroBatch]:
    """Yield batches of as many whole slates as fit, but at least one. Overlapping slates stay together.

    pieces: Chunks of records that do not split any slate (worker.stream.slates).
    size_at: Returns the maximum number of examples in the batch that starts at a position.
    stop: The end position. A slate that crosses it is left out, unless the stream starts with that slate.
    cut_at: Returns a position by which a batch must end, given the next records and the batch size.
    density: If set, this rule lowers the size of the batches in a sparse stream.
    at_once: How many batches may be combined as in iter_batches(). It applies only to those that `density` keeps small.
    """
    if stop == 0:
        return

    limit = sys.maxsize if stop is None else stop
    # Combine only batches in which each record is one example, because split_every() must separate them again.
    rules = _SlateRules(size_at, cut_at, density, at_once if sizes is None else 1)
    # The records that are not yielded yet.
    held: MicroBatch | None = None
    with closing(flush_at_end(pieces)) as stream:
        for piece in stream:
            if piece is not None:
                held = piece if held is None else concat_micro_batches([held, piece])
            if held is None:
                continue

            # The next batch begins at cuts[0], and ends at one of the other cuts.
            cuts = slate_boundaries(held)
            before = cumulative_examples(held, sizes)[cuts - held.begin]
            bytes_before = cumulative_bytes(held, CHUNK_BYTES)
            if bytes_before is not None:
                bytes_before = bytes_before[cuts - held.begin]
            may_get_more = piece is not None and held.end < limit
            while len(cuts) > 1:
                all_slates_fit = before[-1] <= before[0] + size_at(held.begin)
                reach = _last_within_bytes(bytes_before, 0, CHUNK_BYTES)
                if all_slates_fit and reach >= len(cuts) - 1 and may_get_more:
                    break  # The next piece may add to this batch.

                next_slate_crosses_limit = cuts[1] > limit
                if next_slate_crosses_limit and held.begin > 0:
                    return

                # A batch has at least one slate, even if that slate is too large.
                within_limit = slice(min(_last_at_most(cuts, limit), reach) + 1)
                end = rules.choose_end(held, cuts[within_limit], before[within_limit])
                index = max(end.cut, 1)

                head, held = held.split_at(int(cuts[index]))
                yield replace(head, is_grown=True) if end.is_grown else head
                if held.begin >= limit:
                    return
                cuts = cuts[index:]
                before = before[index:]
                bytes_before = None if bytes_before is None else bytes_before[index:]

            if held.begin >= held.end:
                held = None


class _BatchEnd(NamedTuple):
    """The index of the cut at which a batch ends, and whether a dense stream has made the batch larger."""

    cut: int
    is_grown: bool = False


class _SlateRules(NamedTuple):
    """The rules that limit a batch of slates. iter_slate_batches() describes the fields."""

    size_at: Callable[[int], int]
    cut_at: Callable[[MicroBatch, int], int] | None
    density: DensityLimit | None
    at_once: int

    def choose_end(self, records: MicroBatch, cuts: I64, before: I64 | F64) -> _BatchEnd:
        """Return the last cut that all rules allow. See DensityLimit.limit_size() for `cuts` and `before`."""
        size = self.size_at(records.begin)
        end = _last_at_most(before, before[0] + size)
        if self.cut_at is not None:
            end = min(end, _last_at_most(cuts, self.cut_at(records, size)))

        density = self.density
        if density is None or len(cuts) == 1:
            return _BatchEnd(end)

        size = density.limit_size(size, records, cuts, before)
        end = min(end, _last_at_most(before, before[0] + size))
        if size > density.least:
            return _BatchEnd(end, is_grown=True)

        # Small batches may be combined if they are full, and each slate is a single record.
        if end == size:
            end *= density.count_small_batches(
                size, self.at_once, self.size_at, records, cuts, before
            )
        return _BatchEnd(end)


def _last_at_most(ascending: I64 | F64, limit: float) -> int:
    """Return the index of the last value that is at most `limit`."""
    return int(ascending.searchsorted(limit, "right")) - 1


def _last_within_bytes(bytes_before: I64 | None, first: int, size_bytes: int) -> int:
    """Return the last index up to which the records from `first` fit into a size. None means that all records fit."""
    if bytes_before is None:
        return sys.maxsize
    return _last_at_most(bytes_before, bytes_before[first] + size_bytes)


def cumulative_examples(piece: MicroBatch, sizes: OffsetSizes | None) -> I64 | F64:
    """Return the number of examples before each of the piece's n offsets, followed by the total, as [n + 1].

    An invalid record counts as one example.
    """
    count = piece.end - piece.begin
    if sizes is None:
        return np.arange(count + 1)

    # counts[i + 1] is the size of the piece's record i, and the leading 0 becomes the sum before the first record.
    counts = np.full(count + 1, sizes.of_skipped)
    counts[0] = 0
    before_first = piece.begin - 1
    counts[[record.place - before_first for record in piece.invalid_records]] = 1
    of_records = sizes.of_records
    counts[piece.places - before_first] = 1 if of_records is None else of_records(piece.columns)
    return np.cumsum(counts, out=counts)
