"""Predict real examples with a stored trace, after the module's code has changed (docs/design/pytorch.md#replay).

A trace lists the module's operations (*steps*) for exactly EXAMPLES examples, so a replay splits its batch into
*groups* of that size. The trace records the linear term as a step that creates zeros, and a replay substitutes the
real values for that step's result.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.base.errors import OperationalError
from trilith.base.module_calls import runs_module
from trilith.model.model import BUFFER, DenseShape
from trilith.model.models.pytorch.arrays import InputArrays
from trilith.model.models.pytorch.buffers import BYTES, buffer_shape, decode_buffer, has_values
from trilith.model.models.pytorch.changes.buffer_origins import is_batch_norm_buffer
from trilith.model.models.pytorch.changes.examples import example_inputs
from trilith.model.models.pytorch.changes.interpreter import run_trace
from trilith.model.models.pytorch.changes.operators import run_vectorized
from trilith.model.models.pytorch.changes.recording import describe_inputs
from trilith.model.models.pytorch.changes.replay_limits import find_obstacle
from trilith.model.models.pytorch.changes.trace import EXAMPLES, Trace, describe_error
from trilith.model.models.pytorch.module import import_torch, memory_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from numpy.typing import NDArray

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Gradients, Inputs
    from trilith.model.models.pytorch.changes.interpreter import Call
    from trilith.model.models.pytorch.changes.operators import Tensor
    from trilith.model.models.pytorch.changes.trace import Input, Shape, Step
    from trilith.model.models.pytorch.module import ModuleSpec

# A replay keeps all tensors of a chunk of examples. Larger chunks would be no faster.
_CHUNK_BYTES = 1 << 26


class ReplayError(OperationalError):
    """A trace cannot reproduce its module's predictions. The message gives the reason."""


class TracedModel:
    """A model that only predicts, with a module's stored trace. It imports none of the module's code."""

    def __init__(self, trace: bytes, spec: ModuleSpec, *, has_heads: bool) -> None:
        """`spec` needs only the stored layout, dim and labels. Raises ReplayError."""
        if not trace:
            raise ReplayError("the checkpoint has no trace of its module")
        self._trace = Trace.decode(trace)
        if not self._trace.steps:
            raise ReplayError(self._trace.describe_failure())
        if _value_shapes(self._trace.inputs) != _value_shapes(describe_inputs(spec)):
            raise ReplayError("the module was traced with other features")

        self._spec = spec
        self._has_heads = has_heads
        self._arrays = InputArrays(replace(spec, never_zero=tuple(self._trace.never_zero)))
        # A row has a linear weight, which starts at zero, and then an embedding.
        self.row_width = 1 + spec.dim
        self.leading_zeros = 1

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Return the module's dense variables. An earlier release's trace lacks those of constant buffers."""
        shapes = {}
        for name, shape in self._trace.shapes.items():
            if not name.startswith(BUFFER):
                shapes[name] = DenseShape(shape or (1,))
                continue

            size = math.prod(shape)
            shapes[name] = buffer_shape(1 + size)  # a marker precedes the values
            buffer = self._trace.buffers.get(name)
            if buffer and buffer.has_bytes:
                shapes[name + BYTES] = buffer_shape(size * np.dtype(buffer.dtype).itemsize)
        return shapes

    @runs_module
    def forward(self, inputs: Inputs) -> F32:
        """Return the logits that the module gave in eval() mode. Raises ReplayError."""
        logits = np.empty((0, self._spec.labels), np.float32)
        if len(inputs.numbers):
            replay = Replay(self._trace, self._spec, inputs.dense)
            chunks = self._arrays.chunks(inputs, replay.chunk_size)
            logits = np.concatenate([replay.predict(arrays) for arrays in chunks])
        return logits if self._has_heads else logits.reshape(-1)

    def backward(self, dlogits: F32) -> Gradients:
        del dlogits
        raise ReplayError("a trace cannot train")


class _Group(NamedTuple):
    """The arguments of run_trace() that differ between groups of examples."""

    inputs: list[Tensor]
    substitutes: dict[int, Tensor]


class Replay:
    """The steps of a trace's prediction, with trained weights.

    chunk_size: The number of examples that fit into memory at once.
    """

    def __init__(self, trace: Trace, spec: ModuleSpec, dense: Mapping[str, F32]) -> None:
        """Run the traced examples, to check that the steps hold for all others. Raises ReplayError."""
        self._torch = import_torch()
        self._spec = spec
        self._weights = _read_weights(trace, dense)
        self._can_vectorize = True

        calls: list[Call] = []
        try:
            inputs = example_inputs(trace.inputs)
            tensors = run_trace(trace, inputs, self._weights, calls.append, ends_at_logits=True)
            self._trace = replace(trace, steps=_vectorizable_steps(trace.steps, calls))
            obstacle = find_obstacle(self._trace, self._weights, tensors, calls)
        except Exception as error:
            raise _failed_replay(error) from error
        if obstacle:
            raise ReplayError(obstacle)

        # Later steps may write into these tensors, as in a recurrent layer, so each group needs its own.
        self._zeros = {
            index: call.results[0] for index, call in enumerate(calls) if call.name == "zeros"
        }

        # A group needs the memory of all tensors except the weights. Views have the same address, so they count once.
        sizes = {memory_of(tensor): tensor.untyped_storage().nbytes() for tensor in tensors}
        weight_addresses = {values.ctypes.data for values in self._weights.values()}
        group_bytes = sum(
            size for address, size in sizes.items() if address not in weight_addresses
        )
        self.chunk_size = EXAMPLES * max(1, _CHUNK_BYTES // group_bytes)

    def predict(self, arrays: Sequence[NDArray[Any]]) -> F32:
        """Return the logits, [n, labels], for ModuleSpec's list of inputs. Raises ReplayError."""
        try:
            groups = self._predict_groups(arrays)
        except Exception as error:
            raise _failed_replay(error) from error

        logits: F32 = groups.reshape(-1, self._spec.labels).numpy()
        return logits[: len(arrays[0])]

    def _predict_groups(self, arrays: Sequence[NDArray[Any]]) -> Tensor:
        # The steps need groups of the traced batch size. The first examples also fill the last group.
        size = len(arrays[0])
        groups = np.resize(np.arange(size), (math.ceil(size / EXAMPLES), EXAMPLES))

        if self._can_vectorize:
            try:
                return run_vectorized(self._run, self._gather(arrays, groups))
            except RuntimeError:  # for example, a step writes into a constant
                self._can_vectorize = False
        return self._torch.stack([self._run(self._gather(arrays, rows)) for rows in groups])

    def _gather(self, arrays: Sequence[NDArray[Any]], rows: I64) -> _Group:
        """Copy the inputs of one group of rows, or of several if `rows` is a matrix."""
        spec = self._spec
        selected = [self._torch.from_numpy(array[rows.ravel()]) for array in arrays]
        _embeddings, linear, _numbers, *sequences = selected

        # The trace has one input for each ID and numeric feature, while ModuleSpec's list joins them.
        names = [*spec.shapes.ids, *spec.layout.dense_slices]
        features = [spec.feature_arrays(selected, name)[0] for name in names]
        inputs = [tensor.unflatten(0, rows.shape) for tensor in (*features, *sequences)]

        substitutes = {
            index: tensor.new_zeros((*rows.shape[:-1], *tensor.shape))
            for index, tensor in self._zeros.items()
        }
        substitutes[self._trace.linear_step] = linear.view(rows.shape)
        return _Group(inputs, substitutes)

    def _run(self, group: _Group) -> Tensor:
        tensors = run_trace(self._trace, group.inputs, self._weights, substitutes=group.substitutes)
        return tensors[self._trace.logits]


