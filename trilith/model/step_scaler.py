"""Compute a batch's factors for gradient clipping and warm-up (docs/design/parallel-training.md#clipping)."""

from dataclasses import dataclass

import numpy as np

from trilith.base.arrays import F32
from trilith.model.batch import Gradients, Inputs
from trilith.model.model import Model
from trilith.ps.dense.spec import WARM_UP
from trilith.ps.messages import STEP_SCALES


@dataclass
class StepScaler:
    """The worker's part of the job file's `dense` section. The shards apply its factors."""

    clip_norm: float | None
    warm_up_steps: int
    _trained: list[str] | None = None

    def updates(self, model: Model, inputs: Inputs, gradients: Gradients) -> dict[str, F32]:
        """Return the values to push with the gradients that `model` computed from `inputs`."""
        if self._trained is None:
            self._trained = [n for n, shape in model.dense_shapes().items() if not shape.optimizer]
        updates = {STEP_SCALES: np.ones(2, np.float32)}
        if self.clip_norm:
            trained = (gradients.dense[name] for name in self._trained if name in gradients.dense)
            norm = sum(float(np.vdot(gradient, gradient)) for gradient in trained) ** 0.5
            updates[STEP_SCALES][0] = self.clip_norm / norm if norm > self.clip_norm else 1
        if steps := self.warm_up_steps:
            updates[STEP_SCALES][1] = min(1, (inputs.dense[WARM_UP.name][0] + 1) / steps)
            updates[WARM_UP.name] = np.array([1, 0], np.float32)
        return updates
