"""A faster first MLP layer, which multiplies each distinct embedding of low-cardinality fields only once."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.kernels.embedding import scatter
from trilith.model.kernels.shares import sum_field_vectors, sum_field_vectors_gradient

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.models.scratch import Scratch
    from trilith.model.products import LayerProducts

# With fewer examples per row, summing precomputed rows costs as much as the full product.
_EXAMPLES_PER_ROW = 3.5
# In smaller batches, few fields repeat their IDs often enough.
_LEAST_EXAMPLES = 256
# A wide model needs larger batches, because the copies of its weight matrix do not fit in the cache.
_EXAMPLES_PER_FIELD = 4


class _SharedField(NamedTuple):
    """A field with few distinct IDs in the batch, whose embeddings are each multiplied only once.

    `vectors` holds those embeddings (float32[u, dim]). The field's rows are `rows` in the embedding table,
    `lines` in the weight matrix, and `shares` in the partial products.
    """

    table: str
    rows: slice
    vectors: F32
    lines: slice
    shares: slice


class SharedProduct:
    """Computes x @ weight for x = [an embedding per field | dense inputs], reusing repeated rows.

    If a field has few distinct IDs in the batch, each of its rows is multiplied once, and the result is added
    to every example with that ID. Such fields are left out of x, and the rest is one matrix product. The
    choice depends only on the batch.

    A *share* is the product of one distinct embedding and its field's part of the weight matrix. The shares of all
    such fields are stacked in one matrix. For each batch, call assign_columns() before forward() and backward().
    """

    def __init__(self, layout: FeatureLayout, dim: int, lead: int, scratch: Scratch) -> None:
        """Create the layer for table rows in which the embedding starts at index `lead`."""
        self._dim = dim
        self._lead = lead
        self._scratch = scratch
        self._dense_width = layout.dense_width
        self._width = len(layout.fields) * dim + layout.dense_width
        self._field_offsets = np.arange(len(layout.fields), dtype=np.int64) * dim

        # For each table, the index in the layout of each single-valued field, by name.
        self._single_fields: dict[str, dict[str, int]] = {}
        for f, field in enumerate(layout.fields):
            if field.pooling is None:
                self._single_fields.setdefault(field.table, {})[field.name] = f

        # assign_columns() sets these for each batch: the fields that are left out of x, the share of each such field
        # and example (flat [fields, n]), and the rows of the weight matrix that belong to the inputs in x.
        self._shared: list[_SharedField] = []
        self._share_indexes = np.empty(0, np.int64)
        self._unshared_inputs = np.empty(0, np.int64)
        # The weights of the inputs in x, from the last forward().
        self._unshared_weights: F32 = np.empty((0, 0), np.float32)
        # The gradient of each shared field's `vectors`, from the last backward().
        self._shared_gradients: list[F32] = []

    @property
    def width(self) -> int:
        """The width of the layer's input matrix for this batch, without the low-cardinality fields."""
        return self._width - len(self._shared) * self._dim

    def assign_columns(self, inputs: Inputs) -> I64:
        """Return each field's column in the input matrix, or -1 for low-cardinality fields left out of it."""
        self._shared = []
        places = []
        n = inputs.batch.size
        dim = self._dim
        begin = 0
        if n < max(_LEAST_EXAMPLES, _EXAMPLES_PER_FIELD * len(self._field_offsets)):
            return self._field_offsets

        for table, fields in self._single_fields.items():
            row_indices = inputs.lookups[table].inverse_index(list(fields)).reshape(-1, n)
            # Fids are numbered by first occurrence, field by field, so a field's rows are contiguous.
            firsts = row_indices.min(axis=1).tolist()
            lasts = row_indices.max(axis=1).tolist()
            for index, field_rows, first, last in zip(
                fields.values(), row_indices, firsts, lasts, strict=True
            ):
                distinct = last + 1 - first
                # `cost` is 1 for float32. Cheaper products need more repeats before sharing pays.
                if distinct * _EXAMPLES_PER_ROW > n * inputs.products.cost:
                    continue

                rows = slice(first, last + 1)
                lines = slice(index * dim, (index + 1) * dim)
                vectors = inputs.rows[table][rows, self._lead :]
                shares = slice(begin, begin + distinct)
                self._shared.append(_SharedField(table, rows, vectors, lines, shares))
                # Table row `first` has the share number `begin`, so this is the number of each example's share.
                places.append(field_rows + (begin - first))
                begin += distinct
        if not places:
            return self._field_offsets

        self._share_indexes = np.concatenate(places)
        is_in_x = np.ones(self._width, np.bool_)
        for field in self._shared:
            is_in_x[field.lines] = False
        self._unshared_inputs = np.flatnonzero(is_in_x)

        # The remaining fields move left. With dim 4 and the second of three fields left out, this gives [0, -1, 4].
        has_columns = is_in_x[self._field_offsets]
        columns = np.full_like(self._field_offsets, -1)
        columns[has_columns] = self._field_offsets[: np.count_nonzero(has_columns)]
        return columns

    def forward(self, x: F32, weight: F32, out: F32, products: LayerProducts) -> None:
        """Compute out = [all embeddings | dense inputs] @ weight, including the fields left out of x."""
        if not self._shared:
            products.forward(x, weight, out)
            return

        self._unshared_weights = weight[self._unshared_inputs]
        products.forward(x, self._unshared_weights, out)
        shares = self._shared_products_buffer(weight)
        for field in self._shared:
            np.matmul(field.vectors, weight[field.lines], out=shares[field.shares])
        sum_field_vectors(shares.reshape(-1), self._share_indexes, weight.shape[1], out.reshape(-1))

    def backward(self, x: F32, weight: F32, dout: F32, dx: F32, products: LayerProducts) -> F32:
        """Return the weight gradient, and write the gradient of the embeddings in the input `x` to `dx`.

        Dense inputs get no gradient. For the low-cardinality fields, which are not in `x`, call add_embedding_gradients().
        """
        embedding_width = x.shape[1] - self._dense_width
        if not self._shared:
            products.input_gradient(dout, weight[:embedding_width], dx)
            return products.weight_gradient(x, dout)

        products.input_gradient(dout, self._unshared_weights[:embedding_width], dx)
        dweight = np.empty_like(weight)
        dweight[self._unshared_inputs] = products.weight_gradient(x, dout)

        # The gradient of a share is the sum of `dout` over the examples that use it.
        sums = self._shared_products_buffer(weight)
        sum_field_vectors_gradient(
            dout.reshape(-1), self._share_indexes, weight.shape[1], sums.reshape(-1)
        )
        for field in self._shared:
            np.matmul(field.vectors.T, sums[field.shares], out=dweight[field.lines])
        self._shared_gradients = [
            sums[field.shares] @ weight[field.lines].T for field in self._shared
        ]
        return dweight

    def add_embedding_gradients(self, grads: Mapping[str, F32], scale: float) -> None:
        """After backward(), add the low-cardinality fields' scaled embedding gradients to `grads`."""
        if not self._shared:
            return

        times = np.float32(scale)
        lead = self._lead
        column = self._field_offsets[:1]
        for field, gradient in zip(self._shared, self._shared_gradients, strict=True):
            # Each row counts as an example with one field, in column 0, whose linear weight gets no gradient.
            rows = np.arange(field.rows.start, field.rows.stop)
            zeros = np.zeros(len(gradient), np.float32)
            out = grads[field.table].reshape(-1)
            scatter(zeros, gradient.reshape(-1), times, column, rows, lead + self._dim, lead, out)

    def _shared_products_buffer(self, weight: F32) -> F32:
        return self._scratch.matrix("shares", self._shared[-1].shares.stop, weight.shape[1])