def _vectorizable_steps(steps: Sequence[Step], calls: Sequence[Call]) -> list[Step]:
    """Return the steps that have run, with reshape() for each view() of memory that no step modifies.

    Vectorized attention gives its result other strides, for which a view() can fail.
    """
    writes = (call for call in calls if call.is_in_place or "out" in call.arguments)
    modified = {memory_of(call.results[0]) for call in writes}

    converted = []
    for step, call in zip(steps, calls, strict=False):
        is_view = step.operator == "aten.view.default"
        may_copy = is_view and memory_of(call.results[0]) not in modified
        converted.append(step._replace(operator="aten.reshape.default") if may_copy else step)
    return converted


def _read_weights(trace: Trace, dense: Mapping[str, F32]) -> dict[str, NDArray[Any]]:
    """Return copies of the stored parameters and buffers, because a step may modify them.

    A constant buffer without stored values is left out, so the steps use the values in the trace. Raises ReplayError.
    """
    for name in dense.keys() - trace.shapes.keys():
        is_own_buffer = name.startswith(BUFFER) and not is_batch_norm_buffer(name)
        if is_own_buffer and not trace.has_details and has_values(dense[name]):
            raise ReplayError(f"the trace has only the initial values of {name}")

    weights = {}
    for name, shape in trace.shapes.items():
        dtype = trace.buffers[name].dtype if name in trace.buffers else "float32"
        if not name.startswith(BUFFER):
            weights[name] = dense[name].astype(dtype).reshape(shape)
        elif has_values(dense[name]):
            weights[name] = decode_buffer(name, dense, dtype).reshape(shape)
        elif name in trace.variables:
            raise ReplayError(f"the checkpoint lacks the values of {name}")
    return weights


def _value_shapes(inputs: Sequence[Input]) -> list[tuple[str, Shape]]:
    """Return the properties of the inputs that do not depend on the module's startup checks."""
    return [(entry.feature, entry.shape) for entry in inputs if entry.kind != "lengths"]


def _failed_replay(error: Exception) -> ReplayError:
    return ReplayError(f"the module's operations cannot be replayed ({describe_error(error)})")
