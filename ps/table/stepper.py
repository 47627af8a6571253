"""Predict and train on single examples, with a kernel call that is prepared once."""

from __future__ import annotations

import inspect
import math
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.direct import compiled_for
from trilith.ps.kernels.examples import learn_examples
from trilith.ps.table.examples import kalman_kernel_args

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.ps.dense.spec import DenseSpec
    from trilith.ps.messages import ExamplePush
    from trilith.ps.table.examples import KalmanState
    from trilith.ps.table.table import Table

# The position of each of the kernel's arguments.
_POSITION = {
    name: position for position, name in enumerate(inspect.signature(learn_examples).parameters)
}


class ExampleStepper:
    """Runs Table.train_examples() with the Kalman optimizer for one example that the caller overwrites.

    The caller writes valid values into the fids, inputs and labels of `example` before each call. The stepper
    must not be used after the table has sealed or forgotten its changes.
    """

    def __init__(
        self,
        table: Table,
        example: ExamplePush,
        variable: tuple[DenseSpec, F32, F32],
        kalman_state: KalmanState,
    ) -> None:
        table.check_examples(example)
        self._table = table
        self._fids = example.fids

        rows = table.rows
        self._train_args, _ = kalman_kernel_args(
            rows, example, variable, kalman_state, now_s=0, salt=0
        )
        self._kernel = compiled_for(learn_examples, self._train_args)
        self._prediction = self._train_args[_POSITION["probabilities"]]
        # The kernel writes each ID's row number here, or -1 if the ID has no row.
        self._found_rows = self._train_args[_POSITION["rows"]][: example.fids.size]

        # The step ~0 means "only predict example 0" (ps.table.slate_steps).
        self._predict_args = self._train_args.copy()
        self._predict_args[_POSITION["steps"]] = np.array([~0])
        self._predict_args[_POSITION["creates_rows"]] = False

        # The most rows that one step can free.
        self._removals = rows.max_removals(example.fids.size)
        # No event time is negative, so the first step sets the clocks.
        self._now_s = -1

    def predict(self) -> float | None:
        """Return the example's prediction without any side effect, or None if it is not finite or an ID has no row."""
        self._kernel(*self._predict_args)
        prediction = float(self._prediction[0])
        has_all_rows = -1 not in self._found_rows.tolist()
        return prediction if has_all_rows and math.isfinite(prediction) else None

    def train_one(self, now_s: int, salt: int) -> float:
        """Train on the example, and return its prediction before that. Raises TableFullError."""
        table = self._table
        rows = self._table.rows
        arguments = self._train_args
        if now_s != self._now_s:
            table.advance_clock(now_s)
            table.admission.advance_clock(table.clock_s)
            self._now_s = now_s
            arguments[_POSITION["now_s"]] = table.clock_s

        table.grow_filter()
        rows.free_capacity_for(self._fids)
        if self._removals:
            arguments[_POSITION["removed"]] = rows.reserve_removals(self._removals)

        arguments[_POSITION["salt"]] = salt
        arguments[_POSITION["policies"]] = rows.admission_policies()
        arguments[_POSITION["epoch"]] = rows.epoch
        self._kernel(*arguments)
        return float(self._prediction[0])
