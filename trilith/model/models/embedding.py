"""The embedding layer, which gives every field of a layout a linear weight and a pooled embedding."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.model.kernels.embedding import gather, gather_pooled, scatter, scatter_pooled

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout


class Embedding:
    """An embedding layer. Each row holds a linear weight (if `lead` is True) and `dim` embedding values.

    Field f starts at output column f * dim. A multi-valued field is summed or averaged, or zero if empty.
    """

    def __init__(self, layout: FeatureLayout, dim: int, *, lead: bool) -> None:
        self._dim = dim
        self._lead = int(lead)
        self.row_width = self._lead + dim
        # The number of output columns that forward() fills.
        self.width = len(layout.fields) * dim
        self._columns = np.arange(len(layout.fields), dtype=np.int64) * dim
        self._pooled_fields = [(f, field) for f, field in enumerate(layout.fields) if field.pooling]
        # The single-valued fields of a table go through the kernels together.
        self._single_fields: dict[str, tuple[tuple[str, ...], I64]] = {}
        for table in layout.tables:
            fields = enumerate(layout.fields)
            own = [
                (field.name, f)
                for f, field in fields
                if (field.table, field.pooling) == (table, None)
            ]
            if own:
                names, numbers = zip(*own, strict=True)
                self._single_fields[table] = names, np.array(numbers, np.int64)

    def forward(self, inputs: Inputs, linear: F32, x: F32) -> None:
        """Add the fields' weights to `linear` (float32[n]), and write their embeddings to x[:, :width]."""
        rows = {table: as_kernel_input(found).reshape(-1) for table, found in inputs.rows.items()}
        width, lead, out = self.row_width, self._lead, x.reshape(-1)
        columns = self._columns
        for table, (names, fields) in self._single_fields.items():
            inverse = inputs.lookups[table].inverse_index(names)
            gather(rows[table], width, lead, inverse, columns[fields], linear, out)
        for f, field in self._pooled_fields:
            inverse = inputs.lookups[field.table].inverse[field.name]
            offsets = field_id_offsets(inputs, field.name)
            mean = field.pooling == "mean"
            gather_pooled(
                rows[field.table], width, lead, inverse, offsets, mean, columns[f], linear, out
            )

    def backward(
        self,
        inputs: Inputs,
        dlinear: F32,
        dx: F32,
        columns: I64 | None = None,
        scale: float = 1.0,
    ) -> dict[str, F32]:
        """Return the row gradients by table, as new float32[u, row_width] arrays.

        dlinear: float32[n]. dx: float32[n, >= width], the gradient of the embeddings, multiplied by `scale`.
        columns: int64[fields], each field's offset in dx, or -1 if dx omits it. The default is layout order.
        """
        grads = {
            table: np.zeros((len(lookup.fids), self.row_width), np.float32)
            for table, lookup in inputs.lookups.items()
        }
        width, lead, dvectors = self.row_width, self._lead, as_kernel_input(dx).reshape(-1)
        columns = self._columns if columns is None else columns
        times = np.float32(scale)
        for table, (names, fields) in self._single_fields.items():
            inverse = inputs.lookups[table].inverse_index(names)
            out = grads[table].reshape(-1)
            scatter(dlinear, dvectors, times, columns[fields], inverse, width, lead, out)
        for f, field in self._pooled_fields:
            inverse = inputs.lookups[field.table].inverse[field.name]
            offsets = field_id_offsets(inputs, field.name)
            mean = field.pooling == "mean"
            out = grads[field.table].reshape(-1)
            scatter_pooled(
                dlinear, dvectors, times, columns[f], inverse, offsets, mean, width, lead, out
            )
        return grads


def field_id_offsets(inputs: Inputs, name: str) -> I64:
    """Return the offsets of each example's feature IDs, even if the column has exactly one per example."""
    offsets = inputs.batch.columns[name].offsets
    if offsets is None:
        return np.arange(inputs.batch.size + 1, dtype=np.int64)
    return as_kernel_input(offsets)
