"""Find out whether a trace holds for other examples and weights than the traced ones."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.model.models.pytorch.changes.examples import LENGTHS, example_inputs
from trilith.model.models.pytorch.changes.interpreter import run_trace
from trilith.model.models.pytorch.changes.operators import tensors_in
from trilith.model.models.pytorch.checks import are_close
from trilith.model.models.pytorch.module import import_torch, memory_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from numpy.typing import NDArray

    from trilith.model.models.pytorch.changes.interpreter import Call
    from trilith.model.models.pytorch.changes.operators import Tensor
    from trilith.model.models.pytorch.changes.trace import Trace

_READS_VALUES = "the module reads a tensor's values in Python, as in an `if`, item() or tolist()"


def find_obstacle(
    trace: Trace,
    weights: Mapping[str, NDArray[Any]],
    tensors: Sequence[Tensor],
    calls: Sequence[Call],
) -> str:
    """Return why a trace may give wrong logits for real examples, or "".

    trace: Has only the steps of the prediction.
    tensors, calls: The results of running it on the traced examples with the stored `weights`.
    """
    for constant in trace.constants():
        if not (constant.has_values or constant.buffer in weights):
            return f"the module has a constant of shape {[*constant.shape]}, which is too large to record"

    varying = _varying_memory(trace, weights, tensors, calls)
    for call in calls:
        if any(memory_of(tensor) in varying for tensor in _shape_operands(call)):
            return f"the shapes of the module's tensors depend on their values, in {call.name}"

    read = [memory_of(tensors[number]) for number in trace.read_tensors]
    read += [weights[name].ctypes.data for name in trace.read_buffers if name in weights]
    if not varying.isdisjoint(read):
        return _READS_VALUES

    # Earlier releases did not record such reads, but they leave marks in the steps.
    if not trace.has_details and (_has_unused_scalar(calls, varying) or _cuts_padding(calls)):
        return _READS_VALUES

    return _READS_VALUES if _depends_on_order(trace, weights, tensors[trace.logits]) else ""


def _varying_memory(
    trace: Trace,
    weights: Mapping[str, NDArray[Any]],
    tensors: Sequence[Tensor],
    calls: Sequence[Call],
) -> set[int]:
    """Return the addresses of the tensors whose values may differ from those during tracing."""
    inputs = [*tensors[: len(trace.inputs)], *calls[trace.linear_step].results]
    varying = {memory_of(tensor) for tensor in inputs}

    for name, values in weights.items():
        if name in trace.variables or not trace.buffers[name].is_initial(values):
            varying.add(values.ctypes.data)

    for call in calls:
        if any(memory_of(tensor) in varying for tensor in call.operands):
            varying.update(memory_of(tensor) for tensor in call.results if tensor.numel())
    return varying


def _shape_operands(call: Call) -> list[Tensor]:
    """Return the operands whose values determine the shape of the result."""
    torch = import_torch()
    if call.name == "index":
        indexes = tensors_in(call.arguments["indices"])
        return [index for index in indexes if index.dtype in (torch.bool, torch.uint8)]
    if call.name == "masked_select":
        return [call.arguments["mask"]]

    is_dynamic = torch.Tag.dynamic_output_shape in call.operator.tags
    return call.operands if is_dynamic or call.name == "pack_padded_sequence" else []


def _has_unused_scalar(calls: Sequence[Call], varying: set[int]) -> bool:
    """Return whether a number was computed that no step reads, such as the condition of an `if`."""
    used = {id(tensor) for call in calls for tensor in call.operands}
    for call in calls:
        result = call.results[0]
        if result.numel() == 1 and memory_of(result) in varying and id(result) not in used:
            return True
    return False


def _cuts_padding(calls: Sequence[Call]) -> bool:
    """Return whether a step may cut sequences to the longest traced length."""
    # A batch of sequences has at least three axes: examples, positions and the embedding.
    return any(
        call.arguments.get("end") == max(LENGTHS) and call.results[0].ndim > 2
        for call in calls
        if call.name == "slice"
    )


def _depends_on_order(trace: Trace, weights: Mapping[str, NDArray[Any]], logits: Tensor) -> bool:
    """Return whether the steps contain values of single examples, which compiled code can read unseen."""
    # Rotating the examples must rotate the logits, unless a step has an example's value as a constant.
    rotated = [tensor.roll(1, 0) for tensor in example_inputs(trace.inputs)]
    return not are_close(logits.roll(1, 0), run_trace(trace, rotated, weights)[trace.logits])
