"""Compute a batch's factors for gradient clipping and warm-up (docs/design/parallel-training.md#clipping)."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.dense.spec import WARM_UP
from trilith.ps.device_array import sum_of_squares
from trilith.ps.messages import STEP_SCALES

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.batch import Gradients, Inputs
    from trilith.model.model import Model

# The entries of STEP_SCALES.
_CLIPPING, _WARMING_UP = range(2)


@dataclass
class StepScaler:
    """The worker's part of the job file's `dense` section. The shards apply its factors."""

    clip_norm: float | None
    warm_up_steps: int
    # The variables that the job's dense optimizer trains. _gradient_norm() lists them on its first call.
    _trained: list[str] | None = None

    def updates(self, model: Model, inputs: Inputs, gradients: Gradients) -> dict[str, F32]:
        """Return the values to push with the gradients that `model` computed from `inputs`."""
        scales = np.ones(2, np.float32)
        updates = {STEP_SCALES: scales}

        if self.clip_norm:
            norm = self._gradient_norm(model, gradients)
            if norm > self.clip_norm:
                scales[_CLIPPING] = self.clip_norm / norm

        if self.warm_up_steps:
            # WARM_UP is a running mean, [count, mean], of which only the count is used.
            steps_so_far = inputs.dense[WARM_UP.name][0]
            scales[_WARMING_UP] = min(1, (steps_so_far + 1) / self.warm_up_steps)
            updates[WARM_UP.name] = np.array([1, 0], np.float32)  # counts this step
        return updates

    def _gradient_norm(self, model: Model, gradients: Gradients) -> float:
        """Return the L2 norm of the gradients of all variables that the job's dense optimizer trains."""
        if self._trained is None:
            shapes = model.dense_shapes()
            self._trained = [name for name, shape in shapes.items() if not shape.optimizer]

        trained = (gradients.dense[name] for name in self._trained if name in gradients.dense)
        norm: float = sum(map(sum_of_squares, trained)) ** 0.5
        return norm
