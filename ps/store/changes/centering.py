"""Move the mean effect of removed features into a checkpoint's other weights (docs/design/checkpoints.md#changes).

A row is [w | v]: a linear weight and an embedding, which is empty in a logistic regression.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.ps.block.block import DenseDelta, TableDelta

# The top 16 bits of a feature ID are its slot.
_SLOT_SHIFT = np.uint64(48)


class RowShift(NamedTuple):
    """The change of one feature's rows.

    mean: The row that is subtracted. It is zero for a feature that stays.
    partner: The sum of the other removed features' mean embeddings. Its product with v is added to w.
    """

    mean: F32
    partner: F32


@dataclass(frozen=True, slots=True)
class Centering:
    """A conversion after which the removed features' rows have a mean of zero. Optimizer state stays as it is.

    features: The names of those features.
    rows: The shift of each slot, by table.
    dense: The values to add to dense variables, in the checkpoint's layout.
    """

    features: tuple[str, ...]
    rows: Mapping[str, Mapping[int, RowShift]]
    dense: Mapping[str, F32]

    def convert_rows(self, table: str, rows: TableDelta) -> TableDelta:
        if table not in self.rows:
            return rows

        weights = rows.weights.copy()
        slots = rows.fids >> _SLOT_SHIFT
        for slot, shift in self.rows[table].items():
            is_in_slot = slots == slot
            shifted = weights[is_in_slot] - shift.mean
            shifted[:, 0] += shifted[:, 1:] @ shift.partner
            weights[is_in_slot] = shifted
        return replace(rows, weights=weights)

    def convert_dense(self, stored: Mapping[str, DenseDelta]) -> dict[str, DenseDelta]:
        """Shift whole dense variables."""
        dense = dict(stored)
        for name in self.dense.keys() & stored.keys():
            dense[name] = replace(stored[name], weights=stored[name].weights + self.dense[name])
        return dense
