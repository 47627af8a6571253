"""Validate the shapes and dtypes of a table's inputs before anything is applied."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.errors import ShapeError
from trilith.ps.merge_rules import AttachToEmbedding
from trilith.ps.table.arrays import FLOAT32, UINT8, UINT32, UINT64, as_fids

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U32, U64
    from trilith.ps.kernels.layout import RowLayout
    from trilith.ps.messages import ExamplePush, RowGradients, StateUpdate
    from trilith.ps.table.spec import TableSpec


class PushedWidths(NamedTuple):
    """The widths of the arrays that a push may have for a table. They are derived from its spec once.

    gradients, with_state: The width of a gradient, without and with optimizer state. Both are None for a state table.
    updates: The possible widths of a state update.
    """

    table: str
    gradients: int | None
    with_state: int | None
    updates: tuple[int, ...]

    @classmethod
    def of(cls, spec: TableSpec) -> PushedWidths:
        if not spec.is_state_table:
            # An embedding table takes only an update without values, which marks its IDs as seen.
            return cls(spec.name, spec.width, spec.width + spec.state_width, updates=(0,))
        if isinstance(spec.rule, AttachToEmbedding):
            # The extra word is an event time.
            return cls(spec.name, None, None, updates=(spec.width, spec.width + 1))
        return cls(spec.name, None, None, updates=(spec.update_width,))


def check_gradients(
    widths: PushedWidths, gradients: RowGradients, *, with_state: bool = False
) -> None:
    """Raise ShapeError if gradients have the wrong shape or dtype for the table.

    with_state: Whether each gradient also covers the optimizer state. `projections` then holds its retention (Table.push).
    """
    name = widths.table
    n = gradients.fids.size
    width = widths.with_state if with_state else widths.gradients
    if width is None:
        raise ShapeError(f"table {name!r} is a state table and takes no gradients")
    if gradients.fids.dtype != UINT64 or gradients.fids.ndim != 1:
        raise ShapeError(f"table {name!r}: feature IDs must be uint64[n]")
    if gradients.grads.shape != (n, width) or gradients.grads.dtype != FLOAT32:
        raise ShapeError(
            f"table {name!r}: gradients for {n} feature IDs must be float32[{n}, {width}], "
            f"not {gradients.grads.dtype}{list(gradients.grads.shape)}"
        )
    if gradients.counts.shape != (n,) or gradients.counts.dtype != UINT32:
        raise ShapeError(f"table {name!r}: feature ID counts must be uint32[{n}]")

    occurrences = gradients.occurrences
    if occurrences is not None and (occurrences.shape != (n,) or occurrences.dtype != UINT32):
        raise ShapeError(f"table {name!r}: occurrences must be uint32[{n}]")

    row_kinds = gradients.row_kinds
    if row_kinds is not None and (row_kinds.shape != (n,) or row_kinds.dtype != UINT8):
        raise ShapeError(f"table {name!r}: the kinds of the pulled rows must be uint8[{n}]")

    projections = gradients.projections
    if with_state and projections is None:
        raise ShapeError(f"table {name!r}: rows with optimizer state need retentions")
    if projections is not None and (projections.shape != (n,) or projections.dtype != FLOAT32):
        raise ShapeError(f"table {name!r}: projections must be float32[{n}]")


def check_update(widths: PushedWidths, update: StateUpdate) -> None:
    """Raise ShapeError if a state update does not fit the table."""
    n = as_fids(update.fids).size
    shape = update.rows.shape
    fits = shape[:-1] == (n,) and shape[-1] in widths.updates
    if widths.gradients is not None:
        if not fits:
            raise ShapeError(
                f"table {widths.table!r} is an embedding table and takes no state updates"
            )
    elif not fits or update.rows.dtype != FLOAT32:
        raise ShapeError(
            f"table {widths.table!r}: the state update must be float32[{n}, {widths.updates[0]}]"
        )


def check_examples(spec: TableSpec, examples: ExamplePush) -> None:
    """Raise ShapeError if the arrays of the examples are inconsistent."""
    fids = as_fids(examples.fids)
    offsets = examples.offsets
    labels = examples.labels
    name = spec.name

    if offsets.shape != (labels.size + 1,) or offsets.dtype != np.int64:
        raise ShapeError(f"table {name!r}: the offsets of n examples must be int64[n + 1]")
    if not _rises_from_zero_to(offsets, fids.size):
        raise ShapeError(
            f"table {name!r}: the offsets of examples must increase from 0 to the number of feature "
            f"IDs, {fids.size}"
        )
    if labels.ndim != 1 or labels.dtype != np.float32:
        raise ShapeError(f"table {name!r}: labels must be float32[n]")
    _check_fields(name, examples)

    if not _is_absent_or_float32(examples.importance, labels.shape):
        raise ShapeError(f"table {name!r}: sample weights must be float32[{labels.size}]")
    if not _is_absent_or_float32(examples.logits, labels.shape):
        raise ShapeError(f"table {name!r}: logits must be float32[{labels.size}]")
    if examples.slates is not None and examples.slates.shape != labels.shape:
        raise ShapeError(f"table {name!r}: slate IDs must be int64[{labels.size}]")
    is_new = examples.is_new
    if is_new is not None and (is_new.shape != labels.shape or is_new.dtype != np.bool_):
        raise ShapeError(f"table {name!r}: the mask of new examples must be bool[{labels.size}]")
    if examples.vectors is not None:
        check_gradients(PushedWidths.of(spec), examples.vectors)
    if not _is_absent_or_float32(examples.values, fids.shape):
        raise ShapeError(f"table {name!r}: ID multipliers (values) must be float32[{fids.size}]")
    if examples.inputs.shape[:1] != labels.shape or examples.inputs.dtype != np.float32:
        raise ShapeError(f"table {name!r}: dense inputs must be float32[{labels.size}, k]")


def _check_fields(name: str, examples: ExamplePush) -> None:
    """Raise ShapeError unless the feature IDs divide into the fields of the examples."""
    fid_count = examples.fids.size
    field_count = examples.labels.size * examples.fields
    offsets = examples.field_offsets

    if offsets is None:
        if examples.fields and fid_count != field_count:
            raise ShapeError(
                f"table {name!r}: without field_offsets, each example needs one feature ID for each of "
                f"its {examples.fields} fields"
            )
    elif offsets.shape != (field_count + 1,) or not _rises_from_zero_to(offsets, fid_count):
        raise ShapeError(
            f"table {name!r}: field_offsets must increase from 0 to the number of feature IDs, "
            f"{fid_count}"
        )


def _rises_from_zero_to(offsets: I64, end: int) -> bool:
    return bool(offsets[0] == 0 and offsets[-1] == end and not (np.diff(offsets) < 0).any())


def _is_absent_or_float32(array: F32 | None, shape: tuple[int, ...]) -> bool:
    return array is None or (array.shape == shape and array.dtype == FLOAT32)


def check_rows(
    name: str, layout: RowLayout, fids: U64, weights: F32, state: F32, last_seen_s: U32
) -> None:
    """Raise ShapeError if full rows do not match the table's layout."""
    n = as_fids(fids).size
    for what, array, width in (
        ("weights", weights, layout.width),
        ("state", state, layout.state_width),
    ):
        if array.shape != (n, width) or array.dtype != np.float32:
            raise ShapeError(
                f"table {name!r}: {what} of {n} rows must be float32[{n}, {width}], not "
                f"{array.dtype}{list(array.shape)}; was its width or optimizer changed?"
            )
    if last_seen_s.shape != (n,) or last_seen_s.dtype != np.uint32:
        raise ShapeError(f"table {name!r}: last_seen_s must be uint32[{n}]")
