"""The record of a PyTorch module's operations that each checkpoint holds (docs/design/pytorch.md#changes)."""

from __future__ import annotations

import json
import zlib
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from trilith.model.models.pytorch.changes.checksum import Checksum

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from numpy.typing import NDArray

# The batch size of every trace. The shapes in stored steps contain it, so it cannot change.
EXAMPLES = 5

type Shape = tuple[int, ...]
type InputKind = Literal["signed", "flag", "positive", "sequence", "lengths", "weights"]
# A buffer's initial values are all equal, are drawn at random, only look random, or follow some other rule.
type BufferOrigin = Literal["filled", "random", "irregular", "computed"]


class VariableName(NamedTuple):
    """The parts of a name such as `module.mlp.0.weight`, without the prefixes of torch.compile.

    That name has the kind "module", the layer ("mlp", "0") and the attribute "weight". Buffers have another kind.
    """

    kind: str
    layer: tuple[str, ...]
    attribute: str

    @classmethod
    def parse(cls, name: str) -> VariableName:
        kind, *layer, attribute = (word for word in name.split(".") if word != "_orig_mod")
        return cls(kind, tuple(layer), attribute)


class Input(NamedTuple):
    """One input tensor. A sequence has two or three: its embeddings, its lengths and any weights.

    shape: The shape of one example. For lengths, it holds the least and the greatest length instead.
    """

    feature: str
    kind: InputKind
    shape: Shape


@dataclass(frozen=True)
class Reference:
    """An argument that is an input, a variable or the result of an earlier step."""

    number: int


@dataclass(frozen=True)
class TorchName:
    """An argument that is a dtype, a device, a layout or a memory format, such as `float32`."""

    name: str


@dataclass(frozen=True)
class Constant:
    """An argument that is any other tensor, such as a mask.

    values: A number or nested lists. A tensor that is too large to record has the number 1.
    buffer: The dense variable that stores it, if it is a persistent buffer. `values` are then the initial ones.
    checksum: Stands in for the values of any other large tensor.
    """

    values: float | list[Any]
    dtype: str
    shape: Shape
    buffer: str = ""
    checksum: Checksum | None = None

    @property
    def has_values(self) -> bool:
        """Whether `values` suffices to rebuild the tensor. Large and complex tensors have only a placeholder."""
        is_scalar = not self.shape and not self.dtype.startswith("complex")
        return isinstance(self.values, list) or is_scalar or 0 in self.shape


type Argument = Reference | TorchName | Constant | float | str | list[Argument] | None


class Step(NamedTuple):
    """One call of an operator, such as `aten.addmm.default`."""

    operator: str
    args: list[Argument]
    kwargs: dict[str, Argument]

    def flat_arguments(self) -> Iterator[Argument]:
        return _flatten([*self.args, *self.kwargs.values()])


class Buffer(NamedTuple):
    """A persistent buffer with the checksum of its initial values.

    has_bytes: Whether a second dense variable stores its bytes, because float32 cannot hold its values exactly.
    """

    shape: Shape
    dtype: str
    origin: BufferOrigin
    checksum: Checksum
    has_bytes: bool

    def is_initial(self, values: NDArray[Any]) -> bool:
        return self.checksum.matches(Checksum.of(values))

    def is_edited(self, stored: Buffer) -> bool:
        """Return whether the code gives the buffer other values than before. Another random draw does not count."""
        if (self.shape, self.has_bytes) != (stored.shape, stored.has_bytes):
            return True
        is_random = "random" in (self.origin, stored.origin)
        return not (is_random or self.checksum.matches(stored.checksum))


class Part(NamedTuple):
    """A run of indexes that belong to one feature, or to none."""

    feature: str | None
    size: int


class DeclaredAxis(NamedTuple):
    """An entry of a module's `feature_axes`."""

    axis: int
    parts: list[Part]


