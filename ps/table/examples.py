"""Call the two kernels that train a table's rows one example at a time.

Kernels take an empty array in place of an absent argument. They write one prediction per step of plan_slate_steps().
Without slates, `steps` is empty, and each example is one step. `scored` selects each example's prediction.

The kernels take their arguments by position. `longest` is the largest number of IDs in one example, which sizes the
scratch arrays. The comments name the kernel's parameter if the argument does not show it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.ps.kernels import logistic, lookup
from trilith.ps.kernels.example_rows import RECENT, row_scratch_length
from trilith.ps.kernels.examples import COLUMNS, learn_examples
from trilith.ps.kernels.lanes import LANES
from trilith.ps.table.arrays import as_fids
from trilith.ps.table.slate_steps import plan_slate_steps

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U8, U64
    from trilith.ps.dense.spec import DenseSpec
    from trilith.ps.kernels.layout import RowLayout
    from trilith.ps.messages import ExamplePush
    from trilith.ps.table.rows import TableRows

    # A result of DenseStore.kernel_args(): a variable's spec, its weights and state, and its hyperparameters.
    DenseKernelArgs = tuple[DenseSpec, F32, F32]

_NO_VALUES: F32 = np.empty(0, dtype=np.float32)
_NO_OFFSETS: I64 = np.empty(0, dtype=np.int64)
_NO_FIDS: U64 = np.empty(0, dtype=np.uint64)
_ALL_NEW: U8 = np.empty(0, dtype=np.uint8)


class KalmanState(NamedTuple):
    """The Kalman filter's extra state, as views of dense variables or as empty arrays.

    base_rate: float32[2], the count and the mean of the labels so far.
    gains: float32[2 * fields], each field's step-size multiplier minus 1, and the mean square that scales its updates.
    horizon: The number of examples after which old labels start to fade from the base rate.
    """

    base_rate: F32
    gains: F32
    horizon: float


NO_KALMAN_STATE = KalmanState(_NO_VALUES, _NO_VALUES, 1.0)


class PlacedRows(NamedTuple):
    """Rows that are ready for training. The row of fids[i] begins at words[places[i] * layout.stride]."""

    words: F32
    layout: RowLayout
    places: I64


def train_kalman(
    rows: TableRows,
    examples: ExamplePush,
    variable: DenseKernelArgs,
    kalman_state: KalmanState,
    *,
    now_s: int,
    salt: int,
    placed: PlacedRows | None = None,
) -> F32:
    """Train on examples one at a time with the Kalman optimizer. See Table.train_examples.

    placed: The rows to train instead of those in `rows`, which then supplies only the settings.
    """
    arguments, scored = kalman_kernel_args(
        rows, examples, variable, kalman_state, now_s, salt, placed
    )
    learn_examples(*arguments)
    probabilities: F32 = arguments[-1]  # the kernel's output
    return probabilities[scored]


def kalman_kernel_args(
    rows: TableRows,
    examples: ExamplePush,
    variable: DenseKernelArgs,
    kalman_state: KalmanState,
    now_s: int,
    salt: int,
    placed: PlacedRows | None = None,
) -> tuple[list[Any], I64 | slice]:
    """Return the arguments of learn_examples(), and the index of each example's prediction in the last of them."""
    spec, words, hyper = variable
    fids = as_fids(examples.fids)
    fields = examples.fields
    # A row holds one linear weight, and then the embedding.
    dim = rows.layout.width - 1
    longest = _max_example_length(examples)
    order = plan_slate_steps(examples.slates, examples.offsets)
    probabilities = np.empty(len(order.steps) or examples.labels.size, dtype=np.float32)

    if placed is None:
        table = rows.arrays, rows.layout
        removed = rows.reserve_removals(rows.max_removals(fids.size))
        lookups = _lookup_buffers(rows, row_scratch_length(longest, order.longest))
    else:
        # The rows are already located, so the kernel needs no buffers for lookups or removals.
        table = rows.arrays._replace(words=placed.words), placed.layout
        removed = _NO_FIDS
        # An empty `recent`, the first of the four, makes it take the row numbers from the last.
        lookups = (_NO_FIDS, _NO_FIDS, _NO_OFFSETS, placed.places)

    arguments = [
        *table,
        rows.admission_policies(),
        # The examples.
        fids,
        as_kernel_input(examples.offsets),
        _new_example_flags(examples),
        order.steps,
        order.ends,
        _NO_OFFSETS if examples.field_offsets is None else as_kernel_input(examples.field_offsets),
        _values_or_empty(examples.values),
        fields,
        as_kernel_input(examples.inputs).reshape(-1),
        examples.loss,
        as_kernel_input(examples.labels),
        _values_or_empty(examples.importance),
        _values_or_empty(examples.logits),
        # The dense variable, and the filter's state.
        words,
        spec.optimizer.kind,
        hyper,
        np.empty(spec.size, dtype=np.float32),  # dense_grads
        kalman_state.base_rate,
        np.float32(kalman_state.horizon),
        kalman_state.gains,
        # The settings for creating and freeing rows.
        now_s,
        np.uint64(salt),
        rows.epoch,
        True,  # creates_rows
        removed,
        # Scratch space, and then the output.
        *lookups,
        np.empty(longest, dtype=np.int64),  # field_of: the field of each of an example's IDs
        np.empty(COLUMNS * (longest + LANES), dtype=np.float32),  # columns: COLUMNS values per ID
        np.empty((2 + fields) * dim, dtype=np.float32),  # pooled
        np.empty(2 * fields, dtype=np.float32),  # by_field
        probabilities,
    ]
    return arguments, order.scored


