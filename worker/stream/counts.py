"""Train on rows whose weights are counts as on that many examples, by interleaving repeats (docs/design/models.md#weights)."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import TYPE_CHECKING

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

    # The offsets of a block's rows, their weights in metrics and in training (float32[2, n]), and the rows
    # with the weights of their repeats. Then the row and the ascending offset of each repeat.
    Schedule = tuple[I64, F32, Batch, I64, I64]

# The records of a block, which is also its budget of repeats, and the bounds of the limit for one row.
_BLOCK, _FEWEST, _MOST = COUNTS_BLOCK, 8, 512
# A larger multiple of the median count tells no more about its features, and would silence the other rows.
_HEAVIEST = 32
# Repeats that follow their row end at most this many offsets after its period.
_TAIL = 4096
# A stream whose first so many rows hold no counts is not examined further.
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


@dataclass
class Counting:
    """The repeats of one stream. They depend only on a block of a partition, so a restart loses none.

    read: Returns the batches of a span. If None, the rows of a partition in each batch are a block.
    is_stepwise: Whether the model takes one step per batch. is_possible: Whether the job allows repeats.
    """

    weight: WeightSpec
    read: Callable[[Span], list[PreparedBatch]] | None
    is_timed: bool
    is_stepwise: bool
    is_possible: bool
    batch_size: int
    takes_turns: bool = False
    _recent: deque[set[Span]] = field(default_factory=lambda: deque(maxlen=_RECENT_BATCHES))
    _blocks: dict[Span, Schedule | None] = field(default_factory=dict)
    _notes: set[str] = field(default_factory=set)
    _plain_rows: float = 0

    def apply_to(self, stream: Iterable[PreparedBatch]) -> Iterator[PreparedBatch]:
        """Yield the batches with their repeats (PreparedBatch.replayed), split so that they keep about their size."""
        try:
            for prepared in stream:
                if self._plain_rows >= _DECISIVE:
                    yield prepared
                    continue
                # The size depends only on the blocks, so a restart within a batch splits the rest as before.
                known = [
                    found for span in prepared.batch.spans for found in self._repeat_schedules(span)
                ]
                sizes = [self.batch_size * len(s[0]) // (len(s[0]) + len(s[3])) for s in known if s]
                if sizes and not (prepared.retimed or prepared.raw):
                    yield from map(
                        self._add_repeated_examples, prepared.split_every(max(min(sizes), 1))
                    )
                else:
                    yield self._add_repeated_examples(prepared)
                for span in prepared.batch.spans:
                    for block in _covering_blocks(span):
                        if (found := self._blocks.get(block)) and found[0][-1] < span.end:
                            self._blocks[block] = None
                if self.takes_turns:  # other workers may end a block, so keep only those in use
                    used = {own for span in prepared.batch.spans for own in _covering_blocks(span)}
                    self._recent.append(used)
                    self._blocks = {
                        own: self._blocks[own]
                        for own in chain(*self._recent)
                        if own in self._blocks
                    }
        finally:
            close_stream(stream)

    def _add_repeated_examples(self, prepared: PreparedBatch) -> PreparedBatch:
        batch = prepared.batch
        records = prepared.records
        more = []
        origins = records.sources()[0]
        offsets = records.offsets_at(records.places - records.begin)
        weights = np.array([batch.weights] * 2)
        for span in batch.spans:
            own = np.flatnonzero(origins == records.partitions.index(span.partition))
            found = (
                []
                if self.read
                else [self._build_repeat_schedule(select_rows(batch, own), offsets[own])]
            )
            for known, values, rows, order, at in filter(
                None, found or self._repeat_schedules(span)
            ):
                part = slice(*known.searchsorted([span.begin, span.end]))
                _, here, theirs = np.intersect1d(offsets[own], known[part], return_indices=True)
                weights[:, own[here]] = values[:, part][:, theirs]
                more.append(
                    select_rows(rows, order[slice(*at.searchsorted([span.begin, span.end]))])
                )
                if batch.size:
                    more[-1].event_ts_us[:] = batch.event_ts_us.max()
        prepared = replace(prepared, notes={*prepared.notes, *self._notes})
        if not more:
            return prepared
        both = concat_batches([replace(batch, weights=weights[1]), *more])
        if _has_binary_labels(both):  # aggregated outcomes repeat regularly, but are no copies
            both = replace(both, hashes=None)
        return replace(prepared, batch=both, replayed=both.size - batch.size, counts=weights[0])

    def _repeat_schedules(self, span: Span) -> Iterator[Schedule | None]:
        for block in _covering_blocks(span):
            if block not in self._blocks and self.read and (parts := self.read(block)):
                offsets = np.concatenate([part.records.places for part in parts])
                batch = concat_batches([part.batch for part in parts])
                self._blocks[block] = self._build_repeat_schedule(batch, offsets)
            yield self._blocks.setdefault(block, None)

    def _build_repeat_schedule(self, batch: Batch, offsets: I64) -> Schedule | None:
        """Return the repeats of a block's rows, or None if their weights are not used as counts."""
        counts, note = self.weight.example_counts(batch, is_block=self.read is not None)
        if counts is not None and not self.is_possible:
            counts = None
            note = _IMPOSSIBLE
        elif counts is not None and self.is_stepwise and batch.size + offsets[0] < _FEWEST_STEPS:
            note = _TOO_FEW
        self._notes.update(filter(None, [note]))
        self._plain_rows += batch.size if counts is None else -np.inf
        if counts is None or batch.hashes is None:
            return None
        most = np.clip(_BLOCK // batch.size, _FEWEST, _MOST)
        # In an unsplit batch, all rows train before the repeats, so they must have the right proportions.
        first = np.minimum(counts, 1) if self.read else counts / most
        repeats = np.minimum(np.ceil(counts - first), most).astype(int)
        cells, _, complete = _group_rows_by_key(batch.hashes, offsets)
        totals = np.bincount(cells, counts)
        shares = 1 / np.maximum(totals / (_HEAVIEST * max(most, np.median(totals))), 1)[cells]
        _, begins, ends = _group_rows_by_key(batch.event_ts_us * self.is_timed, offsets)
        if has_tail := not _has_binary_labels(batch):
            # A mean label would leak into the prediction of its own row, so its repeats follow that row.
            ends = np.minimum(ends + np.minimum(ends + 1 - begins, _TAIL), complete + 2 * _TAIL)
            begins = complete
            for labels in np.atleast_2d(np.asarray(batch.labels).T):  # outliers must stay rare
                repeats[gross_outlier_mask(np.where(counts > 0, labels, np.nan))] = 0
        rows = np.arange(batch.size).repeat(repeats)
        steps = np.arange(len(rows)) - (repeats.cumsum() - repeats)[rows]
        phases = (steps + hash_uniform(offsets.view(np.uint64)[rows], steps)) / repeats[rows]
        at = begins[rows] + (ends + 1 - begins)[rows] * phases
        order = at.argsort(kind="stable")
        if has_tail and self.is_stepwise:  # one step on the whole tail would overshoot
            order = order[at[order] < offsets[-1] + 1]
        weighted = shares * np.array([first, (counts - first) / np.maximum(repeats, 1)])
        scored = counts / max(counts.max() / LARGEST_COUNT, 1)
        values = np.array([scored, weighted[0]], np.float32)
        weights = weighted[1].astype(np.float32)
        last = np.minimum(at[order].astype(int), offsets[-1])
        return offsets, values, replace(batch, weights=weights), rows[order], last


def _has_binary_labels(batch: Batch) -> bool:
    return bool(np.isin(np.nan_to_num(np.asarray(batch.labels)), (0, 1)).all())


def _covering_blocks(span: Span) -> list[Span]:
    begins = range(span.begin // _BLOCK * _BLOCK, span.end, _BLOCK)
    return [Span(span.partition, begin, begin + _BLOCK) for begin in begins]


def _group_rows_by_key(keys: U64 | I64, offsets: I64) -> tuple[I64, I64, I64]:
    """Number the groups of rows with equal keys. Return each row's group, and its first and last offset."""
    _, first, groups = np.unique(keys, return_index=True, return_inverse=True)
    last = np.zeros(len(first), np.int64)
    np.maximum.at(last, groups, offsets)
    return groups, offsets[first][groups], last[groups]
