"""The state of a further kind of optimizer that steps a table, whose rows have space for only one kind."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.messages import RowGradients
from trilith.ps.optimizers.initial_state import initial_state
from trilith.torch import hinted

if TYPE_CHECKING:
    from trilith.base.arrays import F32, U64
    from trilith.ps.table import Table


@dataclass(slots=True)
class SpareState:
    """One optimizer's state, by key.

    table: A table without admission and expiry. Its weights are only scratch space for a step.
    steps: The number of steps that this kind of optimizer has taken.
    """

    table: Table
    steps: int

    def read(self, keys: U64, weights: F32) -> F32:
        """Return the state of some keys, float32[n, state_width]. A new key gets the initial state for its weights."""
        state = initial_state(self.table.spec.optimizer, weights)
        _, hints = hinted.pull_with_hints(self.table, keys)
        has_row = hints >= 0
        state[has_row] = hinted.view_state(self.table)[hints[has_row]]
        return state

    def write(self, keys: U64, weights: F32, state: F32) -> None:
        self.table.upsert(keys, weights, state, np.zeros(keys.size, np.uint32))

    def forget(self, keys: U64) -> None:
        self.table.remove(keys)
        self.table.drain_removals()

    def push(self, target: Table, total: hinted.GradientTotal) -> int:
        """Step the rows of `target` with this state, like hinted.push_with_hints()."""
        created_rows = hinted.push_without_step(target, total)

        weights, hints = hinted.pull_with_hints(target, total.keys)
        has_row = hints >= 0
        keys, _, grads, counts = total.select(has_row)
        weights = weights[has_row]

        self.write(keys, weights, self.read(keys, weights))
        self.table.push(RowGradients(keys, grads, counts), now_s=0)
        hinted.view_weights(target)[hints[has_row]] = self.table.pull(keys)
        return created_rows
