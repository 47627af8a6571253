"""Record the trace of a PyTorch module.

A trace lists the ATen operations (*steps*) that the module runs on a few synthetic examples. Its tensors are numbered
in order: the inputs, the variables, and the results of each step. It also lists the tensors whose values Python code
*reads*, as in an `if`, because other values might have led to other steps.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

from trilith.base.module_calls import describes_module
from trilith.model.model import BUFFER
from trilith.model.models.pytorch.changes.buffer_origins import (
    describe_buffers,
    find_buffers,
    mark_random_buffers,
)
from trilith.model.models.pytorch.changes.checksum import Checksum
from trilith.model.models.pytorch.changes.examples import example_inputs
from trilith.model.models.pytorch.changes.operators import (
    intercept_operators,
    tensors_in,
)
from trilith.model.models.pytorch.changes.trace import (
    EXAMPLES,
    Constant,
    DeclaredAxis,
    Input,
    Part,
    Reference,
    Step,
    TorchName,
    Trace,
    VariableName,
    describe_error,
)
from trilith.model.models.pytorch.inputs import ModuleItems
from trilith.model.models.pytorch.loss import loss_arguments
from trilith.model.models.pytorch.module import (
    import_torch,
    intercept_calls,
    memory_of,
    persistent_buffers,
    seeded_rng,
    uncompiled,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.model.models.pytorch.changes.operators import Module, Operator, Tensor
    from trilith.model.models.pytorch.changes.trace import Argument, InputKind, Shape
    from trilith.model.models.pytorch.module import ModuleSpec

# Every checkpoint holds the trace, so the values of larger constants are left out.
_MOST_FLOATS = 1 << 12
# Indexes decide which feature a weight reads. This many cover all pairs of 360 features.
_MOST_INDEXES = 1 << 17
# These methods give a tensor's values to Python without calling an operator.
_READING_METHODS = ("tolist", "numpy", "__array__", "__dlpack__")


@describes_module
@cache
def record_trace(spec: ModuleSpec) -> bytes:
    """Return a module's encoded Trace. Raises ModelOptionsError."""
    module = spec.create_module()
    inputs = describe_inputs(spec)
    variables = _find_variables(spec, module)
    shapes = {name: tuple(tensor.shape) for name, tensor in variables.items()}
    buffer_shapes = {name: tuple(tensor.shape) for name, tensor in find_buffers(module).items()}

    with spec.translate_errors("has invalid feature_axes"):
        declared = _declared_axes(module, inputs, shapes | buffer_shapes)

    trace = Trace(
        inputs=inputs,
        variables=shapes,
        steps=[],
        logits=0,
        declared=declared,
        is_approximate=bool(getattr(module, "approximate_changes", False)),
        torch_version=str(import_torch().__version__).partition("+")[0],
        buffers=describe_buffers(module),
        never_zero=spec.never_zero,
    )
    try:
        trace = replace(trace, buffers=mark_random_buffers(spec, trace.buffers))
        trace = _with_steps(trace, spec, module, variables)
    except Exception as error:  # noqa: BLE001  # a module that cannot be traced still trains
        trace = replace(trace, failure=describe_error(error))
    return trace.encode()


def describe_inputs(spec: ModuleSpec) -> list[Input]:
    """List a module's inputs: IDs, numbers and vectors, sequences, and the weights of sequences."""
    shapes = spec.shapes
    inputs = [Input(name, "signed", (shapes.dims[name],)) for name in shapes.ids]

    for name in spec.layout.dense_slices:
        kind: InputKind = "signed"
        if name in shapes.numbers and name not in spec.layout.normalised:
            kind = "flag" if spec.has_indexes else "positive"
        inputs.append(Input(name, kind, (shapes.vectors.get(name, 1),)))

    for name, last in shapes.histories.items():
        # `last` is the greatest length of the sequence. An input of lengths has their bounds in place of a shape.
        least = int(name in spec.never_empty)
        inputs.append(Input(name, "sequence", (last, shapes.dims[name])))
        inputs.append(Input(name, "lengths", (least, last)))

    return inputs + [Input(name, "weights", (shapes.histories[name],)) for name in spec.weighted]


def _find_variables(spec: ModuleSpec, module: Module) -> dict[str, Tensor]:
    """Return the tensors that training may change, by the name of their dense variable."""
    tensors = dict(module.named_parameters("module"))
    for name, buffer in persistent_buffers(module).items():
        if spec.has_own_statistics or "running_" in name:
            tensors[BUFFER + name] = buffer
    return {
        name: tensor
        for name, tensor in tensors.items()
        if tensor.numel() and tensor.is_floating_point()
    }


