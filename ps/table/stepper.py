"""Predict and train on single examples, with a kernel call that is prepared once."""

from __future__ import annotations

import inspect
import math
from typing import TYPE_CHECKING, Any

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
_AT = {name: at for at, name in enumerate(inspect.signature(learn_examples).parameters)}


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
        beside: KalmanState,
    ) -> None:
        table.check_examples(example)
        self._table = table
        self._fids = example.fids
        rows = table.rows
        self._train_args: list[Any] = kalman_kernel_args(rows, example, variable, beside, 0, 0)[0]
        self._kernel = compiled_for(learn_examples, self._train_args)
        self._prediction = self._train_args[_AT["probabilities"]]
        self._found_rows = self._train_args[_AT["rows"]][: example.fids.size]
        # A step ~0 only predicts, and a table that seems full creates no row.
        self._predict_args = self._train_args.copy()
        self._predict_args[_AT["steps"]] = np.array([~0])
        self._predict_args[_AT["capacity_rows"]] = -1
        self._removals = rows.max_removals(example.fids.size)
        self._now_s = -1

    def predict(self) -> float | None:
        """Return the example's prediction without any side effect, or None if it is not finite or an ID has no row."""
        self._kernel(*self._predict_args)
        found = float(self._prediction[0])
        return found if math.isfinite(found) and -1 not in self._found_rows.tolist() else None

    def train_one(self, now_s: int, salt: int) -> float:
        """Train on the example, and return its prediction before that. Raises TableFullError."""
        table = self._table
        rows = self._table.rows
        arguments = self._train_args
        if now_s != self._now_s:
            table.advance_clock(now_s)
            table.admission.advance_clock(table.clock_s)
            self._now_s, arguments[_AT["now_s"]] = now_s, table.clock_s
        table.grow_filter()
        if rows.spec.on_full == "error":
            rows.free_capacity_for(self._fids)
        if self._removals:
            arguments[_AT["removed"]] = rows.reserve_removals(self._removals)
        arguments[_AT["salt"]], arguments[_AT["policies"]] = salt, rows.admission_policies()
        arguments[_AT["epoch"]] = rows.epoch
        self._kernel(*arguments)
        return float(self._prediction[0])
