"""The stored or the changed version of a module, with the owners of its variables.

A trace records a module's operations. The *owners* of an index are the features, labels, variables and operators that
all its weights belong to, as a bit set. They identify the index after an edit has changed its position.
"""

from __future__ import annotations

import math
import re
from copy import copy
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.models.pytorch.changes.flow import Flow
from trilith.model.models.pytorch.changes.owner_sets import UNREAD, intersection
from trilith.model.models.pytorch.changes.owners import VariableOwners, infer_labels, infer_owners
from trilith.model.models.pytorch.changes.trace import describe_error

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.models.pytorch.changes.job_edit import JobEdit
    from trilith.model.models.pytorch.changes.owner_sets import OwnerSet, OwnerSets
    from trilith.model.models.pytorch.changes.trace import Trace

# These match the key of a ModuleDict and the index of a ModuleList in a variable's name, after group 1. Keeping only
# group 1 turns `module.experts.a.dense.weight` into `module.experts..dense.weight` with the first pattern, and
# `module.experts.0.weight` into `module.experts..weight` with the second.
_MEMBER_PATTERNS = (r"(?<=\.)(\w+\.)\w+(?=\.\w+\.)", r"(\.)\d+")


class Version:
    """A trace with random weights, and the owners of all its variables.

    labels: The owner of each output, if the labels have changed.
    axes: For each axis of each variable, the owners of each index.
    known: The variables whose owners are inferred or declared. All others have empty sets.
    first_results: See VariableOwners.
    omissions: The reasons for which some owners are unknown.
    """

    def __init__(self, trace: Trace, edit: JobEdit, *, is_stored: bool) -> None:
        self.trace = trace
        self.labels = edit.stored_labels if is_stored else edit.job_labels
        self.weights = _random_weights(trace, seed=0 if is_stored else 1)
        self.omissions = [*trace.omissions]
        self._edit = edit
        self._bits = edit.bits

        owners, affected_labels = self._infer_owners()
        inferred = _share_with_siblings(trace, owners.axes)
        self.first_results = owners.first_results
        self.known = {*inferred, *trace.declared}
        self.axes = {name: self._complete_axes(name, inferred) for name in trace.variables}
        if affected_labels:
            self._add_labels(affected_labels)

    def owners_of(self, name: str) -> OwnerSet:
        """Return the features and labels that own a whole variable, as in the tower of one label."""
        return intersection(self.axes[name][0]) & self._edit.features_and_labels

    def with_own_weights(self) -> Version:
        """Return a copy whose weights may be modified."""
        version = copy(self)
        version.weights = {name: values.copy() for name, values in self.weights.items()}
        return version

    def _infer_owners(self) -> tuple[VariableOwners, dict[str, list[OwnerSets]]]:
        """Return the results of infer_owners() and infer_labels(), which are empty if they fail."""
        if not self.trace.steps:
            self.omissions.append(self.trace.describe_failure())
            return VariableOwners({}, {}), {}

        try:
            flow = Flow(self.trace, self.weights, self._bits)
            owners = infer_owners(flow, self._bits.every("feature"))
            labels = infer_labels(flow, self.labels) if self.labels else {}
        except Exception as error:  # noqa: BLE001  # without owners, declared axes can still change
            self.omissions.append(f"the inputs cannot be traced ({describe_error(error)})")
            return VariableOwners({}, {}), {}

        self.omissions += flow.omissions
        return owners, labels

    def _add_labels(self, affected: Mapping[str, list[OwnerSets]]) -> None:
        """Add labels to the owners in `axes`. `affected` has the labels whose logits depend on each index."""
        label_owners = np.frompyfunc(self._edit.label_owners, 1, 1)
        for name, shape in self.trace.variables.items():
            if name in affected:
                axes = affected[name]
            elif shape == (len(self.labels),) and not name.endswith(".bias"):
                axes = [np.array(self.labels, object)]  # the loss has a weight for each label
            else:
                continue

            for axis, labels in enumerate(axes):
                self.axes[name][axis] |= label_owners(labels)

    def _complete_axes(self, name: str, inferred: Mapping[str, list[OwnerSets]]) -> list[OwnerSets]:
        """Return the owners along each axis of a variable: the declared ones, else the inferred ones, else none."""
        if name in inferred:
            axes = [_fill_unread(sets) for sets in inferred[name]]
        else:
            axes = [np.zeros(size, object) for size in self.trace.variables[name] or (1,)]

        for axis, parts in self.trace.declared.get(name, ()):
            owners = [self._bits.one("feature", feature) if feature else 0 for feature, _ in parts]
            axes[axis] = np.array(owners, object).repeat([part.size for part in parts])
        return axes


def _random_weights(trace: Trace, seed: int) -> dict[str, F32]:
    rng = np.random.default_rng(seed)
    weights = {}
    for name, shape in trace.variables.items():
        values = np.asarray(rng.random(shape, np.float32))
        if len(shape) > 1:
            # With this scale, a layer's outputs are about as large as its inputs.
            values -= 0.5
            values *= 4 / math.sqrt(math.prod(shape[1:]))
        else:
            # Variances must be positive, and positive biases keep most units active.
            values += 0.2
            values *= 0.5
        weights[name] = values
    return weights


def _share_with_siblings(
    trace: Trace, axes: dict[str, list[OwnerSets]]
) -> dict[str, list[OwnerSets]]:
    """Give a layer that no example reached, such as a rare expert, the owners of a sibling with its shape.

    Siblings have the same name apart from one key or index, as do `module.experts.0.weight` and
    `module.experts.1.weight`.
    """
    for pattern in _MEMBER_PATTERNS:
        families = {
            name: (re.sub(pattern, r"\1", name, count=1), shape)
            for name, shape in trace.variables.items()
        }
        known = {families[name]: owners for name, owners in axes.items()}
        shared = {name: known[family] for name, family in families.items() if family in known}
        axes = shared | axes
    return axes


def _fill_unread(sets: OwnerSets) -> OwnerSets:
    """Give the indexes that nothing has read the owners that all others share."""
    return np.where(sets == UNREAD, np.array(intersection(sets), object), sets)
