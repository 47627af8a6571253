"""Sum a model's losses and predictions over consecutive blocks of records, for paired comparisons."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.worker.metrics.number_sums import NumberSums
from trilith.worker.metrics.sums import (
    SUM_UNIT,
    WEIGHT_ONE,
    ScoreSums,
    clipped_logits,
    to_fixed_point_weights,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import F32, F64, I64

# A stream of any length is cut into between BLOCKS / 2 and BLOCKS blocks.
BLOCKS = 64
# The number of bins in a histogram of scores.
_BINS = 1_024
_EVEN = np.arange(0, BLOCKS, 2)


@dataclass(frozen=True, slots=True)
class LossBlocks:
    """A model's weighted sums for n consecutive blocks of records, as float64[n] arrays.

    records: Records per block. The last block may be shorter.
    positives: The weight of the positive examples, or the sum of numeric labels.
    losses: Log loss, or squared error for numeric labels.
    histograms: int64[n, 2, bins] by label and score, or None for numeric labels.
    until_us: int64[n], the largest event time so far.
    """

    records: int
    weights: F64
    positives: F64
    losses: F64
    predictions: F64
    histograms: I64 | None
    until_us: I64

    def __len__(self) -> int:
        return len(self.weights)

    def slice(self, begin: int, end: int) -> LossBlocks:
        return LossBlocks(
            records=self.records,
            weights=self.weights[begin:end],
            positives=self.positives[begin:end],
            losses=self.losses[begin:end],
            predictions=self.predictions[begin:end],
            histograms=None if self.histograms is None else self.histograms[begin:end],
            until_us=self.until_us[begin:end],
        )

    def merge_adjacent_blocks(self) -> LossBlocks:
        """Return the sums with each pair of adjacent record blocks merged into one."""

        def sum_adjacent_pairs(values: Any) -> Any:
            return np.add.reduceat(values, np.arange(0, len(values), 2)) if len(values) else values

        # If the number of blocks is odd, the last one stands alone.
        last_of_each_pair = np.minimum(np.arange(1, len(self) + 1, 2), len(self) - 1)
        return LossBlocks(
            records=2 * self.records,
            weights=sum_adjacent_pairs(self.weights),
            positives=sum_adjacent_pairs(self.positives),
            losses=sum_adjacent_pairs(self.losses),
            predictions=sum_adjacent_pairs(self.predictions),
            histograms=None if self.histograms is None else sum_adjacent_pairs(self.histograms),
            until_us=self.until_us[last_of_each_pair],
        )


def align_blocks(models: Sequence[LossBlocks]) -> list[LossBlocks]:
    """Give all models' sums the same block size, and trim them to the records that every model saw."""
    longest = max(blocks.records for blocks in models)
    merged = []
    for blocks in models:
        while blocks.records < longest:
            blocks = blocks.merge_adjacent_blocks()
        merged.append(blocks)

    # A model that stopped within the last common block has a smaller weight there, so that block is dropped.
    n = min(map(len, merged))
    if n and len({float(blocks.weights[n - 1]) for blocks in merged}) > 1:
        n -= 1
    return [blocks.slice(0, n) for blocks in merged]


class BlockSums:
    """Accumulates a model's losses and predictions in blocks of consecutive records. Not thread-safe.

    When all BLOCKS blocks are full, `on_full` receives them, and adjacent pairs are then merged. This happens
    at the same record counts for every model.
    """

    def __init__(self, *, of_numbers: bool, on_full: Callable[[LossBlocks], None]) -> None:
        self._of_numbers = of_numbers
        self._on_full = on_full
        self._records = 1  # per block
        self._sums: Any = NumberSums(BLOCKS) if of_numbers else ScoreSums(BLOCKS, _BINS)
        self._until_us: I64 = np.zeros(BLOCKS, np.int64)

    def add(
        self, places: I64, predictions: F32, labels: F32, event_ts_us: I64, weights: F32 | None
    ) -> None:
        """Add examples, skipping non-finite predictions and missing labels. All arrays have shape [n].

        `places` holds the ascending stream positions of the examples' records.
        """
        # Add the examples that fit into the current blocks. If any remain, double the block size and repeat.
        while len(places):
            end = BLOCKS * self._records
            cut = int(np.searchsorted(places, end))
            first_weights = None if weights is None else weights[:cut]
            self._add_examples(
                places[:cut], predictions[:cut], labels[:cut], event_ts_us[:cut], first_weights
            )

            places = places[cut:]
            predictions = predictions[cut:]
            labels = labels[cut:]
            event_ts_us = event_ts_us[cut:]
            weights = None if weights is None else weights[cut:]
            if len(places):
                self._on_full(self.blocks())
                self._double_block_size()

    def blocks(self) -> LossBlocks:
        """Return the loss and prediction sums for each block of records, without trailing empty blocks."""
        n = int(np.flatnonzero(self._sums.examples)[-1]) + 1 if self._sums.examples.any() else 0
        totals = [self._sums.to_totals(row) for row in range(n)]
        if self._of_numbers:
            sums = [
                (block.weight, block.labels, block.squared_errors, block.predictions)
                for block in totals
            ]
            units = (1.0, 1.0, 1.0, 1.0)
        else:
            sums = [
                (block.weight, block.positive_weight, block.losses, block.predictions)
                for block in totals
            ]
            # The sums for binary labels are fixed-point integers, in which these units stand for 1.
            units = (WEIGHT_ONE, WEIGHT_ONE, SUM_UNIT, SUM_UNIT)

        weights, positives, losses, predictions = (np.array(sums).reshape(-1, 4) / units).T
        return LossBlocks(
            records=self._records,
            weights=weights,
            positives=positives,
            losses=losses,
            predictions=predictions,
            histograms=None if self._of_numbers else self._sums.histograms[:n].copy(),
            until_us=np.maximum.accumulate(self._until_us[:n]),
        )

    def _add_examples(
        self, places: I64, predictions: F32, labels: F32, event_ts_us: I64, weights: F32 | None
    ) -> None:
        if not len(places):
            return
        scores: Any
        truth: Any
        if self._of_numbers:
            scores = predictions.astype(np.float64)
            truth = labels.astype(np.float64)
            is_valid = np.isfinite(scores) & np.isfinite(truth)
        else:
            scores = clipped_logits(predictions)
            truth = labels == 1.0
            is_valid = ~np.isnan(scores) & (truth | (labels == 0.0))
        fixed_weights = None if weights is None else to_fixed_point_weights(weights)
        if fixed_weights is not None:
            is_valid &= fixed_weights > 0

        rows = places // self._records
        if not is_valid.all():
            scores = scores[is_valid]
            truth = truth[is_valid]
            rows = rows[is_valid]
            event_ts_us = event_ts_us[is_valid]
            fixed_weights = None if fixed_weights is None else fixed_weights[is_valid]
        self._sums.add(scores, truth, rows, fixed_weights)
        np.maximum.at(self._until_us, rows, event_ts_us)

    def _double_block_size(self) -> None:
        """Add each odd block to the even one before it, and move the sums to the first half of the blocks."""
        self._sums.add_rows(self._sums, _EVEN + 1, _EVEN)
        self._sums.compact_rows(_EVEN)
        self._until_us = np.append(
            self._until_us.reshape(-1, 2).max(axis=1), np.zeros(BLOCKS // 2, np.int64)
        )
        self._records *= 2
