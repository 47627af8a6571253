"""Follow each element of a trace's tensors from the inputs forward (docs/design/pytorch.md#changes).

Each element has an ID. Operators such as cat and view only move elements, so running them on the IDs shows
where each element goes. Any other operator creates elements, whose owners follow from those of its operands.

Constants have the ID 0. The elements of variables count down from -1, and all others count up from 1.

A trace is the recorded list of a module's ATen operations. An element's *owners* are the features, variables and
operators that it stems from, as a bit set. They identify the element after an edit has changed its position.
- An input belongs to its feature, a weight to its variable, and a constant to nothing.
- A result belongs to its operator and to the owners of its operands. So `item * user` belongs to both features.
- A sum keeps only the features that its terms share. So `item + user` belongs to neither feature.
- The bit VARIES marks the elements that depend on an input. It distinguishes `item + user` from a bias.
"""

from __future__ import annotations

import math
import re
from functools import cache, reduce
from operator import and_, or_
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.model.models.pytorch.changes.examples import example_inputs
from trilith.model.models.pytorch.changes.interpreter import run_trace
from trilith.model.models.pytorch.changes.operators import tensors_in
from trilith.model.models.pytorch.changes.owner_sets import VARIES, intersect_to, intersection
from trilith.model.models.pytorch.changes.trace import describe_error
from trilith.model.models.pytorch.module import import_torch

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from numpy.typing import NDArray

    from trilith.base.arrays import F32, Bool
    from trilith.model.models.pytorch.changes.interpreter import Call
    from trilith.model.models.pytorch.changes.operators import Tensor
    from trilith.model.models.pytorch.changes.owner_sets import OwnerBits, OwnerSet, OwnerSets
    from trilith.model.models.pytorch.changes.trace import Trace

type ElementIds = NDArray[np.signedinteger[Any]]

# Apart from views, these operators only move the elements of the arguments below.
_MOVING_OPERATORS = re.compile(
    r"cat|stack|index(_select|_put)?|gather|embedding|masked_select|repeat|flip|roll|clone|copy"
    r"|unsafe_(view|split.*)|constant_pad_nd|(un)?squeeze|t|transpose"
)
_MOVED_ARGUMENTS = ("self", "tensors", "weight", "src", "values")
# These arguments would pad with a false ID, or add IDs up.
_OMITTED_ARGUMENTS = ("value", "accumulate")
# Sets are Python objects, so one set for each weight of a larger variable would be too slow.
_LARGE_VARIABLE = 1 << 14


class Link(NamedTuple):
    """One operand of a computation. Broadcasting pairs each of its elements with the results that read it.

    In a matrix product [n, k] @ [k, m], the operands have the shapes [n, k, 1] and [1, k, m], and the
    result has the shape [n, 1, m].

    factor: In a matrix product, the owners of the values that each element is multiplied by. Otherwise, 0.
    tensor: The number of the result in the trace.
    """

    operand: ElementIds
    result: ElementIds
    factor: OwnerSets | OwnerSet
    tensor: int


class VariableElements(NamedTuple):
    """The elements of an array of IDs that belong to one variable, and their indexes along each of its axes."""

    name: str
    mask: Bool
    indexes: tuple[ElementIds, ...]


