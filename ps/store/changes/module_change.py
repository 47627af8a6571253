"""The plan for carrying a stored PyTorch module's variables over to a changed module (docs/design/pytorch.md#changes)."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.ps.store.description import ModelDescription

# Maps the stored weights, by variable, to the values to add to some of them.
type Shifts = Callable[[Mapping[str, F32]], Mapping[str, F32]]


class AxisMatch(NamedTuple):
    """Indexes along an axis of the job's variable, and the stored indexes whose values they take."""

    new: I64
    stored: I64

    def is_in_place(self, size: int) -> bool:
        """Return whether all indexes of a new axis of this size keep their stored values."""
        return len(self.new) == size and bool((self.new == self.stored).all())


class AxisIndexes(NamedTuple):
    """Some indexes along one axis of a variable."""

    axis: int
    indexes: I64


class Move(NamedTuple):
    """The origin of one variable's values.

    source: The stored variable, or None for a new one.
    axes: The matching indexes of each axis.
    zeroed: The new weights that start at zero.
    initial: Values that replace the variable's own initial values.
    """

    source: str | None
    axes: Sequence[AxisMatch]
    zeroed: Sequence[AxisIndexes] = ()
    initial: F32 | None = None


# The move of a variable that takes no stored values.
FRESH = Move(source=None, axes=())


class ModuleChange(NamedTuple):
    """The facts about a change of a module. The package job.changes decides whether to accept it.

    is_changed: Whether the operations, constants, variables, inputs or labels differ. Even if they do not,
        there may be moves, which fill in the buffers that an earlier release did not store.
    difference: Why the logits differ with random weights, or "" if they are equal.
    untrained: The parameters that start from initial values and affect predictions, also those of an added label.
    unweighted: The added features that affect the logits at once, as in a sum over all embeddings.
    has_other_layers: Whether layers were added or removed, other than for features or labels.
    is_approximate: Whether the module declares `approximate_changes`.
    unfit: The reason for each variable whose stored values cannot be used, so that it needs a reset.
    moves: The job's variables that differ from the stored ones.
    shifts: Computes, from the stored weights, values to add to some of them before they move.
    replaced: The stored variables that are moved or dropped.
    notes: The messages for the user.
    """

    is_changed: bool = False
    difference: str = ""
    untrained: tuple[str, ...] = ()
    unweighted: tuple[str, ...] = ()
    has_other_layers: bool = False
    is_approximate: bool = False
    unfit: Mapping[str, str] = {}
    moves: Mapping[str, Move] = {}
    shifts: Shifts | None = None
    replaced: frozenset[str] = frozenset()
    notes: tuple[str, ...] = ()

    def problems(self) -> list[str]:
        """Return one sentence for each unfit variable."""
        return [f"dense variable {name}: {reason}" for name, reason in sorted(self.unfit.items())]


def module_change(
    stored: ModelDescription, job: ModelDescription, reset: Collection[str] = ()
) -> ModuleChange:
    """Return how the job's module differs from the stored one. The result is empty for other models."""
    return job.plan_change(stored, job, reset) if job.plan_change else ModuleChange()