def _declared_axes(
    module: Module, inputs: Sequence[Input], shapes: Mapping[str, Shape]
) -> dict[str, list[DeclaredAxis]]:
    """Validate the module's optional `feature_axes`, and return them by variable."""
    features = {entry.feature for entry in inputs}
    names = {VariableName.parse(name): name for name in shapes}
    declared: dict[str, list[DeclaredAxis]] = {}

    for (key, axis), pairs in getattr(module, "feature_axes", {}).items():
        parameter = names.get(VariableName.parse(f"module.{key}"))
        name = parameter or names.get(VariableName.parse(BUFFER + key))
        if name is None:
            raise ValueError(f"{key} is not a parameter or a persistent buffer")
        parts = [Part(feature, int(size)) for feature, size in pairs]

        extent = shapes[name][axis]
        if sum(part.size for part in parts) != extent:
            raise ValueError(f"the sizes for axis {axis} of {key} must add up to {extent}")
        if unknown := {part.feature for part in parts if part.feature is not None} - features:
            raise ValueError(f"{min(unknown)} is not a feature; use None for other values")
        declared.setdefault(name, []).append(DeclaredAxis(axis, parts))
    return declared


def _with_steps(
    trace: Trace, spec: ModuleSpec, module: Module, variables: Mapping[str, Tensor]
) -> Trace:
    """Run the module, its towers and its loss, and add their operations to the trace."""
    inputs = example_inputs(trace.inputs)
    recorder = _Recorder([*inputs, *variables.values()], find_buffers(module))

    with seeded_rng(0), import_torch().no_grad(), intercept_operators(recorder.record):
        tensors = _join_inputs(spec, inputs)
        with intercept_calls(recorder.watch):
            logits = spec.logits(module, tensors)
        read_tensors = sorted(recorder.read_tensors)
        read_buffers = sorted(recorder.read_buffers)

        omissions = _run_towers(spec, module, tensors)
        loss_start = len(recorder.steps)
        omissions += _run_loss(spec, module, tensors)

    return replace(
        trace,
        steps=recorder.steps,
        logits=recorder.number_of(logits),
        loss_start=loss_start,
        read_tensors=read_tensors,
        read_buffers=read_buffers,
        omissions=omissions,
    )


def _join_inputs(spec: ModuleSpec, inputs: Sequence[Tensor]) -> list[Tensor]:
    """Convert the tensors of single features to ModuleSpec's list. These are the first steps of every trace."""
    torch = import_torch()
    ids_end = len(spec.shapes.ids)
    dense_end = ids_end + len(spec.layout.dense_slices)

    empty = torch.zeros(EXAMPLES, 0)
    flat = torch.cat([empty, *inputs[:ids_end]], 1)
    dense = torch.cat([empty, *inputs[ids_end:dense_end]], 1)
    linear = torch.zeros(EXAMPLES)  # see Trace.linear_step
    return [flat, linear, dense, *inputs[dense_end:]]


def _run_towers(spec: ModuleSpec, module: Module, tensors: list[Tensor]) -> list[str]:
    """Call the optional methods for retrieval, and describe their errors."""
    errors = []
    for name in ("query_vectors", "item_vectors"):
        if tower := getattr(module, name, None):
            try:
                tower(spec.inputs(tensors))
            except Exception as error:  # noqa: BLE001  # a job that uses the towers checks them
                errors.append(f"{name}() cannot be traced ({describe_error(error)})")
    return errors


def _run_loss(spec: ModuleSpec, module: Module, tensors: list[Tensor]) -> list[str]:
    """Call any loss(), because some layers may run only in training, and describe its error."""
    if not spec.has_loss or spec.has_own_statistics:
        return []

    # Only layers with sublayers enter training mode. Dropout and batch norm have none, so they stay in eval() mode.
    for layer in module.modules():
        layer.training = bool([*layer.children()])
    try:
        _call_loss(spec, module, tensors)
    except Exception as error:  # noqa: BLE001  # the trace of the prediction is still valid
        return [f"loss() cannot be traced ({describe_error(error)})"]
    return []


def _call_loss(spec: ModuleSpec, module: Module, tensors: list[Tensor]) -> None:
    """Call loss() with labels and weights of 1, and all examples in one slate. It gets the keywords that it accepts."""
    logits, extras = spec.outputs(module, tensors)
    ones = logits.new_ones(logits.shape)

    # The examples are also the sampled items.
    ids = import_torch().arange(EXAMPLES)
    histories = {name: ids[:, None].repeat(1, last) for name, last in spec.shapes.histories.items()}
    items = ModuleItems(ids, histories, ids, -ones[:, 0], lambda: spec.inputs(tensors))

    offered = {"extras": extras, "weights": ones, "slates": 0 * ids, "items": items}
    accepted = loss_arguments(type(uncompiled(module))) or ()
    module.loss(logits, ones, **{key: offered[key] for key in accepted})


