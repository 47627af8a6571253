"""Train on rows whose weights are counts as on that many examples, by interleaving repeats (docs/design/models.md#weights).

Each partition is divided into *blocks* of _BLOCK offsets. A block is read in advance to build its Schedule, which
assigns each repeat to an offset. The batch that covers that offset trains on the repeat. For example, a row with the
count 4 trains once at its own offset and at three scheduled offsets, with the weight 1 each time. If the count exceeds
the row's budget of repeats, the repeats get larger weights. The metrics score only the first occurrence, weighted by
the count.

A *cell* consists of a block's rows with equal features, and a *period* of those with equal event times.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.sources.ordering.shuffled import COUNTS_BLOCK
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.hashing import hash_uniform
from trilith.model.assembly.assemble import concat_batches, select_rows
from trilith.model.labeling.outliers import gross_outlier_mask
from trilith.model.labeling.sample_weights import LARGEST_COUNT
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.batch import Batch
    from trilith.model.labeling.sample_weights import WeightSpec
    from trilith.worker.stream.preparation import PreparedBatch

# The number of records in a block, which is also its budget of repeats.
_BLOCK = COUNTS_BLOCK
# The number of repeats that one row may have is its share of that budget, clipped to this range.
_LOWEST_REPEAT_LIMIT = 8
_HIGHEST_REPEAT_LIMIT = 512
# A cell's total count is capped at this multiple of the median cell's, or of a row's repeat limit if that is larger. A
# larger count tells no more about its features, and would silence the other rows.
_HEAVIEST = 32
# Repeats that follow their row end at most this many offsets after its period.
_TAIL = 4096
# Once this many rows were examined without finding counts, the rest of the stream is not examined.
_DECISIVE = 1024
# A model that takes one step per batch needs this many rows, because each batch needs an offset.
_FEWEST_STEPS = 256
# A worker that takes turns forgets a block that this many of its batches have not used.
_RECENT_BATCHES = 16
_IMPOSSIBLE = (
    "the weights are counts, but this job uses only their ratios (docs/reference/input-data.md#counts); "
    "train on one row per example, or set weight.counts: false"
)
_TOO_FEW = (
    "the weights are counts, but so few rows give this model few updates; use the model kind fm"
)


class Schedule(NamedTuple):
    """The m repeats of a block's n rows."""

    offsets: I64  # [n] the rows' offsets, ascending
    metric_weights: F32  # [n]
    first_weights: F32  # [n] the training weight of each row's first occurrence
    rows: Batch  # the n rows, each with the weight of one of its repeats
    repeated_rows: I64  # [m] each repeat's index in `rows`
    repeat_offsets: I64  # [m] the offset at which each repeat is trained on, ascending

    def records_per_batch(self, batch_size: int) -> int:
        """Return how many records, together with their repeats, fill a batch on average."""
        return batch_size * len(self.offsets) // (len(self.offsets) + len(self.repeated_rows))

    def repeats_in(self, span: Span) -> Batch:
        return select_rows(self.rows, self.repeated_rows[_within(span, self.repeat_offsets)])


