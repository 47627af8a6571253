"""Run the steps of a trace, without the module's code."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from trilith.model.models.pytorch.changes.operators import argument_names, find_operator, tensors_in
from trilith.model.models.pytorch.changes.trace import Constant, Reference, TorchName
from trilith.model.models.pytorch.module import import_torch

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from numpy.typing import NDArray

    from trilith.model.models.pytorch.changes.operators import Operator, Tensor
    from trilith.model.models.pytorch.changes.trace import Argument, Trace


class Call(NamedTuple):
    """A step that has run. `number` is the number of its first result in the trace."""

    operator: Operator
    arguments: dict[str, Any]
    results: list[Tensor]
    number: int

    @property
    def name(self) -> str:
        """The operator's name, which is `add` for both `aten.add.Tensor` and `aten.add_.Scalar`."""
        return str(self.operator).split(".")[1].strip("_")

    @property
    def is_in_place(self) -> bool:
        return str(self.operator).split(".")[1].endswith("_")

    @property
    def operands(self) -> list[Tensor]:
        """The tensors whose values the operator reads."""
        reads_only_shapes = self.name.startswith("new_") or self.name.endswith("_like")
        return [] if reads_only_shapes else tensors_in([*self.arguments.values()])


def run_trace(
    trace: Trace,
    inputs: Sequence[Tensor],
    weights: Mapping[str, NDArray[Any]],
    observe: Callable[[Call], None] | None = None,
    *,
    substitutes: Mapping[int, Tensor] | None = None,
    ends_at_logits: bool = False,
) -> list[Tensor]:
    """Return all tensors of a trace, by number. The steps may modify the inputs and the weights.

    weights: The values of the variables, and of any buffers that should not have their recorded values.
    observe: Is called after each step.
    substitutes: Tensors that replace the results of some steps, by the step's index.
    ends_at_logits: Whether to skip the towers and the loss.

    Raises any exception of an operator. After the logits, a RuntimeError or IndexError only ends the list early.
    """
    torch = import_torch()
    tensors = [*inputs, *(torch.from_numpy(weights[name]) for name in trace.variables)]

    for index, step in enumerate(trace.steps):
        has_logits = len(tensors) > trace.logits
        if has_logits and ends_at_logits:
            break

        operator = find_operator(step.operator)
        args = [_evaluate(value, tensors, weights) for value in step.args]
        kwargs = {key: _evaluate(value, tensors, weights) for key, value in step.kwargs.items()}
        try:
            with torch.no_grad():
                results = tensors_in(operator(*args, **kwargs))
        except RuntimeError, IndexError:
            if has_logits:  # a loss may have taken a branch for other values
                break
            raise

        if substitutes and index in substitutes:
            results = [substitutes[index]]
        if observe:
            arguments = dict(zip(argument_names(operator), args, strict=False)) | kwargs
            observe(Call(operator, arguments, results, len(tensors)))
        tensors += results
    return tensors


def _evaluate(
    argument: Argument, tensors: Sequence[Tensor], weights: Mapping[str, NDArray[Any]]
) -> object:
    match argument:
        case Reference(number):
            return tensors[number]
        case TorchName(name):
            return _torch_constant(name)
        case Constant(buffer=name) if name in weights:
            return import_torch().from_numpy(weights[name])
        case Constant(values, dtype, shape):
            tensor = import_torch().tensor(values, dtype=_torch_constant(dtype))
            return tensor.expand(shape).contiguous()
        case list():
            return [_evaluate(item, tensors, weights) for item in argument]
    return argument


def _torch_constant(name: str) -> object:
    torch = import_torch()
    if name == "cpu":
        return torch.device(name)

    constant = vars(torch).get(name)
    if not isinstance(constant, torch.dtype | torch.layout | torch.memory_format):
        raise TypeError(f"{name} is not a dtype, a layout or a memory format")
    return constant
