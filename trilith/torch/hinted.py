"""Read and update a table with row hints, which save an SGD step its second hash lookup (docs/design/library.md#embeddings).

A key's hint is the row in which a read found it. It is negative if the key had no row.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.jit.direct import compiled_for
from trilith.ps.kernels.optimize import SGD
from trilith.ps.messages import RowGradients
from trilith.torch.kernels.rows import apply_sgd_to_rows, read_rows, sum_by_key
from trilith.torch.kernels.totals import add_at_places, number_keys

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import F32, I32, I64, U32, U64, Bool
    from trilith.ps.table import Table

# A sparse hash table avoids mispredicted branches, as long as it fits in the CPU's cache.
_BUCKETS_PER_KEY = 8
_MOST_SPARSE_BUCKETS = 1 << 16

_compiled: dict[object, Callable[..., Any]] = {}


class GradientTotal(NamedTuple):
    """Unique keys, with their row hints, summed float32[n, dim] gradients and numbers of occurrences."""

    keys: U64
    hints: I64
    grads: F32
    counts: U32

    def select(self, index: Bool | I64) -> GradientTotal:
        """Return copies of the rows that a mask or an array of positions selects."""
        return GradientTotal._make(column[index] for column in self)


def pull_with_hints(table: Table, keys: U64) -> tuple[F32, I64]:
    """Return the result of table.pull() for contiguous keys, and each key's row hint."""
    rows = table.rows
    weights = np.empty((keys.size, rows.layout.width), np.float32)
    hints = np.empty(keys.size, np.int64)
    out = weights.ravel()
    scratch = (np.empty_like(keys), np.empty_like(hints))
    _call_without_dispatch(
        read_rows, rows.reading, rows.layout, rows.policies, keys, out, hints, *scratch
    )
    return weights, hints


def view_weights(table: Table) -> F32:
    """Return the weights of all rows, float32[rows, width], as a view that hints index."""
    layout = table.rows.layout
    return _view_words(table)[:, layout.weights_at : layout.state_at]


def view_state(table: Table) -> F32:
    """Return the optimizer state of all rows, float32[rows, state_width], as a view that hints index."""
    layout = table.rows.layout
    return _view_words(table)[:, layout.state_at : layout.state_at + layout.state_width]


def view_last_seen(table: Table) -> U32:
    """Return the last-seen times of all rows, uint32[rows], as a view that hints index."""
    return _view_words(table).view(np.uint32)[:, table.rows.layout.last_seen_at]


def read_last_seen(table: Table, hints: I64) -> I64:
    """Return the last-seen time of each hint's row, or 0 if the hint is negative."""
    if not table.rows.used_rows:
        return np.zeros_like(hints)
    return view_last_seen(table)[hints].astype(np.int64) * (hints >= 0)


def _view_words(table: Table) -> F32:
    rows = table.rows
    return rows.arrays.words[: rows.used_rows * rows.layout.stride].reshape(-1, rows.layout.stride)


def _new_buckets(key_count: int) -> I32:
    """Return an empty hash table that this many keys fill at most to half. Its size is a power of two."""
    size = max(2 * key_count, min(_BUCKETS_PER_KEY * key_count, _MOST_SPARSE_BUCKETS))
    return np.zeros(1 << (size - 1).bit_length(), np.int32)


def deduplicate(keys: U64) -> tuple[U64, I64]:
    """Return the distinct keys of a flat array in order of first occurrence, and each key's index among them."""
    unique = np.empty(keys.size, np.uint64)
    places = np.empty(keys.size, np.int64)
    n_unique = _call_without_dispatch(
        number_keys, as_kernel_input(keys), _new_buckets(keys.size), unique, places
    )
    return unique[:n_unique], places


def sum_gradients(parts: Sequence[tuple[U64, I64, F32]]) -> GradientTotal:
    """Sum the gradients of equal keys into new arrays, in order of first occurrence.

    parts: The keys, row hints and float32[n, dim] gradients of at least one lookup.
    """
    n = sum(part[0].size for part in parts)
    width = parts[0][2].shape[1]
    buckets = _new_buckets(n)

    unique = np.empty(n, np.uint64)
    first_hints = np.empty(n, np.int64)
    sums = np.empty((n, width), np.float32)
    counts = np.empty(n, np.uint32)
    outputs = unique, first_hints, sums.ravel(), counts

    n_unique = 0
    for keys, hints, grads in parts:
        n_unique = _call_without_dispatch(
            sum_by_key, keys, hints, grads.ravel(), width, n_unique, buckets, *outputs
        )
    return GradientTotal(
        unique[:n_unique], first_hints[:n_unique], sums[:n_unique], counts[:n_unique]
    )


def add_gradient_totals(*totals: GradientTotal, scale: float = 1.0) -> GradientTotal:
    """Return the sum of some totals, with its keys in order of first occurrence. A total may repeat a key.

    scale: A factor for the gradients.
    """
    keys, places = deduplicate(np.concatenate([total.keys for total in totals]))
    return _add_at_places(totals, keys, places, scale)