@dataclass
class Counting:
    """The repeats of one stream. They depend only on a block of a partition, so a restart loses none.

    read: Returns the batches of a span, whose `places` are the records' offsets. If None, the rows of a partition in
        each batch are a block.
    is_timed: Whether the event times are real. If not, a whole block is one period.
    is_stepwise: Whether the model takes one step per batch.
    is_possible: Whether the job allows repeats.
    takes_turns: Whether this worker sees only some of the stream's batches.
    """

    weight: WeightSpec
    read: Callable[[Span], list[PreparedBatch]] | None
    is_timed: bool
    is_stepwise: bool
    is_possible: bool
    batch_size: int
    takes_turns: bool = False
    # The blocks that each of the latest batches used.
    _recent: deque[set[Span]] = field(default_factory=lambda: deque(maxlen=_RECENT_BATCHES))
    # None marks a block that has no counts, or is finished.
    _blocks: dict[Span, Schedule | None] = field(default_factory=dict)
    _notes: set[str] = field(default_factory=set)
    # Whether any block had counts, and the number of rows in the blocks that had none.
    _has_found_counts: bool = False
    _plain_rows: int = 0

    def apply_to(self, stream: Iterable[PreparedBatch]) -> Iterator[PreparedBatch]:
        """Yield the batches with their repeats (PreparedBatch.replayed), split so that they keep about their size."""
        try:
            for prepared in stream:
                is_plain_stream = self._plain_rows >= _DECISIVE and not self._has_found_counts
                if is_plain_stream:
                    yield prepared
                    continue

                # The size depends only on the blocks, so a restart within a batch splits the rest as before.
                sizes = [
                    schedule.records_per_batch(self.batch_size)
                    for span in prepared.batch.spans
                    for schedule in self._repeat_schedules(span)
                ]
                # split_every() does not support replaced event times, and would lose a closed loop's raw records.
                if sizes and not (prepared.retimed or prepared.raw):
                    for part in prepared.split_every(max(min(sizes), 1)):
                        yield self._add_repeated_examples(part)
                else:
                    yield self._add_repeated_examples(prepared)
                self._release_schedules(prepared.batch.spans)
        finally:
            close_stream(stream)

    def _release_schedules(self, spans: Iterable[Span]) -> None:
        """Free the schedules that are no longer needed after the batch with these spans."""
        used = set()
        for span in spans:
            for block in _covering_blocks(span):
                used.add(block)
                schedule = self._blocks.get(block)
                # No repeat lies beyond the block's last row.
                if schedule is not None and schedule.offsets[-1] < span.end:
                    self._blocks[block] = None

        if self.takes_turns:  # other workers may end a block, so keep only those in use
            self._recent.append(used)
            self._blocks = {
                block: self._blocks[block]
                for block in chain(*self._recent)
                if block in self._blocks
            }

    def _add_repeated_examples(self, prepared: PreparedBatch) -> PreparedBatch:
        """Return the batch followed by the repeats that are scheduled at its offsets, with the weights divided."""
        batch = prepared.batch
        records = prepared.records
        origins, _ = records.sources()
        offsets = records.offsets_at(records.places - records.begin)
        metric_weights = np.array(batch.weights)
        training_weights = np.array(batch.weights)

        all_repeats = []
        for span in batch.spans:
            rows = np.flatnonzero(origins == records.partitions.index(span.partition))
            if self.read:
                schedules = self._repeat_schedules(span)
            else:
                only = self._build_repeat_schedule(select_rows(batch, rows), offsets[rows])
                schedules = [] if only is None else [only]

            for schedule in schedules:
                part = _within(span, schedule.offsets)
                # Match the batch's rows with the schedule's rows by their offsets.
                _, in_rows, in_part = np.intersect1d(
                    offsets[rows], schedule.offsets[part], return_indices=True
                )
                metric_weights[rows[in_rows]] = schedule.metric_weights[part][in_part]
                training_weights[rows[in_rows]] = schedule.first_weights[part][in_part]

                repeats = schedule.repeats_in(span)
                if batch.size:  # the repeats take place at the time of this batch
                    repeats.event_ts_us[:] = batch.event_ts_us.max()
                all_repeats.append(repeats)

        prepared = replace(prepared, notes={*prepared.notes, *self._notes})
        if not all_repeats:
            return prepared

        both = concat_batches([replace(batch, weights=training_weights), *all_repeats])
        if _has_binary_labels(both):  # aggregated outcomes repeat regularly, but are no copies
            both = replace(both, hashes=None)
        return replace(prepared, batch=both, replayed=both.size - batch.size, counts=metric_weights)

    def _repeat_schedules(self, span: Span) -> list[Schedule]:
        """Return the schedules of the blocks that overlap a span. Each block is read on first use."""
        schedules = []
        for block in _covering_blocks(span):
            if block not in self._blocks:
                self._blocks[block] = self._read_schedule(block)
            schedule = self._blocks[block]
            if schedule is not None:
                schedules.append(schedule)
        return schedules

    def _read_schedule(self, block: Span) -> Schedule | None:
        parts = self.read(block) if self.read else []
        if not parts:
            return None
        offsets = np.concatenate([part.records.places for part in parts])
        return self._build_repeat_schedule(concat_batches([part.batch for part in parts]), offsets)

    def _build_repeat_schedule(self, batch: Batch, offsets: I64) -> Schedule | None:
        """Return the repeats of a block's rows, or None if their weights are not used as counts."""
        counts, note = self.weight.example_counts(batch, is_block=self.read is not None)
        if counts is not None and not self.is_possible:
            counts = None
            note = _IMPOSSIBLE
        elif counts is not None and self.is_stepwise and batch.size + offsets[0] < _FEWEST_STEPS:
            note = _TOO_FEW
        if note:
            self._notes.add(note)

        if counts is None:
            self._plain_rows += batch.size
            return None
        self._has_found_counts = True
        if batch.hashes is None:
            return None

        # Divide each row's count between its first occurrence and up to `repeat_limit` repeats.
        repeat_limit = np.clip(_BLOCK // batch.size, _LOWEST_REPEAT_LIMIT, _HIGHEST_REPEAT_LIMIT)
        # Without `read`, the batch is not split. All rows then train before the repeats, so their first weights must
        # have the right proportions.
        first_weights = np.minimum(counts, 1) if self.read else counts / repeat_limit
        repeats = np.minimum(np.ceil(counts - first_weights), repeat_limit).astype(int)

        # Scale down the cells that are too heavy. `scales` has one factor per row, which is at most 1.
        cells, _, cell_ends = _group_rows_by_key(batch.hashes, offsets)
        cell_counts = np.bincount(cells, counts)
        heaviest = _HEAVIEST * max(repeat_limit, np.median(cell_counts))
        scales = 1 / np.maximum(cell_counts / heaviest, 1)[cells]

        # A row's repeats lie between its offsets `begins` and `ends`, inclusive. By default, these enclose its period.
        periods = batch.event_ts_us * self.is_timed  # all 0 without real event times
        _, begins, ends = _group_rows_by_key(periods, offsets)
        has_tail = not _has_binary_labels(batch)
        if has_tail:
            # A mean label would leak into the prediction of its own row, so its repeats begin at its cell's last row.
            # They may run past the period by that period's length, but at most by _TAIL. This part is the *tail*.
            tails = np.minimum(ends + 1 - begins, _TAIL)
            ends = np.minimum(ends + tails, cell_ends + 2 * _TAIL)
            begins = cell_ends
            for labels in np.atleast_2d(np.asarray(batch.labels).T):  # outliers must stay rare
                repeats[gross_outlier_mask(np.where(counts > 0, labels, np.nan))] = 0

        # The kth of a row's r repeats lies at a pseudo-random position in the kth of r equal parts of that range.
        rows = np.arange(batch.size).repeat(repeats)
        # For example, the repeats [2, 0, 1] give the rows [0, 0, 2], and k = [0, 1, 0].
        repeats_before = repeats.cumsum() - repeats
        k = np.arange(len(rows)) - repeats_before[rows]
        fractions = (k + hash_uniform(offsets.view(np.uint64)[rows], k)) / repeats[rows]
        positions = begins[rows] + (ends + 1 - begins)[rows] * fractions
        order = positions.argsort(kind="stable")
        # The repeats beyond the block's last row are all trained on at that row's offset. A stepwise model drops them
        # instead, because one step on all of them would overshoot.
        if has_tail and self.is_stepwise:
            order = order[positions[order] < offsets[-1] + 1]

        # Scale the metrics' weights so that none exceeds LARGEST_COUNT.
        metric_weights = counts / max(counts.max() / LARGEST_COUNT, 1)
        repeat_weights = scales * ((counts - first_weights) / np.maximum(repeats, 1))
        return Schedule(
            offsets=offsets,
            metric_weights=metric_weights.astype(np.float32),
            first_weights=(scales * first_weights).astype(np.float32),
            rows=replace(batch, weights=repeat_weights.astype(np.float32)),
            repeated_rows=rows[order],
            repeat_offsets=np.minimum(positions[order].astype(int), offsets[-1]),
        )


def _within(span: Span, offsets: I64) -> slice:
    """Return the slice of the ascending `offsets` that lie in a span."""
    return slice(*offsets.searchsorted([span.begin, span.end]))


def _has_binary_labels(batch: Batch) -> bool:
    return bool(np.isin(np.nan_to_num(np.asarray(batch.labels)), (0, 1)).all())


def _covering_blocks(span: Span) -> list[Span]:
    begins = range(span.begin // _BLOCK * _BLOCK, span.end, _BLOCK)
    return [Span(span.partition, begin, begin + _BLOCK) for begin in begins]


def _group_rows_by_key(keys: U64 | I64, offsets: I64) -> tuple[I64, I64, I64]:
    """Group the rows with equal keys. Return for each row its group's number, first offset and last offset."""
    _, first, groups = np.unique(keys, return_index=True, return_inverse=True)
    last = np.zeros(len(first), np.int64)
    np.maximum.at(last, groups, offsets)
    return groups, offsets[first][groups], last[groups]