def train_single_weight_rows(
    rows: TableRows,
    examples: ExamplePush,
    variable: DenseKernelArgs,
    *,
    side_by_side: bool,
    now_s: int,
    salt: int,
) -> F32:
    """Train rows of a single weight one example at a time. Return the predictions made before each update.

    side_by_side: Whether the kernel may use its fast path for examples without repeated feature IDs.
    """
    spec, words, hyper = variable
    fids = as_fids(examples.fids)
    longest = _max_example_length(examples)
    order = plan_slate_steps(examples.slates, examples.offsets)
    probabilities = np.empty(len(order.steps) or examples.labels.size, dtype=np.float32)

    logistic.learn_logistic(
        rows.arrays,
        rows.layout,
        rows.admission_policies(),
        # The examples.
        fids,
        as_kernel_input(examples.offsets),
        _new_example_flags(examples),
        order.steps,
        order.ends,
        _values_or_empty(examples.values),
        as_kernel_input(examples.inputs).reshape(-1),
        examples.loss,
        as_kernel_input(examples.labels),
        _values_or_empty(examples.importance),
        _values_or_empty(examples.logits),
        # The dense variable.
        words,
        spec.optimizer.kind,
        hyper,
        np.empty(spec.size, dtype=np.float32),  # dense_grads
        # The settings for creating and freeing rows.
        now_s,
        np.uint64(salt),
        rows.epoch,
        rows.reserve_removals(rows.max_removals(fids.size)),
        # Scratch space, the choice of the fast path, and then the output.
        *_lookup_buffers(rows, row_scratch_length(longest, order.longest)),
        np.empty(logistic.COLUMNS * (longest + LANES), dtype=np.float32),  # columns
        side_by_side,
        probabilities,
    )
    return probabilities[order.scored]


def _lookup_buffers(rows: TableRows, length: int) -> tuple[U64, U64, I64, I64]:
    """Return the arrays `recent`, `mixed`, `found` and `rows` of ps.kernels.example_rows.

    `recent` is the table's lasting cache of row numbers. `mixed` and `found` are scratch for lookups, and `rows` receives
    the row numbers of up to `length` IDs.
    """
    if rows.recent is None:
        rows.recent = np.zeros(RECENT, dtype=np.uint64)
    mixed = np.empty(lookup.RING + length, dtype=np.uint64)
    return rows.recent, mixed, np.empty(lookup.FOUND, np.int64), np.empty(length, np.int64)


def _max_example_length(examples: ExamplePush) -> int:
    return int(np.diff(examples.offsets).max(initial=0))


def _new_example_flags(examples: ExamplePush) -> U8:
    return _ALL_NEW if examples.is_new is None else as_kernel_input(examples.is_new.view(np.uint8))


def _values_or_empty(values: F32 | None) -> F32:
    return _NO_VALUES if values is None else as_kernel_input(values)
