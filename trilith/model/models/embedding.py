"""The embedding layer, which gives every field of a layout a linear weight and a pooled embedding."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.model.kernels.embedding import gather, gather_pooled, scatter, scatter_pooled
from trilith.model.kernels.pooling import POOLING_CODES

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U8, U64
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout

_NO_SUMS = np.empty(0, np.float32)
# The `columns` of a single field whose embedding begins at offset 0.
_FIRST = np.zeros(1, np.int64)


class FieldGroup(NamedTuple):
    """Fields of one table that go through a kernel together: their positions in the layout, and their pooling codes."""

    names: tuple[str, ...]
    positions: I64
    poolings: U8


class _ScaledCopies(NamedTuple):
    """The entries of a weighted list. Kernels know no weights, so each entry gets a scaled copy of its row."""

    rows: I64  # the table row of each entry
    factors: F32  # [entries, 1]


def group_fields(layout: FeatureLayout, *, pooled: bool) -> dict[str, FieldGroup]:
    """Return each table's multi-valued fields if `pooled` is set, and otherwise its single-valued fields."""
    by_table: dict[str, list[int]] = {table: [] for table in layout.tables}
    for position, field in enumerate(layout.fields):
        if bool(field.pooling) == pooled:
            by_table[field.table].append(position)
    return {
        table: FieldGroup(
            tuple(layout.fields[index].name for index in positions),
            np.array(positions, np.int64),
            np.array(
                [POOLING_CODES[layout.fields[index].pooling] for index in positions], np.uint8
            ),
        )
        for table, positions in by_table.items()
        if positions
    }


