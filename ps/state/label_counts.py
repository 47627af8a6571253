"""The merge rule of pair counts, which needs no event time (docs/design/state.md#pair-counts)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.merge_rules import ALL_FLOAT32, MergeRule

if TYPE_CHECKING:
    from trilith.base.arrays import F32

PAIRS = "@pairs"


@dataclass(frozen=True)
class LabelCounts(MergeRule):
    """Adds up float32 rows: the number of examples, then each label's total weight and weight of positives.

    max_rows: Beyond this many rows, a shard evicts the least valuable ones (ps.table.budget).
    """

    max_rows: int

    name = "label counts"
    is_idempotent = False
    counts_examples = True
    summed_floats = ALL_FLOAT32

    @property
    def row_limit(self) -> int:
        return self.max_rows

    def merge(self, rows: F32, updates: F32) -> F32:
        from trilith.ps.state.kernels.label_counts import MOST_EXAMPLES, MOST_RARE

        rows += updates

        examples = rows[:, 0]
        total_weight = rows[:, 1]  # of the first label
        positive_weight = rows[:, 2]
        rate = positive_weight / np.where(total_weight > 0, total_weight, np.inf)
        rare_share = np.minimum(rate, 1 - rate)

        # Old examples fade: a row is scaled down to at most MOST_EXAMPLES examples, of which at most MOST_RARE belong
        # to its rarer class. `excess` is the larger of the two ratios of a count to its limit.
        excess = examples * np.maximum(rare_share / MOST_RARE, 1 / MOST_EXAMPLES)
        rows /= np.maximum(excess, 1)[:, None]
        return rows
