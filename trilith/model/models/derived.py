"""Derived fields, whose embedding is computed per example by attention or by projecting a vector.

The wrapped model sees a derived field as an ordinary single-ID field in a separate table. Models therefore
need no code for attention or projections (docs/design/models.md#layers).

In a batch of n examples, row f * n + i of such a table holds derived field f of example i. Like any row, it has `lead`
linear weights before its embedding. They are always zero.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

import numpy as np

from trilith.model.batch import Gradients, Inputs, Lookup
from trilith.model.features import FidField
from trilith.model.model import DenseShape, LayeredModel, LayeredOutputs
from trilith.model.models.attention import AttentionPooling
from trilith.model.models.embedding import Embedding
from trilith.model.models.scratch import SavedForward

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32
    from trilith.model.features import FeatureLayout
    from trilith.model.graph import GraphInputs, Value
    from trilith.model.model import Model

_TABLE = "@derived"


class DerivedFieldLayer(Protocol):
    """A layer that computes the per-example embedding of the derived field `name`."""

    name: str

    def dense_shapes(self) -> dict[str, DenseShape]: ...

    def forward(self, inputs: Inputs, rows: F32) -> None:
        """Write the embeddings into `rows` (float32[n, width], zeroed)."""

    def backward(self, inputs: Inputs, drows: F32, tables: Mapping[str, F32]) -> dict[str, F32]:
        """Return the layer's summed weight gradients, and add the embedding gradients to `tables`."""

    def to_onnx(self, given: GraphInputs) -> Value:
        """Add the layer to an ONNX graph and return its embeddings, [n, dim]."""


class Projection:
    """A linear projection of a vector feature, which gives even never-seen items a useful embedding."""

    def __init__(self, feature: str, columns: slice, width: int, lead: int) -> None:
        self.name = _projected_field_name(feature)
        self._variable = projection_variable_name(feature)
        self._columns = columns
        self._dim = width - lead
        self._lead = lead

    def dense_shapes(self) -> dict[str, DenseShape]:
        """Return the projection matrix's shape. Its initial scale matches that of new embeddings."""
        size = self._columns.stop - self._columns.start
        return {self._variable: DenseShape((size, self._dim), 0.01)}

    def forward(self, inputs: Inputs, rows: F32) -> None:
        rows[:, self._lead :] = inputs.batch.dense[:, self._columns] @ inputs.dense[self._variable]

    def backward(self, inputs: Inputs, drows: F32, tables: Mapping[str, F32]) -> dict[str, F32]:
        del tables
        return {self._variable: inputs.batch.dense[:, self._columns].T @ drows[:, self._lead :]}

    def to_onnx(self, given: GraphInputs) -> Value:
        vectors = given.numbers.columns(self._columns.start, self._columns.stop)
        return vectors @ given.dense[self._variable]


def projection_variable_name(feature: str) -> str:
    """Return the name of the dense variable (float32[size, dim]) that projects a vector feature."""
    return f"{feature}.projection"


def _projected_field_name(feature: str) -> str:
    return f"projected\t{feature}"


class DerivedModel:
    """A model wrapper that adds attention-pooled histories and projected vectors as embedding fields."""

    def __init__(self, layout: FeatureLayout, build: Callable[[FeatureLayout], Model]) -> None:
        # Attention keeps the size of its embeddings, so each table with its own size needs a derived one.
        derived_tables = {table: f"{_TABLE}:{table}" for table, _ in layout.table_dims}
        dims = (
            *layout.table_dims,
            *((derived_tables[table], dim) for table, dim in layout.table_dims),
        )

        # The inner model sees each attention field, and each projected vector, as a single-ID field of a derived table.
        fields = [
            FidField(f.name, 0, derived_tables.get(f.table, _TABLE)) if f.uses_attention else f
            for f in layout.fields
        ]
        fields += [FidField(_projected_field_name(name), 0, _TABLE) for name in layout.vectors]
        self.inner = build(replace(layout, fields=tuple(fields), table_dims=dims))

        width = self.row_width
        lead = self.leading_zeros
        self._widths = {_TABLE: width} | {table: lead + dim for table, dim in dims}
        self._derivations: list[DerivedFieldLayer] = []
        for field in layout.fields:
            if field.uses_attention:
                field_width = self._widths.get(field.table, width)
                self._derivations.append(AttentionPooling(field, field_width, lead))
        for name in layout.vectors:
            self._derivations.append(Projection(name, layout.dense_slices[name], width, lead))

        tables = {field.name: field.table for field in fields}
        self._by_table: dict[str, list[DerivedFieldLayer]] = {}
        for derivation in self._derivations:
            self._by_table.setdefault(tables[derivation.name], []).append(derivation)
        self._pending: SavedForward[None] = SavedForward()

    @property
    def row_width(self) -> int:
        return self.inner.row_width

    @property
    def leading_zeros(self) -> int:
        return self.inner.leading_zeros

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        shapes = dict(self.inner.dense_shapes())
        for derivation in self._derivations:
            shapes |= derivation.dense_shapes()
        return shapes

    def forward(self, inputs: Inputs) -> F32:
        self._pending.put(inputs, None)
        return self.inner.forward(self._add_derived_embeddings(inputs))

    def backward(self, dlogits: F32) -> Gradients:
        inputs, _ = self._pending.take()
        return self._backpropagate_derived(inputs, self.inner.backward(dlogits))

    def to_onnx(self, given: GraphInputs) -> Value:
        # ONNX's Pad takes (rows before, columns before, rows after, columns after). It adds the linear weights of zero.
        pads = np.array([0, self.leading_zeros, 0, 0])
        rows = {
            derivation.name: derivation.to_onnx(given).apply("Pad", pads)
            for derivation in self._derivations
        }
        return given._replace(rows={**given.rows, **rows}).apply_model(self.inner)

    def _add_derived_embeddings(self, inputs: Inputs) -> Inputs:
        """Return the inputs with extra tables that hold the attention-pooled and projected embeddings."""
        lookups = dict(inputs.lookups)
        tables = dict(inputs.rows)
        n = inputs.batch.size
        for table, derivations in self._by_table.items():
            rows = np.zeros((len(derivations), n, self._widths[table]), np.float32)
            indexes = np.arange(len(derivations) * n)
            inverse = {}
            for index, derivation in enumerate(derivations):
                derivation.forward(inputs, rows[index])
                inverse[derivation.name] = indexes[index * n : (index + 1) * n]
            # Each row occurs once, and its index serves as its feature ID.
            counts = np.ones(len(indexes), np.uint32)
            lookups[table] = Lookup(indexes.view(np.uint64), counts, inverse, indexes)
            tables[table] = rows.reshape(-1, self._widths[table])
        return Inputs(inputs.batch, lookups, tables, inputs.dense, inputs.products)

    def _backpropagate_derived(self, inputs: Inputs, gradients: Gradients) -> Gradients:
        """Backpropagate the gradients of derived rows to the variables and rows they were computed from."""
        tables = dict(gradients.rows)
        dense = dict(gradients.dense)
        n = inputs.batch.size
        for table, derivations in self._by_table.items():
            drows = tables.pop(table).reshape(len(derivations), n, self._widths[table])
            for derivation, field_drows in zip(derivations, drows, strict=True):
                summed = derivation.backward(inputs, field_drows, tables)
                dense |= {name: grad / np.float32(max(n, 1)) for name, grad in summed.items()}
        return Gradients(tables, dense)


