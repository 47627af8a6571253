"""Gather a PyTorch module's input arrays from embedding rows, and scatter their gradients back.

A table row is a linear weight followed by an embedding. A *place* is the index of a row among the pulled rows. For n
examples, the flat list of input arrays holds, in order:
- the concatenated embeddings of the ID features, the sum of their linear weights [n], and the numbers;
- for each history, its padded embeddings [n, longest, dim] and its lengths [n];
- for each weighted history, its padded weights [n, longest].
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.batch import Inputs
from trilith.model.kernels.embedding import scatter
from trilith.model.models.embedding import Embedding
from trilith.model.models.scratch import Scratch

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import FidColumn
    from trilith.model.features import FidField
    from trilith.model.features.candidates import Candidates
    from trilith.model.models.pytorch.module import ModuleSpec

# A summed gradient beyond this, of an embedding that is all zeros, comes from normalizing it. PyTorch divides zeros by
# an epsilon of 1e-8 or 1e-12.
_SINGULAR_GRADIENT = 1e6


class InputArrays:
    """Builds the arrays of the features in `spec`. Each call reuses the memory of the previous one."""

    def __init__(self, spec: ModuleSpec) -> None:
        self.spec = spec
        self._embedding = Embedding(
            replace(spec.layout, fields=spec.id_fields), spec.dim, lead=True
        )
        self._is_id_field = np.array([f.longest is None for f in spec.layout.fields], np.bool_)
        self._scratch = Scratch()

    def restricted_to(self, names: Container[str]) -> InputArrays:
        """Return a builder that leaves out all ID features and histories except `names`."""
        spec = self.spec
        layout = replace(
            spec.layout, fields=tuple(f for f in spec.layout.fields if f.name in names)
        )
        never_empty = tuple(name for name in spec.never_empty if name in names)
        return InputArrays(replace(spec, layout=layout, never_empty=never_empty))

    def chunks(
        self, inputs: Inputs | Candidates, size: int, context: Container[str] = ()
    ) -> Iterator[list[Any]]:
        """Yield the inputs of `size` examples at a time as a flat list (see ModuleSpec), which the module may modify.

        context: The histories that all examples share, which get only one row.
        """
        n = len(inputs.numbers)
        spec = self.spec
        embedding = self._embedding

        ids = self._scratch.matrix("ids", n, embedding.width)
        linear = np.zeros(n, np.float32)
        if isinstance(inputs, Inputs):
            embedding.forward(inputs, linear, ids)
            tables = inputs.rows
        else:
            places = inputs.place_matrix()[self._is_id_field]
            embedding.forward_pooled(inputs.rows, places, linear, ids)
            # Candidates keep the rows of all tables in one array. Histories need the rows from before pooling.
            unpooled_rows = (inputs.lists or inputs).rows
            tables = {f.table: unpooled_rows for f in spec.history_fields}

        # Each table gets a last row of zeros, to which the padding of histories refers.
        dims = {field.table: spec.shapes.dims[field.name] for field in spec.history_fields}
        vectors = {name: _with_zero_row(tables[name][:, 1 : 1 + dim]) for name, dim in dims.items()}
        columns = [
            _row_indices(inputs, f, repeat=f.name not in context) for f in spec.history_fields
        ]

        # An empty batch still yields one chunk.
        for begin in range(0, max(n, 1), size):
            rows = slice(begin, begin + size)
            weights = []
            arrays: list[Any] = [ids[rows], linear[rows], inputs.numbers[rows].copy()]
            for field, whole in zip(spec.history_fields, columns, strict=True):
                column = whole.slice(slice(0, 1) if field.name in context else rows)
                places = _padded_places(column, field, len(tables[field.table]))
                arrays += [vectors[field.table].take(places, axis=0), column.lengths]
                if field.weighted:
                    weights.append(_pad_lists(column.weights, column, field, 0))
            arrays += weights
            spec.replace_zeros(arrays)
            yield arrays

    def row_gradients(self, inputs: Inputs, gradients: Sequence[F32]) -> dict[str, F32]:
        """Return each table's row gradients, given those of the tensors of ModuleSpec.enable_gradients()."""
        dids, dlinear, *dhistories = gradients
        rows = self._embedding.backward(inputs, dlinear, dids)
        for field, padded in zip(self.spec.history_fields, dhistories, strict=True):
            # The padding refers to an extra last row, whose gradient is dropped below.
            places = history_rows(inputs, field, padding=len(rows[field.table])).reshape(-1)
            grads = _with_zero_row(rows[field.table])

            # Each entry counts as an example with one field, whose linear weight gets no gradient.
            no_dlinear = np.zeros(len(places), np.float32)
            columns = np.zeros(1, np.int64)
            width = grads.shape[1]
            lead = 1
            scatter(
                no_dlinear,
                padded.reshape(-1),
                np.float32(1),
                columns,
                places,
                width,
                lead,
                grads.reshape(-1),
            )
            rows[field.table] = grads[:-1]
        return rows


