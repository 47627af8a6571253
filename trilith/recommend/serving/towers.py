"""Retrieve by a PyTorch module's own query and item vectors (docs/design/retrieval.md#towers)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, cast

import numpy as np

from trilith.model.batch import Batch, FidColumn
from trilith.model.errors import ModelOptionsError
from trilith.model.model import ModuleCore
from trilith.model.pipeline import Pipeline
from trilith.recommend.serving.factors import Factoriser, unknown_columns
from trilith.serving.predict.failures import non_finite_error

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.models.pytorch.model import ModuleModel
    from trilith.model.models.pytorch.towers import Tower
    from trilith.serving.predict.predictor import Predictor


def build_factoriser(predictor: Predictor, *, is_strict: bool = False) -> Factoriser:
    """Return a factoriser that uses the model's towers, or else approximates the model.

    is_strict: Whether invalid towers raise ModelOptionsError instead of causing a warning.
    """
    model = Pipeline.from_model(predictor.make_model())
    if isinstance(model.core, ModuleCore):
        from trilith.model.models.pytorch.loss import warn_once

        try:
            if towers := cast("ModuleModel", model.core).towers(predictor.spec):
                return TowerFactoriser(predictor, model, *towers)
        except ModelOptionsError as error:
            if is_strict:
                raise
            warn_once(f"Recommend estimates the module's vectors from forward(): {error}")
    return Factoriser(predictor, model)


class TowerFactoriser(Factoriser):
    """Computes item and user vectors with a module's towers. Not thread-safe."""

    def __init__(self, predictor: Predictor, model: Pipeline, query: Tower, item: Tower) -> None:
        super().__init__(predictor, model)
        self._query_tower = query
        self._item_tower = item
        self.dim = item.size
        self._unknown_columns = unknown_columns(predictor.spec, 1)

    def user_vectors(self, contexts: Batch) -> F32:
        return self._vectors(self._query_tower, contexts)

    def user_vector(self, context: Batch) -> F32:
        return self.user_vectors(context).reshape(-1)

    def query_and_baseline(self, context: Batch) -> tuple[F32, F32]:
        # One call of the tower computes both: example 0 is the context, and example 1 an unknown user.
        columns = {
            name: FidColumn.concatenate([context.columns[name], unknown])
            for name, unknown in self._unknown_columns.items()
        }
        dense = np.vstack([context.dense, self._unknown_inputs])
        both = Batch(2, columns, dense, context.event_ts_us.repeat(2))
        query, baseline = self._vectors(self._query_tower, both)
        if not np.isfinite(query).all():
            raise non_finite_error(self._predictor.weights.read({}).version)
        return query, np.nan_to_num(baseline)

    def _factors(self, batch: Batch) -> F32:
        """Return the items' vectors, each after a bias of 0."""
        return np.insert(self._vectors(self._item_tower, batch), 0, values=0, axis=1)

    def _vectors(self, tower: Tower, batch: Batch) -> F32:
        inputs, _ = self._predictor.inputs(batch, self._lookups)
        batch = replace(batch, dense=self._model.prepare(batch.dense, inputs.dense))
        return cast("ModuleModel", self._model.core).vectors(tower, replace(inputs, batch=batch))