@dataclass(frozen=True)
class Trace:
    """The operations of one small batch: the prediction, and then any towers and loss.

    Tensors are numbered in order: the inputs, the variables, and then the results of each step.

    variables: The shapes of the parameters and running statistics, by the name of their dense variable.
    steps: Empty if the module cannot be traced.
    logits: The number of the output tensor.
    declared: The module's `feature_axes`, by variable.
    is_approximate: The module's `approximate_changes`.

    Earlier releases did not record the following details.

    torch_version: The release of PyTorch that ran the module.
    buffers: All persistent buffers, of which some are also among the variables.
    loss_start: The index of the first step that only training runs.
    read_tensors, read_buffers: The tensors whose values the prediction reads outside of the steps.
    failure: The error that prevented tracing, if any.
    omissions: The errors that ended the tracing of a tower or of the loss.
    never_zero: The features whose zeros are replaced before the first step (ModuleSpec).
    """

    inputs: Sequence[Input]
    variables: Mapping[str, Shape]
    steps: Sequence[Step]
    logits: int
    declared: Mapping[str, list[DeclaredAxis]]
    is_approximate: bool = False
    torch_version: str = ""
    buffers: Mapping[str, Buffer] = field(default_factory=dict)
    loss_start: int | None = None
    read_tensors: Sequence[int] = ()
    read_buffers: Sequence[str] = ()
    failure: str = ""
    omissions: Sequence[str] = ()
    never_zero: Sequence[str] = ()

    @classmethod
    def decode(cls, data: bytes) -> Trace:
        """Read the result of encode(), also that of an earlier release."""
        stream = zlib.decompressobj()
        operations = json.loads(stream.decompress(data))
        inputs, variables, steps, logits, declared, is_approximate = operations

        trace = cls(
            inputs=[Input(feature, kind, tuple(shape)) for feature, kind, shape in inputs],
            variables={name: tuple(shape) for name, shape in variables.items()},
            steps=[_decode_step(*step) for step in steps],
            logits=logits,
            declared={name: _decode_axes(axes) for name, axes in declared.items()},
            is_approximate=is_approximate,
        )
        if not stream.unused_data:
            return trace

        details = json.loads(zlib.decompress(stream.unused_data))
        return replace(
            trace,
            torch_version=details["torch_version"],
            buffers={name: _decode_buffer(entry) for name, entry in details["buffers"].items()},
            loss_start=details["loss_start"],
            read_tensors=details["read_tensors"],
            read_buffers=details["read_buffers"],
            failure=details["failure"],
            omissions=details["omissions"],
            never_zero=details.get("never_zero", ()),
        )

    def encode(self) -> bytes:
        """Return two compressed JSON documents. Earlier releases wrote and read only the first."""
        operations = [
            self.inputs,
            self.variables,
            self.steps,
            self.logits,
            self.declared,
            self.is_approximate,
        ]
        details = {
            "torch_version": self.torch_version,
            "buffers": self.buffers,
            "loss_start": self.loss_start,
            "read_tensors": self.read_tensors,
            "read_buffers": self.read_buffers,
            "failure": self.failure,
            "omissions": self.omissions,
        }
        if self.never_zero:
            details["never_zero"] = self.never_zero
        return _compress(operations) + _compress(details)

    @property
    def has_details(self) -> bool:
        """Whether the trace has the fields from `torch_version` on, which earlier releases did not record."""
        return bool(self.torch_version)

    @cached_property
    def linear_step(self) -> int:
        """The index of the step that stands for `x.linear`. It is the first to create a vector of zeros."""
        zeros: tuple[str, list[Argument]] = ("aten.zeros.default", [[EXAMPLES]])
        return [(step.operator, step.args) for step in self.steps].index(zeros)

    @cached_property
    def constant_buffers(self) -> list[str]:
        """The buffers that the steps hold as constants."""
        return [name for name in self.buffers if name not in self.variables]

    @cached_property
    def shapes(self) -> dict[str, Shape]:
        """The shapes of all parameters and buffers."""
        constants = {name: self.buffers[name].shape for name in self.constant_buffers}
        return {**self.variables, **constants}

    @cached_property
    def first_reads(self) -> dict[str, int]:
        """The index of the first step that reads each parameter and buffer, in that order."""
        indexes: dict[str, int] = {}
        for index, step in enumerate(self.steps):
            for name in filter(None, map(self.name_of, step.flat_arguments())):
                indexes.setdefault(name, index)
        return indexes

    @cached_property
    def _variables_by_number(self) -> dict[int, str]:
        return dict(enumerate(self.variables, start=len(self.inputs)))

    def describe_failure(self) -> str:
        """Return why the trace has no steps."""
        if self.failure:
            return f"the module's operations cannot be traced ({self.failure})"
        return (
            "the store has no trace of the previous module. Train once with the previous job file and code, "
            "which saves one"
        )

    def name_of(self, argument: Argument) -> str:
        """Return the name of the parameter or buffer that an argument is, or ""."""
        if isinstance(argument, Reference):
            return self._variables_by_number.get(argument.number, "")
        return argument.buffer if isinstance(argument, Constant) else ""

    def in_order_of_use(self, names: Collection[str]) -> list[str]:
        """Sort parameters and buffers by their first read. Unread ones come last."""
        unread = [name for name in names if name not in self.first_reads]
        return [name for name in self.first_reads if name in names] + unread

    def first_operator(self, name: str) -> str:
        """Return the operator that first reads a parameter or buffer, or ""."""
        return self.steps[self.first_reads[name]].operator if name in self.first_reads else ""

    def may_serve(self, name: str) -> bool:
        """Return False if only the loss reads a variable. An unread one may be in a branch that was not traced."""
        if self.loss_start is None or name not in self.first_reads:
            return True
        return self.first_reads[name] < self.loss_start

    def constants(self) -> list[Constant]:
        """Return the constant arguments of all steps, in order."""
        arguments = (argument for step in self.steps for argument in step.flat_arguments())
        return [argument for argument in arguments if isinstance(argument, Constant)]

    def with_arguments(self, convert: Callable[[Argument], Argument]) -> Trace:
        """Return the trace after applying a function to the flat arguments of all steps, in order."""

        def visit(argument: Argument) -> Argument:
            return [*map(visit, argument)] if isinstance(argument, list) else convert(argument)

        steps = [
            Step(operator, [*map(visit, args)], {key: visit(kwargs[key]) for key in kwargs})
            for operator, args, kwargs in self.steps
        ]
        return replace(self, steps=steps)

    def with_variables(self, buffers: Collection[str]) -> Trace:
        """Return an equivalent trace in which these buffers are variables instead of constants."""
        added = [name for name in self.constant_buffers if name in buffers]
        # The added variables take the numbers after the present ones, so the numbers of all results shift up.
        first_result = len(self.inputs) + len(self.variables)

        def renumber(number: int) -> int:
            return number + len(added) if number >= first_result else number

        def convert(argument: Argument) -> Argument:
            if isinstance(argument, Constant) and argument.buffer in added:
                return Reference(first_result + added.index(argument.buffer))
            if isinstance(argument, Reference):
                return Reference(renumber(argument.number))
            return argument

        return replace(
            self.with_arguments(convert),
            variables={name: self.shapes[name] for name in (*self.variables, *added)},
            logits=renumber(self.logits),
            read_tensors=[*map(renumber, self.read_tensors)],
        )

    def with_feature_names(self, rename: Callable[[str], str]) -> Trace:
        """Return the same trace with other names for its features."""

        def rename_parts(parts: list[Part]) -> list[Part]:
            return [Part(feature and rename(feature), size) for feature, size in parts]

        inputs = [entry._replace(feature=rename(entry.feature)) for entry in self.inputs]
        declared = {
            name: [DeclaredAxis(axis, rename_parts(parts)) for axis, parts in axes]
            for name, axes in self.declared.items()
        }
        return replace(self, inputs=inputs, declared=declared)


