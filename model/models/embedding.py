"""The embedding layer: a linear weight and a pooled vector for every field of a layout."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.kernels.embedding import gather, gather_pooled, scatter, scatter_pooled
from trilith.ps.table.arrays import for_kernel

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout


class Embedding:
    """Rows are [linear weight, if lead | vector of dim]; field f begins at column f * dim of x.

    The vectors and weights of a multi-valued field are summed or averaged; without values they are
    zero.
    """

    def __init__(self, layout: FeatureLayout, dim: int, *, lead: bool) -> None:
        self._dim = dim
        self._lead = int(lead)
        self._width = len(layout.fields) * dim
        self._columns = np.arange(len(layout.fields), dtype=np.int64) * dim
        self._pooled = [(f, field) for f, field in enumerate(layout.fields) if field.pooling]
        # Fields with one fid an example go through the kernels together, table by table.
        self._single: dict[str, tuple[tuple[str, ...], I64]] = {}
        for table in layout.tables:
            fields = enumerate(layout.fields)
            own = [
                (field.name, f)
                for f, field in fields
                if (field.table, field.pooling) == (table, None)
            ]
            if own:
                names, numbers = zip(*own, strict=True)
                self._single[table] = names, np.array(numbers, np.int64)

    @property
    def row_width(self) -> int:
        """Floats in a row."""
        return self._lead + self._dim

    @property
    def width(self) -> int:
        """The number of columns that forward fills."""
        return self._width

    def forward(self, inputs: Inputs, linear: F32, x: F32, columns: I64 | None = None) -> None:
        """Add the fields' weights to linear, float32[n]; put their vectors into x[:, :width].

        columns: int64[fields], where in x each field begins; None: in their order.
        """
        rows = {table: for_kernel(found).reshape(-1) for table, found in inputs.rows.items()}
        width, lead, out = self.row_width, self._lead, x.reshape(-1)
        columns = self._columns if columns is None else columns
        for table, (names, fields) in self._single.items():
            inverse = inputs.lookups[table].places(names)
            gather(rows[table], width, lead, inverse, columns[fields], linear, out)
        for f, field in self._pooled:
            inverse = inputs.lookups[field.table].inverse[field.name]
            offsets = offsets_of(inputs, field.name)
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
        """Row gradients by table, in new arrays: float32[u, row_width].

        dlinear: float32[n]; dx: float32[n, >= width], the gradient by the vectors of forward. columns: as there, or
        -1 for a field that dx has nothing of.
        scale: what to multiply dx by.
        """
        grads = {
            table: np.zeros((len(lookup.fids), self.row_width), np.float32)
            for table, lookup in inputs.lookups.items()
        }
        width, lead, dvectors = self.row_width, self._lead, for_kernel(dx).reshape(-1)
        columns = self._columns if columns is None else columns
        times = np.float32(scale)
        for table, (names, fields) in self._single.items():
            inverse = inputs.lookups[table].places(names)
            out = grads[table].reshape(-1)
            scatter(dlinear, dvectors, times, columns[fields], inverse, width, lead, out)
        for f, field in self._pooled:
            inverse = inputs.lookups[field.table].inverse[field.name]
            offsets = offsets_of(inputs, field.name)
            mean = field.pooling == "mean"
            out = grads[field.table].reshape(-1)
            scatter_pooled(
                dlinear, dvectors, times, columns[f], inverse, offsets, mean, width, lead, out
            )
        return grads


def offsets_of(inputs: Inputs, name: str) -> I64:
    """Where each example's fids begin. A multi-valued field may have one fid an example throughout."""
    offsets = inputs.batch.columns[name].offsets
    if offsets is None:
        return np.arange(inputs.batch.size + 1, dtype=np.int64)
    return for_kernel(offsets)