class Flow:
    """The elements of a trace, their owners, and the links between them.

    links: In the order of the steps.
    logits: The IDs of the output, [examples, labels].
    count: The number of IDs that are not negative, which is also the next free ID.
    unite: A function that returns the elementwise union of two arrays of owner sets.
    omissions: The errors of operators after the prediction, whose links are missing.
    """

    def __init__(self, trace: Trace, weights: Mapping[str, F32], bits: OwnerBits) -> None:
        """Run a trace and follow its elements. Raises any exception of an operator."""
        self.trace = trace
        self.links: list[Link] = []
        self.count = 1
        self.omissions: list[str] = []
        # With the cache, equal sets share their memory.
        self.unite = np.frompyfunc(cache(or_), 2, 1)

        self._torch = import_torch()
        self._bits = bits
        # The owners of each ID that is not negative. Entry 0 is the empty set of the constants.
        self._owners: OwnerSets = np.zeros(1, object)
        # For the id() of each tensor, a tensor of the same shape with its elements' IDs.
        self._ids: dict[int, Tensor] = {}

        self._names = [*trace.variables]
        # With all variables laid end to end, each starts at this offset. Offset k has the ID ~k, which is -1 - k.
        self._starts = np.cumsum([0, *map(math.prod, trace.variables.values())])
        self._variable_sets = np.array([bits.one("variable", name) for name in self._names], object)

        calls: list[Call] = []
        tensors = run_trace(trace, example_inputs(trace.inputs), weights, calls.append)
        self._identify_inputs_and_variables(tensors)
        for call in calls:
            self._follow(call)
        self.logits: ElementIds = self._ids_of(tensors[trace.logits]).numpy()

    def owners_of(self, ids: ElementIds) -> OwnerSets:
        """Return the owners of these elements, in a shape that broadcasts to theirs."""
        # For speed, a large array of weights counts as one variable: that of its first element.
        ids = np.atleast_1d(ids.flat[0] if is_large_variable(ids) else ids)

        # Weights first get the empty set of ID 0, and then the set of their variable.
        owners: OwnerSets = self._owners[ids.clip(0)]
        is_variable = ids < 0
        owners[is_variable] = self._variable_sets[self._variable_numbers(ids[is_variable])]
        return owners

    def variables_among(self, ids: ElementIds) -> Iterator[VariableElements]:
        """Yield the variables that have some of these elements."""
        numbers = self._variable_numbers(ids)
        for number in np.unique(numbers[ids < 0]):
            name = self._names[number]
            mask = numbers == number
            offsets = ~ids[mask] - self._starts[number]
            indexes = np.unravel_index(offsets, self.trace.variables[name] or (1,))
            yield VariableElements(name, mask, indexes)

    def _variable_numbers(self, ids: ElementIds) -> ElementIds:
        """Return the position of each element's variable in the trace, or -1 for other elements."""
        return self._starts.searchsorted(~ids, "right") - 1

    def _identify_inputs_and_variables(self, tensors: Sequence[Tensor]) -> None:
        for tensor, entry in zip(tensors, self.trace.inputs, strict=False):
            ids = self._assign_new_ids(tensor)
            self._owners[ids] = self._bits.one("feature", entry.feature) | VARIES

        variables = tensors[len(self.trace.inputs) :]
        for tensor, start in zip(variables, self._starts[:-1], strict=False):
            offsets = self._torch.arange(start, start + tensor.numel(), dtype=self._torch.int32)
            self._ids[id(tensor)] = ~offsets.view(tensor.shape)

    def _follow(self, call: Call) -> None:
        try:
            if call.operator.is_view or _MOVING_OPERATORS.fullmatch(call.name):
                self._follow_move(call)
            else:
                self._follow_computation(call)
        except Exception as error:
            is_in_prediction = call.number <= self.trace.logits
            if is_in_prediction:
                raise
            # An unusual operator in the loss must not cost the owners of the prediction.
            self.omissions.append(f"{call.operator} cannot be traced ({describe_error(error)})")

    def _follow_move(self, call: Call) -> None:
        """Run the operator on IDs in place of values, which gives the IDs of its results."""
        arguments = {
            key: self._ids_of(value) if key in _MOVED_ARGUMENTS else value
            for key, value in call.arguments.items()
            if key not in _OMITTED_ARGUMENTS
        }
        moved_ids = tensors_in(call.operator(**arguments))
        for tensor, ids in zip(call.results, moved_ids, strict=True):
            self._ids[id(tensor)] = ids

    def _follow_computation(self, call: Call) -> None:
        """Give the results new IDs and owners, and link the operands to them."""
        operands = [self._ids_of(tensor).numpy() for tensor in call.operands if tensor.numel()]
        if call.is_in_place:  # the result's IDs will overwrite those of an operand
            operands = [operand.copy() for operand in operands]

        # The further results of these operators serve only the backward pass.
        has_one_output = "norm" in call.name or "attention" in call.name
        for tensor in call.results[:1] if has_one_output else call.results:
            result = self._assign_new_ids(tensor)
            if operands and result.size:
                computation = _align(call, operands, result)
                links = self._link(computation, call.number)
                self._owners[result.ravel()] = self._result_owners(computation.name, links)
                self.links += links

    def _link(self, computation: _Computation, tensor: int) -> list[Link]:
        """Return a link from each operand to the result, which has the number `tensor` in the trace."""
        name, operands, result = computation
        links = []

        # In mm, bmm, addmm and baddbmm, the last two operands are the matrices. Any earlier one is the bias.
        is_matrix_product = name.endswith("mm") and len(operands) > 1
        if is_matrix_product:
            *operands, left, right = operands
            left = left[..., None]
            right = right[..., None, :, :]
            for operand, other in ((left, right), (right, left)):
                factor = intersect_to(self.owners_of(other), operand.shape)
                links.append(Link(operand, result[..., None, :], factor, tensor))

        # Of a matrix product, only the bias is left in `operands`.
        for operand in operands:
            if _can_broadcast(operand, result):
                links.append(Link(np.atleast_1d(operand), result, factor=0, tensor=tensor))
            else:  # each element of the result may read all of the operand
                links.append(Link(operand.reshape(-1), result[..., None], factor=0, tensor=tensor))
        return links

    def _result_owners(self, operator: str, links: Sequence[Link]) -> OwnerSets:
        """Give a product the features of all its factors, and a sum only those that its terms share."""
        terms = []
        for link in links:
            # An axis that the result lacks is summed over.
            shared = intersect_to(self.owners_of(link.operand), link.result.shape)
            terms.append(np.broadcast_to(shared, link.result.shape).ravel())

        owners: OwnerSets = np.array(self._bits.one("operator", operator), object)
        for term in terms:
            owners = self.unite(owners, term)

        if operator in ("add", "sub"):
            owners &= ~self._unshared_features(terms)
        return owners

    def _unshared_features(self, terms: Sequence[OwnerSets]) -> OwnerSet:
        """Return the features that own one whole term of a sum, but not all terms. A bias does not count."""
        varying = [owners for owners in map(intersection, terms) if owners & VARIES]
        if not varying:
            return 0
        in_any_term: OwnerSet = reduce(or_, varying)
        in_all_terms: OwnerSet = reduce(and_, varying)
        return in_any_term & ~in_all_terms & self._bits.every("feature")

    def _ids_of(self, value: Tensor) -> Tensor:
        """Return the IDs of a tensor, or of each tensor in a list. An unknown tensor is a constant, with the ID 0."""
        if isinstance(value, list):
            return [self._ids_of(tensor) for tensor in value]
        if id(value) not in self._ids:
            self._ids[id(value)] = self._torch.zeros_like(value, dtype=self._torch.int32)
        return self._ids[id(value)]

    def _assign_new_ids(self, tensor: Tensor) -> ElementIds:
        """Give new IDs to the elements of a tensor, also in its views, and return them."""
        ids = self.count + self._torch.arange(tensor.numel()).view(tensor.shape)
        self._ids_of(tensor).copy_(ids)

        self.count += tensor.numel()
        if self.count > len(self._owners):
            self._owners = np.append(self._owners, np.zeros(self.count, object))
        return np.atleast_1d(np.asarray(ids.numpy()))