class DerivedLayers(DerivedModel):
    """Adds attention-pooled and projected embeddings to a factorization machine that trains per example.

    The per-example kernel only handles IDs, so interactions with these embeddings are trained per batch. They are added
    to LayeredOutputs.layers, the part of the logit that trains per batch. A *plain* field is one that is not derived.
    A row is [linear weight | embedding], and all tables have the same size, so `_TABLE` has all derived fields.
    """

    def __init__(self, layout: FeatureLayout, build: Callable[[FeatureLayout], Model]) -> None:
        super().__init__(layout, build)
        self._layered = self.inner if isinstance(self.inner, LayeredModel) else None
        self._dim = self.row_width - 1
        plain = tuple(field for field in layout.fields if not field.uses_attention)
        self._plain = Embedding(replace(layout, fields=plain), self._dim, lead=True)
        # All plain fields get the same gradient, so each reads it from column 0.
        self._gradient_columns = np.zeros(len(plain), np.int64)
        self._saved_pairs: SavedForward[tuple[F32, F32]] = SavedForward()

    def forward_with_dense_part(self, inputs: Inputs) -> LayeredOutputs:
        n = inputs.batch.size
        inputs = self._add_derived_embeddings(inputs)
        if self._layered is None:
            outputs = LayeredOutputs(
                self.inner.forward(inputs), np.zeros(n, np.float32), inputs.batch.dense
            )
        else:
            outputs = self._layered.forward_with_dense_part(inputs)

        plain = np.empty((n, self._plain.width), np.float32)
        self._plain.forward(inputs, np.zeros(n, np.float32), plain)
        plain_sum = np.einsum("nfd->nd", plain.reshape(n, -1, self._dim))

        # Multiply each derived vector with all other fields. A pair of two derived ones occurs twice, hence the half.
        # `vectors` and `other_derived` are [derived fields, n, dim], and the sums are [n, dim].
        vectors = inputs.rows[_TABLE].reshape(-1, n, self.row_width)[:, :, 1:]
        derived_sum = vectors.sum(axis=0)
        other_derived = derived_sum - vectors
        pairs = np.einsum("fnd,fnd->n", vectors, plain_sum + np.float32(0.5) * other_derived)
        self._saved_pairs.put(inputs, (derived_sum, plain_sum + other_derived))
        return outputs._replace(layers=outputs.layers + pairs)

    def backward_layers(self, dlogits: F32) -> Gradients:
        inputs, (derived_sum, partners) = self._saved_pairs.take()
        # The derivative of `pairs` by a plain embedding is the sum of the derived ones. For a derived embedding, it is
        # the sum of all other embeddings (`partners`, [derived fields, n, dim]).
        errors = dlogits[:, None]
        rows = self._plain.backward(
            inputs, np.zeros_like(dlogits), errors * derived_sum, self._gradient_columns
        )
        rows[_TABLE][:, 1:] = (errors * partners).reshape(-1, self._dim)

        if self._layered is None:
            return self._backpropagate_derived(inputs, Gradients(rows, {}))
        layer_gradients = self._layered.backward_layers(dlogits)
        rows = {table: grads + layer_gradients.rows[table] for table, grads in rows.items()}
        return self._backpropagate_derived(inputs, Gradients(rows, layer_gradients.dense))
