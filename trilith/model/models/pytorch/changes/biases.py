"""Let the bias of a linear layer supply the constant that the layer got from removed inputs.

A trace is the recorded list of a module's operations. This module runs the stored trace with the removed features at
zero. If a removed input of a layer is then the same for all examples, its product with its weights joins the bias.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.module_calls import runs_module
from trilith.model.models.pytorch.changes.examples import example_inputs
from trilith.model.models.pytorch.changes.interpreter import run_trace

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.base.arrays import F32, I64
    from trilith.model.models.pytorch.changes.interpreter import Call
    from trilith.model.models.pytorch.changes.trace import Trace


@runs_module
def bias_shifts(
    trace: Trace,
    silent: Collection[str],
    removed_inputs: Mapping[str, I64],
    stored: Mapping[str, F32],
) -> dict[str, F32]:
    """Return the values to add to stored biases.

    A feature of zeros can still give a layer a constant, such as the bias of that feature's own layer.

    silent: The removed features.
    removed_inputs: For each stored variable, the indexes along its last axis that belong to the removed features.
    stored: The stored weights. A variable that is reset may be missing.
    """
    weights = _copy_weights(trace, stored)
    for name, indexes in removed_inputs.items():
        if name.endswith("running_mean"):
            weights[name][indexes] = 0  # a normalized input is silent at its mean

    # The trace's tensors share memory with these arrays, so an address identifies a variable or its transpose.
    names_by_address = {values.ctypes.data: name for name, values in weights.items()}
    shifts = {}

    def observe(call: Call) -> None:
        # nn.Linear calls addmm(self=bias, mat1=inputs, mat2=weight.T).
        if call.arguments.keys() != {"self", "mat1", "mat2"}:
            return
        bias_name = names_by_address.get(call.arguments["self"].data_ptr(), "")
        weight_name = names_by_address.get(call.arguments["mat2"].data_ptr(), "")
        is_transposed = call.arguments["mat2"].stride(0) == 1

        if bias_name and weight_name in removed_inputs and is_transposed:
            columns = removed_inputs[weight_name]
            inputs = call.arguments["mat1"].numpy()[:, columns]
            is_constant = np.isclose(inputs, inputs[0]).all(0) & np.isfinite(inputs[0])
            constants = np.where(is_constant, inputs[0], 0)
            shifts[bias_name] = weights[weight_name][:, columns] @ constants

    try:
        run_trace(trace, example_inputs(trace.inputs, silent), weights, observe)
    except RuntimeError, IndexError:
        # A shape depends on the weights, as with routed experts. The later layers keep their biases.
        return shifts
    return shifts


def _copy_weights(trace: Trace, stored: Mapping[str, F32]) -> dict[str, F32]:
    """Return a copy of each of the trace's variables in its tensor's shape, with zeros if it is not stored."""
    weights = {}
    for name, shape in trace.variables.items():
        values = stored.get(name, np.zeros(shape, np.float32))
        # The values of a buffer are the end of its dense variable.
        weights[name] = values.ravel()[-math.prod(shape) :].reshape(shape).copy()
    return weights
