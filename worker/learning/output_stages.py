"""The output stages of a batch that is trained per example.

The *output stages* are the corrections, such as the stacked regression, and then the floor, which shrinks poor
predictions toward the base rate. They run once the shard, or a working copy of its rows, has predicted the examples.

The stacked regression's variable (STACKING) is all zeros until its first update.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.assembly.assemble import select_rows
from trilith.model.batch import Inputs
from trilith.model.features.slates import are_slates_contiguous
from trilith.model.loss import NumericLoss
from trilith.model.stages.floor import FLOOR, floor_training_samples, train_floor_copy
from trilith.model.stages.platt import log_odds
from trilith.model.stages.stacking import STACKING
from trilith.ps.optimizers.kernels.floor import JOINED, PREDICTION, train_floor
from trilith.ps.optimizers.stacking import FIRST_STEP
from trilith.ps.shard.example_push import OutputStages

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch
    from trilith.model.pipeline import Pipeline
    from trilith.ps.dense.store import DenseStore
    from trilith.ps.messages import ExamplePush


class OutputPass:
    """One batch's pass through the output stages.

    unshrunk, shrunk: The predictions before and after the floor, or None until the stages have run.
    """

    def __init__(
        self, model: Pipeline, batch: Batch, examples: ExamplePush, dense: Mapping[str, F32]
    ) -> None:
        """Prepare the pass. `dense` holds the dense variables as they were pulled for this batch."""
        self._model = model
        self._batch = batch
        self._examples = examples
        self._dense = dense
        self.unshrunk: F32 | None = None
        self.shrunk: F32 | None = None

    def as_callback(self) -> Callable[..., Mapping[str, F32]]:
        """Return the value of ExamplePush.observed that runs this pass."""
        # The stacked regression is slow, so let it run without blocking other pushes. Its first batch must
        # block them, because it reads other variables too.
        if STACKING in self._dense and self._dense[STACKING].any():
            return OutputStages(self._run, [stage.variable for stage in self._model.outputs])
        return self._run

    def _run(self, predictions: F32, store: DenseStore | None = None) -> Mapping[str, F32]:
        """Run the stages on the model's predictions, and return the updates of their variables.

        store: The shard's own dense variables, which this method may update directly. It is None for a working copy.
        """
        batch = self._batch
        examples = self._examples
        dense = self._dense

        updates: dict[str, F32] = {}
        if self._model.corrections:
            loss = self._model.loss
            inputs = Inputs(batch, {}, {}, dense)
            to_logits = loss.to_logits if isinstance(loss, NumericLoss) else log_odds
            logits = to_logits(predictions)
            is_regression_untrained = (
                self._model.spec.layout.paired and STACKING in dense and not dense[STACKING].any()
            )
            may_split_batch = examples.slates is None and batch.served is None
            if is_regression_untrained and store and may_split_batch:
                logits = self._correct_incrementally(logits, store)
            else:
                logits, updates = self._model.apply_stages(logits, inputs, examples.statistics)
            predictions = loss.predictions(logits)
        self.unshrunk = self.shrunk = predictions

        if self._model.floors:
            slates = examples.slates
            samples = floor_training_samples(predictions, batch, joined=slates is not None)
            if slates is not None and are_slates_contiguous(slates):
                # `samples` is [field, example]. JOINED marks an example that is in the same slate as the previous one.
                samples[JOINED, 1:] = slates[1:] == slates[:-1]
            if store is None:
                updates[FLOOR] = train_floor_copy(dense[FLOOR], samples)
            else:
                _, floor_storage, _ = store.kernel_args(FLOOR)
                train_floor(floor_storage, samples)
            self.shrunk = samples[PREDICTION]  # train_floor() has shrunk these in place
        return updates

    def _correct_incrementally(self, logits: F32, store: DenseStore) -> F32:
        """Correct the first batch in parts of FIRST_STEP examples, each of which trains the corrections for the next.

        Otherwise, the floor and the verdict would judge the model of a small table without its stacked regression.
        """
        batch = self._batch
        parts = []
        for rows in np.split(np.arange(batch.size), range(FIRST_STEP, batch.size, FIRST_STEP)):
            inputs = Inputs(select_rows(batch, rows), {}, {}, store.copy_weights())
            corrected, updates = self._model.apply_stages(logits[rows], inputs)
            store.apply(updates)
            parts.append(corrected)
        return np.concatenate(parts)
