"""Find out whether two traces perform the same operations, perhaps with renamed variables."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.models.pytorch.changes.checksum import Checksum
from trilith.model.models.pytorch.changes.matching import match_equal_keys
from trilith.model.models.pytorch.changes.trace import Constant, Reference, Trace, VariableName

if TYPE_CHECKING:
    from collections.abc import Hashable, Mapping, Sequence

    from trilith.model.models.pytorch.changes.trace import Argument, Step


@lru_cache(maxsize=8)
def is_same_trace(stored: bytes, job: bytes) -> bool:
    """Return whether two encoded traces have the same inputs, variables, constants and operations.

    Anything that an earlier release did not record counts as equal. So do the initial values of random buffers.
    """
    if not (stored and job):
        return False
    if stored == job:
        return True

    old = Trace.decode(stored)
    new = Trace.decode(job)
    # The order of the variables determines the random numbers that each layer and buffer draws.
    if old.inputs != new.inputs or [*old.variables.items()] != [*new.variables.items()]:
        return False
    if old.has_details and not _have_same_buffers(old, new):
        return False
    return old.logits == new.logits and _Comparer(old, new, {}).are_same(old.steps, new.steps)


def serves_same_steps(old: Trace, new: Trace) -> bool:
    """Return whether two traces differ at most in their loss."""
    comparer = _Comparer(old, new, {})
    return comparer.are_same(old.steps[: old.loss_start], new.steps[: new.loss_start])


def find_renames(old: Trace, new: Trace) -> dict[str, str] | None:
    """Return the stored name of each variable and of each buffer in use, or None if more than names differ."""
    old_order = [*old.first_reads]
    new_order = [*new.first_reads]
    if not new.steps or old.inputs != new.inputs or old.logits != new.logits:
        return None
    if len(old_order) != len(new_order) or len(old.variables) != len(new.variables):
        return None

    # If only names differ, both traces read their variables in the same order. The last line verifies this.
    sources = dict(zip(new_order, old_order, strict=True))

    # A variable that neither trace reads keeps its name.
    unread = (old.variables.keys() - old_order) & (new.variables.keys() - new_order)
    sources |= {name: name for name in unread}

    # The remaining variables are unread and renamed. Those of equal kind and shape are paired in order.
    old_forms = _variable_forms(old)
    new_forms = _variable_forms(new)
    sources = match_equal_keys(old_forms, new_forms, sources)

    if any(old_forms.get(sources.get(name, "")) != form for name, form in new_forms.items()):
        return None
    return sources if _Comparer(old, new, sources).are_same(old.steps, new.steps) else None


def has_edited_large_constant(old: Trace, new: Trace) -> bool:
    """Return whether a constant has other values, although a replay cannot show it.

    A trace holds only the checksum of a large constant. Constants have no names, so one counts as edited if the old
    trace has large constants of its shape, and none of them has its checksum.
    """
    for constant in new.constants():
        if constant.checksum:
            peers = [x for x in old.constants() if x.checksum and x.shape == constant.shape]
            if peers and not any(_have_same_values(peer, constant) for peer in peers):
                return True
    return False


class _Comparer:
    """Compares steps. `sources` has the old name of each renamed variable and buffer."""

    def __init__(self, old: Trace, new: Trace, sources: Mapping[str, str]) -> None:
        self._old = old
        self._new = new
        self._sources = sources

    def are_same(self, old: Sequence[Step], new: Sequence[Step]) -> bool:
        return len(old) == len(new) and all(map(self._is_same_step, old, new, strict=True))

    def _is_same_step(self, old: Step, new: Step) -> bool:
        if old.operator != new.operator or [*old.kwargs] != [*new.kwargs]:
            return False
        return self._is_same([*old.args, *old.kwargs.values()], [*new.args, *new.kwargs.values()])

    def _is_same(self, old: Argument, new: Argument) -> bool:
        if isinstance(old, list) and isinstance(new, list):
            return len(old) == len(new) and all(map(self._is_same, old, new, strict=True))

        if isinstance(old, Constant) and isinstance(new, Constant):
            if (old.dtype, old.shape) != (new.dtype, new.shape):
                return False
            if old.buffer:  # the store supplies its values
                return old.buffer == self._sources.get(new.buffer, new.buffer)
            return _have_same_values(old, new)

        if isinstance(new, Reference) and (name := self._new.name_of(new)):
            return self._old.name_of(old) == self._sources.get(name, name)
        return repr(old) == repr(new)  # unlike ==, this tells 1 from 1.0, and accepts NaN


def _have_same_values(old: Constant, new: Constant) -> bool:
    """Return whether two constants of one dtype and shape are equal, up to the rounding of another CPU.

    A checksum of floats matches within a tolerance, so unequal values get a second comparison by checksum. Only a large
    constant has a stored checksum. If just one side has one, the placeholder in its `values` is compared instead.
    """
    if old.checksum and new.checksum:
        return old.checksum.matches(new.checksum)
    if old.values == new.values:
        return True
    return Checksum.of(np.array(old.values)).matches(Checksum.of(np.array(new.values)))


def _have_same_buffers(old: Trace, new: Trace) -> bool:
    if old.buffers.keys() != new.buffers.keys():
        return False
    return not any(buffer.is_edited(old.buffers[name]) for name, buffer in new.buffers.items())


def _variable_forms(trace: Trace) -> dict[str, Hashable]:
    """Return the properties of each variable that a rename keeps."""
    return {name: (VariableName.parse(name).kind, shape) for name, shape in trace.variables.items()}