def bound_gradients_of_zero_rows(grads: F32, rows: F32) -> None:
    """Scale the huge gradients of embeddings that are all zeros to at most 1, in place (docs/design/pytorch.md#zeros)."""
    if max(grads.max(initial=0), -grads.min(initial=0)) <= _SINGULAR_GRADIENT:
        return
    largest = np.abs(grads[:, 1:]).max(axis=1)
    is_huge = (largest > _SINGULAR_GRADIENT) & np.isfinite(largest)
    is_singular = is_huge & ~rows[:, 1:].any(axis=1)
    grads[is_singular, 1:] /= largest[is_singular, None]


def history_rows(inputs: Inputs, history: FidField, padding: int) -> I64:
    """Return the table rows of the entries of a batch's histories, int64[n, longest]."""
    return _padded_places(_row_indices(inputs, history), history, padding)


def _with_zero_row(rows: F32) -> F32:
    return np.concatenate([rows, np.zeros((1, rows.shape[1]), np.float32)])


def _row_indices(
    inputs: Inputs | Candidates, field: FidField, *, repeat: bool = False
) -> FidColumn:
    """Return a field's column with row indices in place of IDs; see Candidates.row_indices()."""
    if not isinstance(inputs, Inputs):
        number = inputs.layout.field_names.index(field.name)
        return inputs.row_indices([number], repeat=repeat)[field.name]
    places = inputs.lookups[field.table].inverse[field.name].view(np.uint64)
    return replace(inputs.batch.columns[field.name], fids=places)


def _padded_places(indices: FidColumn, history: FidField, padding: int) -> I64:
    """Return the table rows of each example's entries, int64[k, longest]."""
    padded: I64 = _pad_lists(indices.fids.view(np.int64), indices, history, padding)
    return padded


def _pad_lists(values: Any, column: FidColumn, history: FidField, padding: int) -> Any:
    """Return a matrix with a row for each example, given one value for each entry of a history."""
    mask = np.arange(history.longest or 0) < column.lengths[:, None]
    padded = np.full(mask.shape, padding, values.dtype)
    padded[mask] = values
    return padded


def examples_agree(inputs: Inputs | Candidates, spec: ModuleSpec) -> bool:
    """Return whether all examples have the same values of the features in `spec.context`."""
    spans = spec.layout.dense_slices
    size = len(inputs.numbers)
    arrays: list[Any] = [inputs.numbers[:, spans[name]] for name in spec.context if name in spans]

    varying = spec.layout.fields
    if not isinstance(inputs, Inputs):
        # The first `shared` fields in `order` have one value for the whole request, so they need no comparison.
        varying = tuple(varying[index] for index in inputs.order[inputs.shared :].tolist())
    for field in varying:
        if field.name in spec.context:
            column = _row_indices(inputs, field)
            arrays += [column.lengths, column.weights, column.fids]

    # A list's lengths are compared first, so its values can then be split evenly.
    rows = (array.reshape(size, -1) for array in arrays if array is not None)
    return all((values == values[0]).all() for values in rows)