def is_large_variable(ids: ElementIds) -> bool:
    """Return whether these elements are weights, and too many to visit each."""
    return bool(ids.size > _LARGE_VARIABLE and ids.max() < 0)


class _Computation(NamedTuple):
    """An operator's name, and the IDs of its operands and of one result."""

    name: str
    operands: list[ElementIds]
    result: ElementIds


def _align(call: Call, operands: list[ElementIds], result: ElementIds) -> _Computation:
    """Reshape a computation into a matrix product, or so that its operands broadcast to its result."""
    first, *others = operands

    # A convolution's operands are an image [n, in, ...], a kernel [out, in, ...] and an optional bias. With one
    # weight for each pair of channels, it is the product of the kernel [out, in] and the image [n, in, pixels].
    has_kernel_of_one = call.name == "convolution" and others[0][0].size == first.shape[1]
    if has_kernel_of_one:
        image, kernel, *bias = (ids.reshape(*ids.shape[:2], -1) for ids in operands)
        result = result.reshape(*result.shape[:2], -1)
        return _Computation("mm", [*bias, kernel[..., 0], image], result)

    # A product with a vector is a product with a matrix of one column.
    if call.name == "mv":
        return _Computation("mm", [first, others[0][:, None]], result[:, None])

    if "batch_norm" in call.name:  # the channels are axis 1
        trailing_axes = [1] * (result.ndim - 2)
        others = [ids.reshape(-1, *trailing_axes) for ids in others]

    # Restore the axes that a reduction such as sum() has dropped, each with size 1.
    reduced_axes = call.arguments.get("dim", [])
    if reduced_axes not in (None, []) and result.ndim < first.ndim:
        result = np.expand_dims(result, reduced_axes)
    return _Computation(call.name, [first, *others], result)


def _can_broadcast(first: ElementIds, second: ElementIds) -> bool:
    sizes = zip(first.shape[::-1], second.shape[::-1], strict=False)
    return all(size == other or 1 in (size, other) for size, other in sizes)