def merge_totals(totals: Sequence[GradientTotal], scale: float) -> GradientTotal:
    """Return the sum of some totals like add_gradient_totals(), but sorted by key."""
    keys, places = deduplicate(np.concatenate([total.keys for total in totals]))

    order = np.argsort(keys)
    sorted_places = np.empty_like(order)
    sorted_places[order] = np.arange(order.size)
    return _add_at_places(totals, keys[order], sorted_places[places], scale)


def _add_at_places(
    totals: Sequence[GradientTotal], keys: U64, places: I64, scale: float
) -> GradientTotal:
    """Sum some totals by key. `places` has the index in `keys` of each row of each total."""
    width = totals[0].grads.shape[1]
    grads = np.zeros((keys.size, width), np.float32)
    counts = np.zeros(keys.size, np.uint32)

    begin = 0
    for total in totals:
        end = begin + total.keys.size
        rows = as_kernel_input(total.grads).ravel(), as_kernel_input(total.counts)
        _call_without_dispatch(
            add_at_places, places[begin:end], *rows, width, np.float32(scale), grads.ravel(), counts
        )
        begin = end

    # A key keeps its first hint, which the reversed order writes last.
    hints = np.empty(keys.size, np.int64)
    hints[places[::-1]] = np.concatenate([total.hints for total in totals])[::-1]
    return GradientTotal(keys, hints, grads, counts)


def subtract_gradient_total(total: GradientTotal, part: GradientTotal) -> GradientTotal:
    """Return what was added to `part` to give `total`, without the keys to which nothing was added."""
    order = np.argsort(total.keys)
    part_rows = order[np.searchsorted(total.keys, part.keys, sorter=order)]

    grads = total.grads.copy()
    counts = total.counts.copy()
    with np.errstate(invalid="ignore"):  # with loss scaling, both gradients can be infinite
        grads[part_rows] -= part.grads
    counts[part_rows] -= part.counts

    changed = (counts > 0) | grads.any(axis=1)
    return GradientTotal(total.keys, total.hints, grads, counts).select(changed)


def push_with_decay(
    table: Table,
    total: GradientTotal,
    l2: float,
    shrink: float,
    push: Callable[[Table, GradientTotal], int],
) -> int:
    """Apply a step with weight decay through `push`, and return the number of rows created.

    l2 * weights is added to the gradient, and shrink * weights is subtracted after the step. Unless both are 0, this
    steps every row of the table.
    """
    if not (l2 or shrink):
        return push(table, total)

    # Decay also applies to the rows without a gradient. They follow the others in `dense`, with a gradient of zero.
    stored = table.export().fids
    weights, hints = pull_with_hints(table, stored)
    dense = add_gradient_totals(
        total, GradientTotal(stored, hints, 0 * weights, np.zeros(stored.size, np.uint32))
    )
    weights, _ = pull_with_hints(table, dense.keys)

    idle_rows = dense.hints[total.keys.size :]
    last_seen = view_last_seen(table)[idle_rows]
    created = push(table, dense._replace(grads=dense.grads + np.float32(l2) * weights))
    view_last_seen(table)[idle_rows] = last_seen  # decay does not postpone expiry

    # Look the rows up again, because the push has created some. A key that was not admitted still has none.
    _, hints = pull_with_hints(table, dense.keys)
    has_row = hints >= 0
    view_weights(table)[hints[has_row]] -= shrink * weights[has_row]
    return created


def push_without_step(table: Table, total: GradientTotal) -> int:
    """Admit, create and renew rows like push_with_hints(), but change neither weights nor optimizer state."""
    rows = table.rows
    policies = rows.policies
    rows.policies = policies._replace(frozen=int(policies.slot_policy[0]))
    try:
        gradients = RowGradients(total.keys, total.grads, total.counts)
        return table.push(gradients, now_s=table.clock_s)[0]
    finally:
        rows.policies = policies


def push_with_hints(table: Table, total: GradientTotal) -> int:
    """Apply a step like table.push() at the table's current time. Return the number of rows created."""
    keys, hints, grads, counts = total
    rows = table.rows
    now_s = table.clock_s

    # The kernel updates rows through their hints, and lists the keys that it skips. Those take the ordinary path.
    if rows.policies.optimizer_kind == SGD:
        skipped = np.empty(keys.size, np.int64)
        parts = rows.reading, rows.layout, rows.policies
        n_skipped = _call_without_dispatch(
            apply_sgd_to_rows, *parts, keys, hints, grads.ravel(), rows.epoch, skipped
        )
        if not n_skipped:
            table.admission.advance_clock(now_s)  # as table.push() would
            return 0
        if n_skipped < keys.size:
            rest = skipped[:n_skipped]
            keys = keys[rest]
            grads = grads.take(rest, 0)
            counts = counts[rest]

    return table.push(RowGradients(keys, grads, counts), now_s=now_s)[0]


def _call_without_dispatch(kernel: Any, *arguments: object) -> Any:
    """Call a kernel without numba's dispatch. Arrays must be contiguous and have the declared types."""
    if kernel not in _compiled:
        _compiled[kernel] = compiled_for(kernel, arguments)
    return _compiled[kernel](*arguments)
