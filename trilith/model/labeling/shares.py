"""Convert numeric labels to the shares of a positive that pair counts add up (docs/design/state.md#pair-counts)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.labeling.outliers import clip_outliers

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.loss import NumericLoss


@dataclass(frozen=True)
class LabelShares:
    """The conversion for the labels of one loss."""

    loss: NumericLoss

    def __call__(self, labels: F32, variables: Mapping[str, F32]) -> tuple[F32, F32]:
        """Return the shares of `labels` (float32[n, 1]), and the share of the label 0.

        The first batch estimates the label statistics from its own labels.
        """
        loss = self.loss
        stats = variables.get(loss.variable)
        labels_so_far = 0 if stats is None else stats[0]
        if stats is None or labels_so_far < len(labels):
            limited = clip_outliers(labels[:, 0])
            stats = loss.updated_stats(limited[~np.isnan(limited)], stats)

        zero = np.zeros(1, np.float32)
        return loss.to_unit_interval(labels, stats), loss.to_unit_interval(zero, stats)
