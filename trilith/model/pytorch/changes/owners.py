"""Infer the features that each index of a module's variables belongs to (docs/design/pytorch.md#changes).

Each element of a tensor has a number, which operations such as cat and view only move. A computed element
gets a new number and a label: a bit set of the features, variables and operators that it stems from.
"""

from __future__ import annotations

import math
import re
from contextlib import nullcontext, suppress
from functools import cache, reduce
from operator import and_, or_
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.pytorch.changes.trace import tensors_in
from trilith.model.pytorch.module import import_torch

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.model.pytorch.changes.trace import Trace

_MOVES = re.compile(
    r"cat|stack|index(_select|_put)?|gather|embedding|masked_select|repeat|flip|roll|clone|copy"
    r"|unsafe_(view|split.*)|constant_pad_nd|(un)?squeeze|t|transpose"
)
_MOVED_ARGUMENTS = ("self", "tensors", "weight", "src", "values")
# The label of an element that nothing has read, and the bit of values that depend on any input.
_UNREAD, _VARIES = -1, 1
# Of a large weight matrix, only this many whole rows and columns are labeled.
_LINES, _LARGE = 8, 1 << 14


class Owners:
    """The labels of a trace's variables.

    axes: The label of each index along each axis, for the variables that the trace reads.
    results: The number of the first tensor that each of them is used for, in the order of use.
    """

    def __init__(self, trace: Trace, bits: Mapping[str, int], features: int) -> None:
        """bits: The bit of each name, from 2 up. features: All bits that stand for features."""
        self._trace, self._bits, self._features = trace, bits, features
        self._torch, self._names = import_torch(), [*trace.variables]
        # The elements of variables have negative numbers, which count down from -1.
        self._starts = np.cumsum([0, *map(math.prod, trace.variables.values())])
        self._variable_bits = np.array([bits[name] for name in self._names], object)
        self._labels, self._count = np.zeros(1, object), 1
        self._union = np.frompyfunc(cache(or_), 2, 1)  # equal labels share their memory
        self._numbers: dict[int, Any] = {}
        # An operand's numbers, those of its result, any other factor's labels, and the result's tensor.
        self._links: list[tuple[Any, Any, Any, int]] = []
        self._tensor_count = len(trace.inputs) + len(self._names)
        self.axes: dict[str, list[Any]] = {}
        self.results: dict[str, int] = {}

    def infer(self, inputs: Sequence[Any], variables: Mapping[str, Any]) -> None:
        """Label the values from the inputs forward, and then the variables from their results backward."""
        steps: list[Any] = []
        tensors = self._trace.replay(inputs, variables, lambda *step: steps.append(step))
        for tensor, (feature, _, _) in zip(tensors, self._trace.inputs, strict=False):
            numbers = self._allocate(tensor)
            self._labels[numbers] = self._bits[feature] | _VARIES
        for tensor, start in zip(tensors[len(inputs) :], self._starts[:-1], strict=False):
            numbers = ~self._torch.arange(start, start + tensor.numel(), dtype=self._torch.int32)
            self._numbers[id(tensor)] = numbers.view(tensor.shape)
        for operator, arguments, results in steps:
            # An unusual operator in the loss must not cost the labels of the prediction.
            with suppress(Exception) if self._tensor_count > self._trace.logits else nullcontext():
                self._follow(operator, arguments, results)
            self._tensor_count += len(results)
        uses = np.full(self._count, _UNREAD, object)
        for operand, result, factor, tensor in reversed(self._links):
            is_aside = result.size == 1 < operand.size or (uses[result] == _UNREAD).all()
            if is_aside and not any(label & _VARIES for label in self._labels[result].flat):
                continue  # a penalty on weights says nothing about their inputs
            later = np.where(uses[result] == _UNREAD, 0, uses[result])
            met = _common(self._union(self._labels[result], later) & self._features, operand.shape)
            for numbers, *parts in _samples(operand, met, factor):
                labels = self._union(*parts)
                if (is_variable := numbers < 0).any():
                    self._label_variables(~numbers[is_variable], labels[is_variable], tensor)
                if reduce(or_, self._read(numbers).flat) & (self._features | _VARIES) == _VARIES:
                    labels &= ~_shared(labels)  # a mix of features belongs to none of them
                np.bitwise_and.at(uses, numbers.clip(0), labels)
        self.results = dict(sorted(self.results.items(), key=lambda item: item[1]))

    def _follow(self, operator: Any, arguments: dict[str, Any], results: list[Any]) -> None:
        name = operator.__name__.partition(".")[0].strip("_")
        if operator.is_view or _MOVES.fullmatch(name):
            moved = {k: self._numbers_of(v) for k, v in arguments.items() if k in _MOVED_ARGUMENTS}
            kept = {k: v for k, v in arguments.items() if k not in ("value", "accumulate")}
            numbers = tensors_in(operator(**kept | moved))
            self._numbers.update(zip(map(id, results), numbers, strict=True))
            return
        given = [] if re.search("^new_|_like$", name) else tensors_in([*arguments.values()])
        operands = [self._numbers_of(tensor).numpy() for tensor in given if tensor.numel()]
        if operator.__name__.partition(".")[0].endswith("_"):  # it overwrites its operand
            operands = [operand.copy() for operand in operands]
        for tensor in results[:1] if re.search("norm|attention", name) else results:
            result = self._allocate(tensor)
            if operands and result.size:
                self._compute(name, [*operands], result, arguments.get("dim"))

    def _compute(self, name: str, operands: list[Any], result: Any, dim: Any) -> None:
        """Label a result. A product has the features of all factors, and a sum those that its terms share."""
        links, first = list[Any](), operands[0]
        if name == "convolution" and operands[1][0].size == first.shape[1]:  # a kernel of size 1
            image, kernel, *bias = (x.reshape(*x.shape[:2], -1) for x in operands)
            name, operands = "mm", [*bias, kernel[..., 0], image]
            result = result.reshape(*result.shape[:2], -1)
        if name == "mv":
            name, operands, result = "mm", [first, operands[1][:, None]], result[:, None]
        if name.endswith("mm") and len(operands) > 1:
            right, left = operands.pop()[..., None, :, :], operands.pop()[..., None]
            for operand, other in ((left, right), (right, left)):
                factor = _common(self._read(other), operand.shape)
                links.append((operand, result[..., None, :], factor))
        if "batch_norm" in name:
            operands[1:] = [x.reshape(-1, *[1] * (result.ndim - 2)) for x in operands[1:]]
        if dim not in (None, []) and result.ndim < first.ndim:
            result = np.expand_dims(result, dim)
        for operand in operands:
            sizes = zip(operand.shape[::-1], result.shape[::-1], strict=False)
            if all(a == b or 1 in (a, b) for a, b in sizes):
                links.append((operand, result, 0))
            else:  # each element of the result may read all of the operand
                links.append((operand.reshape(-1), result[..., None], 0))
        terms = [
            np.broadcast_to(_common(self._read(x), y.shape), y.shape).ravel() for x, y, _ in links
        ]
        labels = reduce(self._union, terms, self._bits[f"{name}()"])
        if name in ("add", "sub") and (shared := [s for s in map(_shared, terms) if s & _VARIES]):
            labels &= ~((reduce(or_, shared) ^ reduce(and_, shared)) & self._features)
        self._labels[result.ravel()] = labels
        self._links += [(np.atleast_1d(x), y, f, self._tensor_count) for x, y, f in links]

    def _numbers_of(self, value: Any) -> Any:
        if isinstance(value, list):
            return [*map(self._numbers_of, value)]
        if id(value) not in self._numbers:
            self._numbers[id(value)] = self._torch.zeros_like(value, dtype=self._torch.int32)
        return self._numbers[id(value)]

    def _allocate(self, tensor: Any) -> Any:
        """Give new numbers to the elements of a tensor, also in its views, and return them."""
        numbers = self._count + self._torch.arange(tensor.numel()).view(tensor.shape)
        self._count += tensor.numel()
        if self._count > len(self._labels):
            self._labels = np.append(self._labels, np.zeros(self._count, object))
        self._numbers_of(tensor).copy_(numbers)
        return np.atleast_1d(numbers.numpy())

    def _read(self, numbers: Any) -> Any:
        """Return the labels of these elements, in a shape that broadcasts to theirs."""
        numbers = np.atleast_1d(numbers.flat[0] if _is_large_variable(numbers) else numbers)
        labels, is_variable = self._labels[numbers.clip(0)], numbers < 0
        variables = self._starts.searchsorted(~numbers[is_variable], "right") - 1
        labels[is_variable] = self._variable_bits[variables]
        return labels

    def _label_variables(self, elements: Any, labels: Any, tensor: int) -> None:
        variables = self._starts.searchsorted(elements, "right") - 1
        for variable in np.unique(variables):
            name, is_own = self._names[variable], variables == variable
            shape = self._trace.variables[name] or [1]
            axes = self.axes.setdefault(name, [np.full(size, _UNREAD, object) for size in shape])
            indexes = np.unravel_index(elements[is_own] - self._starts[variable], shape)
            for axis, index in zip(axes, indexes, strict=True):
                np.bitwise_and.at(axis, index, labels[is_own])
            self.results[name] = tensor


def _shared(labels: Any) -> int:
    return int(np.bitwise_and.reduce(labels.ravel()))


def _common(labels: Any, shape: Sequence[int]) -> Any:
    """Intersect labels along the axes in which `shape` is broadcast."""
    for axis in range(-labels.ndim, 0):
        if -axis > len(shape) or shape[axis] == 1:
            labels = np.bitwise_and.reduce(labels, axis, keepdims=True)
    return labels.reshape(labels.shape[-len(shape) :])


def _is_large_variable(numbers: Any) -> bool:
    return bool(numbers.size > _LARGE and numbers.max() < 0)


def _samples(numbers: Any, *labels: Any) -> list[Any]:
    """Broadcast labels to their elements. Of a large variable, return a few slices along its two longest axes."""
    arrays = np.broadcast_arrays(numbers, *labels)
    if not _is_large_variable(numbers) or numbers.ndim == 1:
        return [arrays]
    moved = ([x.swapaxes(0, axis) for x in arrays] for axis in np.argsort(numbers.shape)[-2:])
    return [[x[np.linspace(0, len(x) - 1, _LINES, dtype=int)] for x in views] for views in moved]