class _Recorder:
    """Collects steps, and numbers their results. See Trace for the attributes."""

    def __init__(self, tensors: Sequence[Tensor], buffers: Mapping[str, Tensor]) -> None:
        self.steps: list[Step] = []
        self.read_tensors: set[int] = set()
        self.read_buffers: set[str] = set()
        self._is_checking_range = False

        self._buffers = buffers
        self._buffer_names = {id(tensor): name for name, tensor in buffers.items()}
        # The list keeps the tensors alive, so that no id() is used twice.
        self._tensors: list[Tensor] = []
        # These map an id() to the tensor's latest number, and an address to the first tensor with that memory.
        self._numbers: dict[int, int] = {}
        self._numbers_by_memory: dict[int, int] = {}
        for tensor in tensors:
            self._add_tensor(tensor)

    def number_of(self, tensor: Tensor) -> int:
        return self._numbers[id(tensor)]

    def watch(
        self, function: Callable[..., object], args: Sequence[object], kwargs: dict[str, object]
    ) -> object:
        """Run one of PyTorch's Python functions, and note if it reads a tensor's values."""
        if function.__name__ in _READING_METHODS:
            self._note_read(args[0])

        # Given the number of classes, one_hot() reads values only to reject invalid ones.
        if function.__name__ == "one_hot":
            classes = args[1] if len(args) > 1 else kwargs.get("num_classes", -1)
            self._is_checking_range = classes != -1  # -1 makes one_hot() infer the number
        try:
            return function(*args, **kwargs)
        finally:
            self._is_checking_range = False

    def record(
        self, operator: Operator, args: Sequence[object], kwargs: dict[str, object]
    ) -> object:
        """Run an operator, and add a step if it returns tensors."""
        step = Step(
            str(operator),
            [self._describe(value) for value in args],
            {key: self._describe(value) for key, value in kwargs.items()},
        )
        output = operator(*args, **kwargs)

        results = tensors_in(output)
        if results:
            self.steps.append(step)
        elif isinstance(output, int | float | complex) and not self._is_checking_range:
            # The operator gives Python a number, as item() does.
            for tensor in tensors_in(args):
                self._note_read(tensor)

        for tensor in results:
            self._add_tensor(tensor)
        return output

    def _describe(self, value: object) -> Argument:
        if isinstance(value, list | tuple):
            return [self._describe(item) for item in value]
        if isinstance(value, int | float | str | None):
            return value
        if id(value) in self._numbers:
            return Reference(self.number_of(value))
        if import_torch().is_tensor(value):
            return self._describe_constant(value)
        return TorchName(str(value).removeprefix("torch."))

    def _describe_constant(self, tensor: Tensor) -> Constant:
        dtype = str(tensor.dtype).removeprefix("torch.")
        shape = tuple(tensor.shape)
        buffer = self._buffer_names.get(id(tensor), "")
        if not buffer:
            self._note_read(tensor)  # the module may have kept a view of its weights

        limit = _MOST_FLOATS if tensor.is_floating_point() else _MOST_INDEXES
        if 0 < tensor.numel() <= limit and not tensor.is_complex():
            return Constant(tensor.tolist(), dtype, shape, buffer)
        # The value 1 is a placeholder. A buffer needs no checksum here, because Trace.buffers has one.
        return Constant(1, dtype, shape, buffer, None if buffer else _checksum(tensor))

    def _note_read(self, tensor: Tensor) -> None:
        """Note the first numbered tensor and any buffer that share this tensor's memory."""
        memory = memory_of(tensor)
        if not memory:
            return

        for name, buffer in self._buffers.items():
            if memory_of(buffer) == memory:
                self.read_buffers.add(name)
        if memory in self._numbers_by_memory:
            self.read_tensors.add(self._numbers_by_memory[memory])

    def _add_tensor(self, tensor: Tensor) -> None:
        self._numbers[id(tensor)] = len(self._tensors)
        self._numbers_by_memory.setdefault(memory_of(tensor), len(self._tensors))
        self._tensors.append(tensor)


def _checksum(tensor: Tensor) -> Checksum:
    if tensor.layout != import_torch().strided:
        tensor = tensor.to_sparse_coo().coalesce().values()
    if tensor.is_floating_point():  # NumPy lacks bfloat16
        tensor = tensor.float()
    return Checksum.of(tensor.numpy(force=True))
