"""Correct a feed's scorer for position bias, so that it does not attribute a position's effect to the item shown there."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.stages.stage import OffsetStage
from trilith.recommend.model.exposure import position_bias_weights

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.stages.stage import PipelineSpec


class PositionBias(OffsetStage):
    """Adds the log of the chance that a user notices an impression's position to the click logit.

    In serving, every item is scored as if it were shown first, so nothing is added.
    """

    name = "position bias"

    def __init__(self, spec: PipelineSpec) -> None:
        super().__init__(spec)
        self._heads = len(spec.loss.heads)

    @classmethod
    def is_used(cls, spec: PipelineSpec) -> bool:
        del spec
        return True

    def offsets(self, batch: Batch, dense: Mapping[str, F32]) -> F32:
        del dense
        offsets = np.zeros((batch.size, self._heads or 1), np.float32)
        if batch.impressions is not None:
            offsets[:, 0] = np.log(position_bias_weights(batch.impressions.positions))
        return offsets if self._heads else offsets[:, 0]

    def update(self, dense: Mapping[str, F32]) -> Mapping[str, F32]:
        del dense
        return {}

    def to_onnx(self, given: GraphInputs) -> Value:
        raise NotImplementedError  # a feed is not exported