def describe_error(error: Exception) -> str:
    """Return an error's type and the first line of its message."""
    first_line = str(error).partition("\n")[0]
    return f"{type(error).__name__}: {first_line}"


def _flatten(arguments: Iterable[Argument]) -> Iterator[Argument]:
    for argument in arguments:
        if isinstance(argument, list):
            yield from _flatten(argument)
        else:
            yield argument


def _compress(document: object) -> bytes:
    return zlib.compress(json.dumps(document, default=_encode_argument).encode())


def _encode_argument(argument: Reference | TorchName | Constant) -> dict[str, object]:
    if isinstance(argument, Reference):
        return {"tensor": argument.number}
    if isinstance(argument, TorchName):
        return {"torch": argument.name}
    return {
        "values": argument.values,
        "dtype": TorchName(argument.dtype),
        "shape": argument.shape,
        "buffer": argument.buffer,
        "checksum": argument.checksum,
    }


def _decode_argument(value: Any) -> Argument:
    match value:
        case {"tensor": number}:
            return Reference(number)
        case {"torch": name}:
            return TorchName(name)
        case {"values": values, "dtype": {"torch": dtype}, "shape": shape}:
            checksum = Checksum(*value["checksum"]) if value.get("checksum") else None
            return Constant(values, dtype, tuple(shape), value.get("buffer", ""), checksum)
        case list():
            return [_decode_argument(item) for item in value]
        case int() | float() | str() | None:
            return value
    raise ValueError(f"a trace has the unknown argument {value!r}")


def _decode_step(operator: str, args: list[object], kwargs: dict[str, object]) -> Step:
    return Step(
        operator,
        [_decode_argument(value) for value in args],
        {key: _decode_argument(value) for key, value in kwargs.items()},
    )


def _decode_axes(axes: list[Any]) -> list[DeclaredAxis]:
    return [DeclaredAxis(axis, [Part(*part) for part in parts]) for axis, parts in axes]


def _decode_buffer(entry: list[Any]) -> Buffer:
    shape, dtype, origin, checksum, has_bytes = entry
    return Buffer(tuple(shape), dtype, origin, Checksum(*checksum), has_bytes)
