"""Infer the owners of each index of a module's variables (docs/design/pytorch.md#changes).

A weight belongs to the owners of the values that it multiplies, and to the features that its results meet
later. An index along an axis belongs to the owners that all its weights share.

For example, in `Linear(3, 2)(cat([item, price]))` with an embedding of size 2, the weight's columns belong to
item, item and price. Each row has weights of both features, so it belongs to neither.

Owners are bit sets. UNREAD has all bits, so the first intersection replaces it. The bit VARIES marks values that
depend on an input. A *link* pairs the element IDs of one operand with those of its result, by broadcasting. Weights
have negative IDs and constants have 0, so `ids.clip(0)` sends both to entry 0, which belongs to no result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.models.pytorch.changes.flow import is_large_variable
from trilith.model.models.pytorch.changes.owner_sets import (
    UNREAD,
    VARIES,
    intersect_to,
    intersection,
    union,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.model.models.pytorch.changes.flow import ElementIds, Flow, Link
    from trilith.model.models.pytorch.changes.owner_sets import OwnerSet, OwnerSets

# One whole row and column reach every index of a matrix. Several also show which owners an index shares.
_SAMPLED_LINES = 8


class VariableOwners(NamedTuple):
    """The owners of the variables that a trace reads.

    axes: For each axis of a variable, the owners of each index, or UNREAD.
    first_results: The number of the first tensor that is computed from each variable, in ascending order.
    """

    axes: dict[str, list[OwnerSets]]
    first_results: dict[str, int]


def infer_owners(flow: Flow, features: OwnerSet) -> VariableOwners:
    """Visit the links from the last to the first, and pass owners from results to operands.

    features: The set of all features.
    """
    axes: dict[str, list[OwnerSets]] = {}
    first_results: dict[str, int] = {}
    # For each computed element, the owners that all its later uses share.
    uses = np.full(flow.count, UNREAD, object)

    for link in reversed(flow.links):
        if _is_weight_penalty(flow, link, uses):
            continue

        # An operand's element meets the features that all its results have, or that those meet in later steps.
        later = np.where(uses[link.result] == UNREAD, 0, uses[link.result])
        result_features = flow.unite(flow.owners_of(link.result), later) & features
        met_features = intersect_to(result_features, link.operand.shape)

        for ids, met, factor in _sample_elements(link.operand, met_features, link.factor):
            owners = flow.unite(met, factor)
            for name in _narrow_axes(axes, flow, ids, owners):
                # The links are visited backward, so the earliest one is assigned last.
                first_results[name] = link.tensor

            # A mix of features, such as a hidden layer, does not belong to a feature that all of it meets.
            # Such an operand depends on the inputs, but no feature owns any of its elements.
            operand_owners = union(flow.owners_of(ids))
            is_mix = operand_owners & VARIES and not operand_owners & features
            if is_mix:
                owners &= ~intersection(owners)
            np.bitwise_and.at(uses, ids.clip(0), owners)

    in_order_of_use = sorted(first_results.items(), key=lambda item: item[1])
    return VariableOwners(axes, dict(in_order_of_use))


def infer_labels(flow: Flow, labels: Sequence[OwnerSet]) -> dict[str, list[OwnerSets]]:
    """Return the labels whose logits depend on each index of a variable. `labels` has the set of each output."""
    # These are the labels that an element does not affect, so that they too combine by intersection.
    unaffected = np.full(flow.count, UNREAD, object)
    for ids, label in zip(flow.logits.T, labels, strict=True):
        unaffected[ids.clip(0)] &= ~label

    axes: dict[str, list[OwnerSets]] = {}
    for link in reversed(flow.links):
        if link.tensor > flow.trace.logits:  # it belongs to a tower or to the loss
            continue
        shared = intersect_to(unaffected[link.result], link.operand.shape)
        for ids, sets in _sample_elements(link.operand, shared):
            _narrow_axes(axes, flow, ids, sets)
            np.bitwise_and.at(unaffected, ids.clip(0), sets)

    return {name: [~sets for sets in axes[name]] for name in axes}


def _is_weight_penalty(flow: Flow, link: Link, uses: OwnerSets) -> bool:
    """Return whether a link only leads to a sum over weights, which says nothing about their inputs."""
    # A penalty ends in one number, and depends on no input. Skipping that last link leaves its operand UNREAD, so the
    # second condition then skips the links that lead up to it.
    is_total = link.result.size == 1 and link.operand.size > 1
    may_be_penalty = is_total or (uses[link.result] == UNREAD).all()
    if may_be_penalty:
        return not union(flow.owners_of(link.result)) & VARIES
    return False


def _narrow_axes(
    axes: dict[str, list[OwnerSets]], flow: Flow, ids: ElementIds, sets: OwnerSets
) -> list[str]:
    """Intersect the set of each weight among `ids` into those of its indexes. Return the weights' variables."""
    names = []
    for name, mask, indexes in flow.variables_among(ids):
        if name not in axes:
            shape = flow.trace.variables[name] or (1,)
            axes[name] = [np.full(size, UNREAD, object) for size in shape]

        for axis, index in zip(axes[name], indexes, strict=True):
            np.bitwise_and.at(axis, index, sets[mask])
        names.append(name)
    return names


def _sample_elements(ids: ElementIds, *sets: OwnerSets | OwnerSet) -> Iterator[list[OwnerSets]]:
    """Yield the IDs and the sets in one shape. Of a large variable, yield a few rows, and then a few columns."""
    arrays = np.broadcast_arrays(ids, *sets)
    if ids.ndim == 1 or not is_large_variable(ids):
        yield [*arrays]
        return

    longest_axes = np.argsort(ids.shape)[-2:]
    for axis in longest_axes:
        lines = np.linspace(0, arrays[0].shape[axis] - 1, _SAMPLED_LINES, dtype=int)
        yield [array.swapaxes(0, axis)[lines] for array in arrays]
