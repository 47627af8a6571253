"""The record of a PyTorch module's operations that each checkpoint holds (docs/design/pytorch.md#changes)."""

from __future__ import annotations

import json
import zlib
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

Shape: TypeAlias = tuple[int, ...]
InputKind: TypeAlias = Literal["signed", "flag", "positive", "sequence", "lengths", "weights"]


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
    """

    values: float | list[Any]
    dtype: str
    shape: Shape


Argument: TypeAlias = "Reference | TorchName | Constant | float | str | list[Argument] | None"


class Step(NamedTuple):
    """One call of an operator, such as `aten.addmm.default`."""

    operator: str
    args: list[Argument]
    kwargs: dict[str, Argument]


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
    failure: The error that prevented tracing, if any.
    omissions: The errors that ended the tracing of a tower or of the loss.
    """

    inputs: Sequence[Input]
    variables: Mapping[str, Shape]
    steps: Sequence[Step]
    logits: int
    declared: Mapping[str, list[DeclaredAxis]]
    is_approximate: bool = False
    failure: str = ""
    omissions: Sequence[str] = ()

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
        return replace(trace, failure=details["failure"], omissions=details["omissions"])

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
        details = {"failure": self.failure, "omissions": self.omissions}
        return _compress(operations) + _compress(details)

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


def is_same_trace(stored: bytes, job: bytes) -> bool:
    """Return whether two encoded traces have the same inputs, variables and operations."""
    return bool(stored) and zlib.decompress(stored) == zlib.decompress(job)


def describe_error(error: Exception) -> str:
    """Return an error's type and the first line of its message."""
    first_line = str(error).partition("\n")[0]
    return f"{type(error).__name__}: {first_line}"


def _compress(document: object) -> bytes:
    return zlib.compress(json.dumps(document, default=_encode_argument).encode())


def _encode_argument(argument: Reference | TorchName | Constant) -> dict[str, object]:
    if isinstance(argument, Reference):
        return {"tensor": argument.number}
    if isinstance(argument, TorchName):
        return {"torch": argument.name}
    return {"values": argument.values, "dtype": TorchName(argument.dtype), "shape": argument.shape}


def _decode_argument(value: Any) -> Argument:
    match value:
        case {"tensor": number}:
            return Reference(number)
        case {"torch": name}:
            return TorchName(name)
        case {"values": values, "dtype": {"torch": dtype}, "shape": shape}:
            return Constant(values, dtype, tuple(shape))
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
