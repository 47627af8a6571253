"""Record a PyTorch module's operations, and replay them without its code (docs/design/pytorch.md#changes)."""

from __future__ import annotations

import json
import re
import sys
import zlib
from contextlib import nullcontext, suppress
from functools import cache
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.model.model import BUFFER
from trilith.model.pytorch.inputs import ModuleItems
from trilith.model.pytorch.loss import loss_arguments
from trilith.model.pytorch.module import import_torch, persistent_buffers, seeded_rng

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from trilith.model.pytorch.module import ModuleSpec

# The lengths of the traced examples' sequences. They are short, so that they fit after `last` changes.
_LENGTHS = (3, 1, 2, 3, 2)
# Every checkpoint holds the trace, so larger constants are recorded as ones.
_MOST_FLOATS, _MOST_INDEXES = 1 << 12, 1 << 17
# A trace comes from a store. Of the ATen operators that return tensors, only from_file does I/O.
_OPERATOR = re.compile(r"aten\.(?!from_file)\w+\.(?!__)\w+")


class Trace(NamedTuple):
    """The operations of one prediction. Tensors are numbered: inputs, variables, then each step's results.

    inputs: The feature, kind of values and shape per example of each input. variables: Their shapes by name.
    steps: Each operator's name, arguments and keyword arguments. Empty if the module cannot be traced.
    logits: The number of the output. declared, is_approximate: The module's declarations.
    """

    inputs: list[Any]
    variables: dict[str, list[int]]
    steps: list[Any]
    logits: int
    declared: dict[str, Any]
    is_approximate: bool

    @classmethod
    def decode(cls, data: bytes) -> Trace:
        return cls(*json.loads(zlib.decompress(data)))

    def encode(self) -> bytes:
        return zlib.compress(json.dumps(self).encode())

    def sample_inputs(self, silent: Collection[str] = ()) -> list[Any]:
        """Return random inputs, with zeros for the `silent` features."""
        return [_sample_input(*entry, is_silent=entry[0] in silent) for entry in self.inputs]

    def replay(
        self,
        inputs: Sequence[Any],
        variables: Mapping[str, Any],
        observe: Callable[[Any, dict[str, Any], list[Any]], None] | None = None,
    ) -> list[Any]:
        """Return all tensors. `observe` gets each operator, its arguments by name, and its results."""
        torch = import_torch()
        tensors = [*map(torch.tensor, inputs)]
        tensors += [torch.from_numpy(variables[name]) for name in self.variables]

        def decode(value: Any) -> Any:
            match value:
                case {"tensor": number}:
                    return tensors[number]
                case {"torch": "cpu"}:
                    return torch.device("cpu")
                case {"torch": name} if not callable(constant := vars(torch)[name]):
                    return constant
                case {"values": values, "dtype": dtype, "shape": shape}:
                    return torch.tensor(values, dtype=decode(dtype)).expand(shape).contiguous()
            return [*map(decode, value)] if isinstance(value, list) else value

        for name, args, kwargs in self.steps:
            operator: Any = _OPERATOR.fullmatch(name) and attrgetter(name)(torch.ops)
            if not operator or "Tensor" not in str(operator._schema).rpartition("->")[2]:  # noqa: SLF001
                raise ValueError(f"{name} is not one of PyTorch's own tensor operations")
            given = decode(args)
            named = {key: decode(value) for key, value in kwargs.items()}
            try:
                with torch.no_grad():
                    tensors += (results := tensors_in(operator(*given, **named)))
            except (RuntimeError, IndexError):
                if len(tensors) > self.logits:  # a loss may have taken a branch for other values
                    break
                raise
            if observe:
                keys = (argument.name for argument in operator._schema.arguments)  # noqa: SLF001
                observe(operator, dict(zip(keys, given, strict=False)) | named, results)
        return tensors


def tensors_in(value: Any) -> list[Any]:
    """Return the tensors in nested lists and tuples."""
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in tensors_in(item)]
    return [value] if hasattr(value, "shape") else []


def _sample_input(feature: str, kind: str, shape: Sequence[int], *, is_silent: bool = False) -> Any:
    """Return random values of an input, which do not depend on the other features or on a sequence's `last`."""
    if kind == "lengths":  # in place of a shape, it has the least and the greatest length
        return np.minimum(_LENGTHS, shape[0] if is_silent else shape[1])
    rng = np.random.default_rng([*feature.encode()])
    values: Any = np.moveaxis(rng.uniform(-1, 1, (*shape, len(_LENGTHS))), -1, 0)
    if kind in ("sequence", "weights"):
        values[np.arange(shape[0]) >= np.array(_LENGTHS)[:, None]] = 0
    values = {"flag": values > 0, "positive": 1 + values, "weights": abs(values)}.get(kind, values)
    return np.array(values * (not is_silent), np.float32, order="C")


