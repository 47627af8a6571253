"""Apply the reads and steps of a user's own training loop to a shard (docs/design/open-tables.md#positions)."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import PositionGapError, ShapeError, StaleGenerationError
from trilith.ps.gradients import check_gradient
from trilith.ps.loop import LOOP, LoopFence, LoopStep, Position
from trilith.ps.messages import PulledWeights, Push, PushReceipt, RowGradients, StateUpdate
from trilith.ps.optimizers.initial_state import initial_state
from trilith.ps.stream import Span
from trilith.ps.table.checks import check_gradients

if TYPE_CHECKING:
    from trilith.ps.loop import LoopRead
    from trilith.ps.optimizers import Optimizer
    from trilith.ps.shard.shard import Shard
    from trilith.ps.table import Table

# A pseudo-partition whose owner is the shard's history.
_HISTORY = "@history"


def loop_position(shard: Shard) -> Position:
    return Position(shard.owners().get(_HISTORY, 0), shard.positions().get(LOOP, 0))


def fence_loop(shard: Shard, fence: LoopFence, least_step: int = 0) -> Position:
    """Adopt a fence unless the shard has a later one, and return the shard's position.

    least_step: The step to which the shard skips if it is behind, without changing a row.
    """
    if fence.token >= shard.owners().get(LOOP, 0):
        shard.set_owners({LOOP: fence.token, _HISTORY: fence.history})
        step = loop_position(shard).step
        if step < least_step:
            shard.push(Push((Span(LOOP, step, least_step),), 0, generation=fence.token))
    return loop_position(shard)


def read_rows(shard: Shard, read: LoopRead) -> PulledWeights:
    """Return rows and their kinds, without side effects.

    Raises StaleGenerationError in another history, PositionGapError at another step, or UnknownTableError.
    """
    if read.position is not None:
        step = _step_in_history(shard, read.position.history)
        if step != read.position.step:
            raise PositionGapError(LOOP, step, read.position.step, read.position.step)

    rows = {}
    row_kinds = {}
    for name, fids in read.fids.items():
        table = shard.table(name)
        clock_s = table.clock_s
        table.advance_clock(read.time_s)
        try:
            rows[name], row_kinds[name] = table.pull_with_kinds(fids)
        finally:
            table.set_clock(clock_s)
    return PulledWeights(rows, row_kinds=row_kinds)


def apply_step(shard: Shard, step: LoopStep, token: int) -> PushReceipt:
    """Apply a step under the writer's fencing token, unless the shard has it already. Deleted IDs get no rows.

    Raises the errors of Shard.push(), and then changes no row.
    """
    history, number = step.position
    # Shard.push() would accept any step as the first one.
    reached = _step_in_history(shard, history)
    if number > reached:
        raise PositionGapError(LOOP, reached, number, number + 1)

    if missing := {*step.rows, *step.assigned} - step.optimizers.keys():
        raise ShapeError(f"table {min(missing)!r}: a step needs the settings of its optimizer")
    for name, optimizer in step.optimizers.items():
        shard.table(name).set_hyperparameters(optimizer)
    rows = {name: _without_deleted(shard, name, part) for name, part in step.rows.items()}
    assigned = {name: _checked_rows(shard, name, part) for name, part in step.assigned.items()}

    # The push creates the assigned rows, so that they count toward the capacity and can get names.
    created = {name: StateUpdate.for_ttl_renewal(part.fids) for name, part in assigned.items()}
    receipt = shard.push(
        Push(
            (Span(LOOP, number, number + 1),),
            step.event_ts_us,
            token,
            rows,
            state={**step.state, **created},
            examples=step.examples,
        )
    )
    if receipt.applied:
        for name, part in assigned.items():
            _overwrite(shard.table(name), part, step.optimizers[name])
    return receipt


def _step_in_history(shard: Shard, history: int) -> int:
    """Return the shard's step. Raises StaleGenerationError if the shard is in another history."""
    position = loop_position(shard)
    if position.history != history:
        raise StaleGenerationError(_HISTORY, position.history, history)
    return position.step


def _without_deleted(shard: Shard, name: str, gradients: RowGradients) -> RowGradients:
    is_deleted = shard.is_forgotten(gradients.fids)
    if not is_deleted.any():
        return gradients
    check_gradients(shard.table(name).pushed_widths, gradients)
    arrays = {field.name: getattr(gradients, field.name) for field in fields(gradients)}
    kept = {key: array[~is_deleted] for key, array in arrays.items() if array is not None}
    return replace(gradients, **kept)


def _checked_rows(shard: Shard, name: str, assigned: StateUpdate) -> StateUpdate:
    """Return assigned rows without those of deleted IDs. Raises ShapeError or NonFiniteGradientError."""
    width = shard.table(name).pushed_widths.gradients
    if assigned.rows.shape != (assigned.fids.size, width):
        raise ShapeError(f"table {name!r}: an assigned row needs {width} weights")
    check_gradient(f"the assigned rows of table {name!r}", assigned.rows)

    is_kept = ~shard.is_forgotten(assigned.fids)
    return StateUpdate(assigned.fids[is_kept], assigned.rows[is_kept])


def _overwrite(table: Table, assigned: StateUpdate, optimizer: Optimizer) -> None:
    """Replace the weights of those IDs that have a row, and reset their optimizer state."""
    has_row = table.contains(assigned.fids)
    weights = assigned.rows[has_row]
    seen_s = np.full(len(weights), table.clock_s, np.uint32)
    table.upsert(assigned.fids[has_row], weights, initial_state(optimizer, weights), seen_s)