class Embedding:
    """An embedding layer. Each row holds a linear weight (if `lead` is True) and an embedding.

    Embeddings have `dim` values, unless their table has its own size. The output concatenates them in the order
    of the fields. A multi-valued field is pooled, or zero if empty.
    """

    def __init__(self, layout: FeatureLayout, dim: int, *, lead: bool) -> None:
        self._dim = dim
        self._lead = int(lead)
        self._widths = {table: self._lead + layout.dim_of(table, dim) for table in layout.tables}
        dims = np.array([layout.dim_of(field.table, dim) for field in layout.fields], np.int64)
        # The number of output columns that forward() fills.
        self.width = int(dims.sum())
        self._columns = dims.cumsum() - dims  # where each field begins in the output
        self._fields_by_dim = {
            size: np.flatnonzero(dims == size) for size in sorted({*dims.tolist()})
        }

        self._single_fields = group_fields(layout, pooled=False)
        self._pooled_fields = group_fields(layout, pooled=True)
        self._weighted = [field for field in layout.fields if field.weighted]

    def forward(self, inputs: Inputs, linear: F32, x: F32) -> None:
        """Add the fields' weights to `linear` (float32[n]), and write their embeddings to x[:, :width]."""
        rows = {
            table: as_kernel_input(table_rows).reshape(-1)
            for table, table_rows in inputs.rows.items()
        }
        widths = self._widths
        lead = self._lead
        out = x.reshape(-1)
        columns = self._columns
        for table, (names, fields, _) in self._single_fields.items():
            inverse = inputs.lookups[table].inverse_index(names)
            gather(rows[table], widths[table], lead, inverse, columns[fields], linear, out)
        self._gather_lists(inputs, columns, linear, _NO_SUMS, out)

    def forward_pooled(self, rows: F32, places: I64, linear: F32, x: F32) -> None:
        """Do the work of forward() for the `rows` and the place_matrix() of Candidates."""
        for dim, fields in self._fields_by_dim.items():
            width = self._lead + dim
            columns = self._columns[fields]
            flat = as_kernel_input(rows[:, :width]).reshape(-1)
            gather(flat, width, self._lead, places[fields].ravel(), columns, linear, x.reshape(-1))

    def _gather_lists(self, inputs: Inputs, columns: I64, linear: F32, sums: F32, x: F32) -> None:
        """Pool all multi-valued fields into `x`, with one kernel call per table. The arrays are flat.

        sums: Empty, or float32[n, dim] to also accumulate the pairwise terms of a factorization machine.
        """
        for table, (names, fields, poolings) in self._pooled_fields.items():
            lists, copies = self._list_indices(inputs, table, names)
            rows = as_kernel_input(inputs.rows[table]).reshape(-1)
            if copies:
                scaled = [inputs.rows[table].take(part.rows, 0) * part.factors for part in copies]
                rows = np.concatenate([rows, *scaled], axis=None)

            gather_pooled(
                rows,
                self._widths[table],
                self._lead,
                *lists,
                poolings,
                columns[fields],
                linear,
                sums,
                x,
            )

    def _list_indices(
        self, inputs: Inputs, table: str, names: tuple[str, ...]
    ) -> tuple[tuple[U64, I64, I64, I64], list[_ScaledCopies]]:
        """Return the row indices of a table's lists, and the rows and factors of each weighted list.

        The indices are the four arrays of PackedColumns. Those of weighted lists refer to scaled copies, which the
        caller appends to the table's rows in order. If a table has 5 rows, a weighted list of the rows [2, 0, 2] gets
        the indices [5, 6, 7].
        """
        lists = inputs.lookups[table].packed_inverse(inputs.batch, names)
        copies = []
        if self._weighted:
            lists = lists.with_fids(lists.fids.copy())
            end = len(inputs.rows[table])
            for field in self._weighted:
                if field.table == table:
                    indices = lists[field.name].fids  # a view, which is overwritten below
                    factors = field.id_factors(inputs.batch.columns[field.name])
                    copies.append(_ScaledCopies(indices.astype(np.int64), factors[:, None]))
                    indices[:] = np.arange(end, end + len(indices))
                    end += len(indices)
        return lists.arrays, copies

    def backward(
        self,
        inputs: Inputs,
        dlinear: F32,
        dx: F32,
        columns: I64 | None = None,
        scale: float = 1.0,
    ) -> dict[str, F32]:
        """Return the row gradients by table, as new float32[u, row_width] arrays.

        dlinear: float32[n]. dx: float32[n, >= width], such that `scale` * dx is the gradient of the embeddings.
        columns: int64[fields], each field's offset in dx, or -1 if dx omits it. The default is layout order.
        """
        grads = {
            table: np.zeros((len(lookup.fids), inputs.rows[table].shape[1]), np.float32)
            for table, lookup in inputs.lookups.items()
        }

        widths = self._widths
        lead = self._lead
        dvectors = as_kernel_input(dx).reshape(-1)
        columns = self._columns if columns is None else columns
        times = np.float32(scale)

        for table, (names, fields, _) in self._single_fields.items():
            inverse = inputs.lookups[table].inverse_index(names)
            out = grads[table].reshape(-1)
            scatter(dlinear, dvectors, times, columns[fields], inverse, widths[table], lead, out)
        self._scatter_lists(inputs, columns, dlinear, dvectors, times, grads)
        return grads

    def _scatter_lists(
        self,
        inputs: Inputs,
        columns: I64,
        dlinear: F32,
        dx: F32,
        times: np.float32,
        grads: dict[str, F32],
    ) -> None:
        """Backpropagate through the pooling of _gather_lists(), and add the row gradients to `grads`."""
        for table, (names, fields, poolings) in self._pooled_fields.items():
            lists, copies = self._list_indices(inputs, table, names)
            extended = grads[table]
            end, width = grads[table].shape
            if copies:
                # Append a row of zeros for each scaled copy. The result stays a view of the table's own rows.
                copied_rows = sum(len(originals) for originals, _ in copies)
                extended = np.pad(extended, ((0, copied_rows), (0, 0)))
                grads[table] = extended[:end]

            lead = self._lead
            out = extended.reshape(-1)
            scatter_pooled(dlinear, dx, times, *lists, poolings, columns[fields], width, lead, out)

            # Pass the gradient of each scaled copy on to its original row.
            for originals, factors in copies:
                scaled = (extended[end : end + len(originals)] * factors).reshape(-1)
                end += len(originals)
                # Each copy counts as an example with one field, whose whole row is its embedding (lead 0).
                # scatter() then reads only the length of its first argument.
                scatter(factors.ravel(), scaled, np.float32(1), _FIRST, originals, width, 0, out)


def field_id_offsets(inputs: Inputs, name: str) -> I64:
    """Return the offsets of each example's feature IDs, even if the column has exactly one per example."""
    offsets = inputs.batch.columns[name].offsets
    if offsets is None:
        return np.arange(inputs.batch.size + 1, dtype=np.int64)
    return as_kernel_input(offsets)