@cache
def record_trace(spec: ModuleSpec) -> bytes:
    """Return a module's encoded Trace. Raises ModelOptionsError."""
    torch, module, shapes = import_torch(), spec.create_module(), spec.shapes
    inputs = [(name, "signed", [shapes.dims[name]]) for name in shapes.ids]
    fixed = set(shapes.numbers) - set(spec.layout.normalised)
    for name in spec.layout.dense_slices:
        kind = "signed" if name not in fixed else "flag" if spec.has_indexes else "positive"
        inputs.append((name, kind, [shapes.vectors.get(name, 1)]))
    ids, end = len(shapes.ids), len(inputs)
    for name, last in shapes.histories.items():
        limits = [int(name in spec.never_empty), last]
        inputs += [(name, "sequence", [last, shapes.dims[name]]), (name, "lengths", limits)]
    inputs += [(name, "weights", [shapes.histories[name]]) for name in spec.weighted]
    state = dict(module.named_parameters("module"))
    for name, buffer in persistent_buffers(module).items():
        if spec.has_own_statistics or "running_" in name:  # the others are constants
            state[BUFFER + name] = buffer
    state = {name: t for name, t in state.items() if t.numel() and t.is_floating_point()}
    given = [torch.from_numpy(_sample_input(*entry)) for entry in inputs]

    def predict() -> Any:
        empty = torch.zeros(len(_LENGTHS), 0)
        flat, dense = (torch.cat([empty, *part], 1) for part in (given[:ids], given[ids:end]))
        tensors = [flat, torch.zeros(len(_LENGTHS)), dense, *given[end:]]
        logits = spec.logits(module, tensors)
        for tower in ("query_vectors", "item_vectors"):
            with suppress(Exception):  # they are optional, and have their own checks
                getattr(module, tower)(spec.inputs(tensors))
        if spec.has_loss and not spec.has_own_statistics:  # some layers may run only in training
            with suppress(Exception):
                _run_loss(spec, module, tensors)
        return logits

    steps, logits = list[Any](), 0
    # A module that cannot be traced still trains. A change of its features is then rejected.
    with suppress(Exception), seeded_rng(0), torch.no_grad():
        steps, logits = _record_steps(predict, [*given, *state.values()])
    variables = {name: [*tensor.shape] for name, tensor in state.items()}
    declared: dict[str, Any] = {}
    with spec.translate_errors("has invalid feature_axes"):
        for (key, axis), parts in getattr(module, "feature_axes", {}).items():
            name = BUFFER + key if BUFFER + key in state else f"module.{key}"
            if sum(size for _, size in parts) != (extent := variables[name][axis]):
                raise ValueError(f"the sizes for axis {axis} of {key} must add up to {extent}")
            if unknown := {part for part, _ in parts} - {None, *(entry[0] for entry in inputs)}:
                raise ValueError(f"{min(unknown)} is not a feature; use None for other values")
            declared.setdefault(name, []).append([axis, [(f, int(size)) for f, size in parts]])
    is_approximate = bool(getattr(module, "approximate_changes", False))
    return Trace(inputs, variables, steps, logits, declared, is_approximate).encode()


def _run_loss(spec: ModuleSpec, module: Any, tensors: list[Any]) -> None:
    """Call loss() in training mode, but without dropout or batch statistics. The examples are also the sampled items."""
    for layer in module.modules():
        layer.training = bool([*layer.children()])
    scores, extras = spec.outputs(module, tensors)
    ones, ids = scores.new_ones(scores.shape), import_torch().arange(len(scores))
    histories = {name: ids[:, None].repeat(1, n) for name, n in spec.shapes.histories.items()}
    items = ModuleItems(ids, histories, ids, -ones[:, 0], lambda: spec.inputs(tensors))
    offered = {"extras": extras, "weights": ones, "slates": 0 * ids, "items": items}
    module.loss(scores, ones, **{key: offered[key] for key in loss_arguments(type(module)) or ()})


def _record_steps(run: Callable[[], Any], tensors: list[Any]) -> tuple[list[Any], int]:
    """Return the operations of run() on the given tensors, and the number of its result."""
    torch, steps = import_torch(), []
    numbers = {id(tensor): number for number, tensor in enumerate(tensors)}
    base: Any = torch.utils._python_dispatch.TorchDispatchMode  # noqa: SLF001

    def encode(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return [*map(encode, value)]
        if isinstance(value, int | float | str | None):
            return value
        if not torch.is_tensor(value):
            return {"torch": str(value).removeprefix("torch.")}
        if id(value) in numbers:
            return {"tensor": numbers[id(value)]}
        most = _MOST_FLOATS if value.is_floating_point() else _MOST_INDEXES
        values = value.tolist() if 0 < value.numel() <= most else 1
        return {"values": values, "dtype": encode(value.dtype), "shape": value.shape}

    class Recorder(base):  # type: ignore[misc]
        # Otherwise, the first operation imports the compiler, which takes seconds.
        _should_skip_dynamo = classmethod(lambda _: False)

        def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
            kwargs = kwargs or {}
            step = [str(func), encode(args), {k: encode(v) for k, v in kwargs.items()}]
            result = func(*args, **kwargs)
            if tensors_in(result):
                steps.append(step)
            for tensor in tensors_in(result):
                numbers[id(tensor)] = len(tensors)
                tensors.append(tensor)
            return result

    may_compile = "torch._dynamo" in sys.modules
    with torch.compiler.set_stance("force_eager") if may_compile else nullcontext(), Recorder():
        return steps, numbers[id(run())]
