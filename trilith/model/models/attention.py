"""Attention pooling of a history by each item's relevance to the candidate; see model.kernels.attention."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.model.kernels.attention import PLACES, UNITS, attend, attend_gradient
from trilith.model.model import DenseShape
from trilith.model.models.embedding import field_id_offsets
from trilith.model.models.scratch import Scratch

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Inputs
    from trilith.model.features import FidField
    from trilith.model.graph import GraphInputs, Value


class AttentionPooling:
    """A layer that pools a history's embeddings with attention. Before training, it computes their mean.

    For a history of k items and a candidate with the embedding q, the item h at position p gets the share
    1 / k + relu(h @ weight[0] + (h * q) @ weight[1] + q @ weight[2] + places[p]) @ out.
    The result is the sum of share * h. `out` starts at zero, and later positions share the last row of `places`.
    """

    def __init__(self, field: FidField, width: int, lead: int) -> None:
        """Create the layer for table rows of `width` floats, in which the embedding starts at index `lead`."""
        self.name = field.name
        self._field = field
        self._target = field.target or ""
        self._width = width
        self._lead = lead
        self._dim = width - lead
        self._variables = [f"{field.name}.attention.{part}" for part in ("weight", "places", "out")]
        self._scratch = Scratch()

    def dense_shapes(self) -> dict[str, DenseShape]:
        weight, places, out = self._variables
        return {
            weight: DenseShape((3, self._dim, UNITS), math.sqrt(2.0 / self._dim)),
            places: DenseShape((PLACES, UNITS), 0.1),
            out: DenseShape((UNITS,)),
        }

    def forward(self, inputs: Inputs, rows: F32) -> None:
        weight, places, out = self._flat_variables(inputs.dense)
        scratch = self._scratch.matrix("own", self._dim + 1, UNITS).reshape(-1)
        attend(
            *self._kernel_args(inputs),
            weight,
            places,
            out,
            scratch,
            *self._activations(inputs),
            rows.reshape(-1),
        )

    def backward(self, inputs: Inputs, drows: F32, tables: Mapping[str, F32]) -> dict[str, F32]:
        weight, _, out = self._flat_variables(inputs.dense)
        grads = {name: np.zeros_like(inputs.dense[name]) for name in self._variables}
        attend_gradient(
            *self._kernel_args(inputs),
            weight,
            out,
            *self._activations(inputs),
            drows.reshape(-1),
            self._scratch.matrix("turned", UNITS, self._dim).reshape(-1),
            self._scratch.matrix("own", self._dim + 1, UNITS).reshape(-1),
            tables[self._field.table].reshape(-1),
            *self._flat_variables(grads),
        )
        return grads

    def to_onnx(self, given: GraphInputs) -> Value:
        weight, places, out = (given.dense[name] for name in self._variables)
        padded = given.lists[self.name]
        history = padded.rows.columns(self._lead, self._width)
        query = given.rows[self._target].columns(self._lead, self._width).expand_dims(1)
        by_place = places[np.minimum(np.arange(self._field.longest or 0), PLACES - 1)]
        sums = history @ weight[0] + (history * query) @ weight[1] + query @ weight[2] + by_place
        units: Value = sums.apply("Relu")
        attention = units @ out[:, None] + padded.mean_pooling_weight.expand_dims(1)
        return (attention * history).sum(1)

    def _kernel_args(self, inputs: Inputs) -> tuple[F32, int, int, I64, I64, I64]:
        rows = as_kernel_input(inputs.rows[self._field.table]).reshape(-1)
        inverse = inputs.lookups[self._field.table].inverse
        targets = as_kernel_input(inverse[self._target])
        entries = as_kernel_input(inverse[self.name])
        return rows, self._width, self._lead, targets, entries, field_id_offsets(inputs, self.name)

    def _activations(self, inputs: Inputs) -> tuple[F32, F32]:
        """Return the buffers in which forward() saves its activations for backward()."""
        entries = len(inputs.batch.columns[self.name].fids)
        units = self._scratch.matrix("units", entries, UNITS)
        return units.reshape(-1), self._scratch.matrix("shares", entries, 1).reshape(-1)

    def _flat_variables(self, dense: Mapping[str, F32]) -> tuple[F32, F32, F32]:
        weight, places, out = (as_kernel_input(dense[name]).reshape(-1) for name in self._variables)
        return weight, places, out
