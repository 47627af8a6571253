"""Free the least valuable rows of a full table (docs/design/tables.md#eviction)."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.jit.direct import bypass_dispatch
from trilith.ps.kernels import index
from trilith.ps.merge_rules import MergeRule, Overwrite
from trilith.ps.optimizers import AdaGrad, Adam, FtrlProximal, Kalman, RowwiseAdaGrad, SplitAdaGrad
from trilith.ps.table.kernels import evict
from trilith.ps.table.kernels.evict import Evidence, Scale

if TYPE_CHECKING:
    from trilith.base.arrays import F64, Int
    from trilith.ps.kernels.layout import RowLayout
    from trilith.ps.table.spec import TableSpec
    from trilith.ps.table.table import Table

_SAMPLE_ROWS = 256
# In a table that has shrunk, most positions are free, so a sample draws more of them. This bounds its time and memory.
_MOST_DRAWS = 1 << 16
# Evicted rows come from this share of the rows with the lowest values. A smaller share makes the sweep longer.
_LOWEST_SHARE = 1 / 8
# The weight of each part of a typical row's evidence, if a row without evidence has the weight 1. The log loss hardly
# changes between 4 and 1,000, and a lower weight gives new rows more time.
_TYPICAL_EVIDENCE = 8
# Rows that can train keep at least this share of a table, even if frozen rows or a catalog alone fill it.
_TRAINABLE_SHARE = 1 / 16
# A sample is outdated after this many ticks per row of the table.
_SAMPLE_TICKS_PER_ROW = 1 / 256

_sample_rows = bypass_dispatch(evict.sample_rows)
_rate_rows = bypass_dispatch(evict.rate_rows)
_find_rows_to_evict = bypass_dispatch(evict.find_rows_to_evict)


class _Sample(NamedTuple):
    """The statistics of a random sample of a table's rows.

    spared_slot: The slot whose rows may not be evicted, or evict.NO_SLOT.
    values: The sorted values of the sampled rows that may be evicted.
    evictable_share: Their share of all sampled rows.
    ticks: The table's tick count when the sample was drawn.
    """

    spared_slot: int
    scale: Scale
    values: F64
    evictable_share: float
    ticks: int


class Evictor:
    """Keeps one table within `max_rows`, which may be infinite.

    It evicts the rows whose value is below a threshold, which it estimates from a sample. A circular sweep finds those
    rows. The sweep reads memory in order, and passes over regions of valuable rows.
    """

    def __init__(self, table: Table, max_rows: float) -> None:
        self.max_rows = max_rows
        self._table = table
        self._rows_before_push = len(table)
        self._evidence = evidence_of(table.spec, table.rows.layout)
        self._initial_weights = np.empty(table.spec.width, np.float32)
        self._sample: _Sample | None = None
        self._next_row: Int = 0

    def before_push(self) -> None:
        self._rows_before_push = self._table.rows.counters[index.LIVE]

    def after_push(self) -> None:
        """Age the rows, and evict those beyond the limit."""
        rows = self._table.rows
        row_count = rows.counters[index.LIVE]
        # Each new row is a tick. Unlike event time, this clock runs in every log, and ignores gaps in the stream.
        rows.advance_ticks(1 + max(row_count - self._rows_before_push, 0))
        if row_count > self.max_rows:
            self._shrink_to(int(self.max_rows))

    def _shrink_to(self, max_rows: int) -> None:
        """Evict rows until at most `max_rows` remain, or until nearly all that remain are frozen."""
        rows = self._table.rows
        while len(rows) > max_rows:
            sample = self._sample
            is_new_sample = False
            if sample is None or abs(rows.ticks - sample.ticks) > _SAMPLE_TICKS_PER_ROW * len(rows):
                sample = self._sample = self._sample_evictable_rows()
                is_new_sample = True

            spare_rows = math.ceil((sample.evictable_share - _TRAINABLE_SHARE) * len(rows))
            count = min(len(rows) - max_rows, spare_rows)
            if count <= 0:
                return

            evicted = self._evict_lowest(count, sample)
            if not evicted and is_new_sample:
                return  # no row has a finite value
            if len(rows) > max_rows:
                self._sample = None

    def _sample_evictable_rows(self) -> _Sample:
        """Return a sample that spares the catalog, unless too few other rows are left."""
        catalog_slot = self._table.spec.catalog_slot
        if catalog_slot is not None:
            sample = self._draw_sample(catalog_slot)
            if sample.evictable_share > _TRAINABLE_SHARE:
                return sample
        return self._draw_sample(evict.NO_SLOT)

    def _draw_sample(self, spared_slot: int) -> _Sample:
        rows = self._table.rows
        table_args = rows.arrays, rows.layout, rows.policies, self._evidence
        # The seed depends only on the table's state, so that a run can be repeated.
        seed = np.uint64(rows.ticks + rows.arrays.counters.item(index.EVICTED))
        positions_per_row = rows.used_rows // len(rows)
        draws = min(_SAMPLE_ROWS * positions_per_row, _MOST_DRAWS)
        numbers = np.empty(draws, np.int64)
        columns = np.empty((evict.SAMPLE_COLUMNS, draws))
        evictable, live = _sample_rows(
            *table_args, spared_slot, seed, self._initial_weights, numbers, columns
        )

        columns = np.sort(columns[:, :evictable])
        scale = Scale(
            per_linear=_TYPICAL_EVIDENCE / _typical(columns[evict.LINEAR]),
            per_vector=_TYPICAL_EVIDENCE / _typical(columns[evict.VECTOR]),
            unseen_s=_typical(columns[evict.UNSEEN_S]),
        )
        values = np.empty(evictable)
        _rate_rows(*table_args, scale, rows.epoch, numbers[:evictable], values)
        return _Sample(spared_slot, scale, np.sort(values), evictable / max(live, 1), rows.ticks)

    def _evict_lowest(self, count: int, sample: _Sample) -> int:
        """Evict up to `count` rows that are among the least valuable, and return their number."""
        rows = self._table.rows
        share = max(count / (sample.evictable_share * len(rows)), _LOWEST_SHARE)
        rank = min(math.ceil(share * len(sample.values)), len(sample.values))
        threshold = sample.values[rank - 1]

        fids = np.empty(count, np.uint64)
        found, expired, self._next_row = _find_rows_to_evict(
            rows.arrays,
            rows.layout,
            rows.policies,
            self._evidence,
            sample.scale,
            rows.epoch,
            sample.spared_slot,
            threshold,
            self._next_row,
            self._initial_weights,
            fids,
        )
        rows.arrays.counters[index.EXPIRED] += expired
        rows.arrays.counters[index.EVICTED] += found - expired
        return rows.remove(fids[:found])


def _typical(sorted_values: F64) -> np.float64:
    """Return the median of the positive values, or 1 if there are none."""
    positive = sorted_values[sorted_values.searchsorted(0, side="right") :]
    return np.float64(positive[len(positive) // 2] if len(positive) else 1)


def evidence_of(spec: TableSpec, layout: RowLayout) -> Evidence:
    """Return how to read from a table's rows how much they have learned."""
    rule = spec.rule
    if isinstance(rule, MergeRule) and rule.counts_examples:
        return Evidence(evict.SUMS, layout.weights_at, layout.weights_at)
    if isinstance(rule, Overwrite):
        return Evidence(evict.NOTHING)  # a row holds only its last update
    if isinstance(rule, MergeRule):
        return Evidence(evict.FILLED_WORDS)

    first_at = layout.state_at
    last_at = layout.state_at + layout.state_width - 1
    if isinstance(rule, Kalman):
        return Evidence(evict.VARIANCES, first_at, last_at)
    if isinstance(rule, Adam):
        return Evidence(evict.SUMS, last_at, last_at)  # the number of steps

    # AdaGrad and FTRL keep sums of squared gradients, of which the last belongs to the vector.
    if isinstance(rule, AdaGrad | RowwiseAdaGrad | SplitAdaGrad):
        return Evidence(evict.SUMS, first_at, last_at, np.float32(rule.initial_accumulator))
    if isinstance(rule, FtrlProximal):
        return Evidence(evict.SUMS, first_at + rule.evidence_column(layout.state_width), last_at)
    return Evidence(evict.WEIGHTS)
