"""The plan for carrying a stored PyTorch module's variables over to a changed module (docs/design/pytorch.md#changes)."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.ps.store.description import ModelDescription

_ADVICE = (
    "Read features by name, and change layers in a separate run. If weights follow the features, declare "
    "them in the module's feature_axes. If even an input of zeros has an effect, as in a LayerNorm over all "
    "features, declare approximate_changes = True"
)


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


FRESH = Move(source=None, axes=())


class ModuleChange(NamedTuple):
    """A change of a module's features or code.

    moves: The job's variables that differ from the stored ones. unfit: The reason for each that needs a reset.
    difference: Why the predictions may change, or "" if they are verified. is_rejected: Whether that is an error.
    shifts: Computes, from the stored weights, the values to add to stored biases in place of removed inputs.
    replaced: The stored variables that are moved or dropped. notes: The messages for the user.
    """

    moves: Mapping[str, Move] = {}
    unfit: Mapping[str, str] = {}
    difference: str = ""
    is_rejected: bool = False
    shifts: Callable[[Mapping[str, F32]], Mapping[str, F32]] | None = None
    replaced: frozenset[str] = frozenset()
    notes: tuple[str, ...] = ()

    def problems(self) -> list[str]:
        """Return one sentence for each reason to reject the change."""
        lines = [f"dense variable {name}: {how}" for name, how in sorted(self.unfit.items())]
        if self.is_rejected:
            lines.append(
                f"the module's changed inputs cannot be verified: {self.difference}. {_ADVICE}"
            )
        return lines


def module_change(
    stored: ModelDescription, job: ModelDescription, reset: Collection[str] = ()
) -> ModuleChange:
    """Return how the job's module differs from the stored one. The result is empty for other models."""
    return job.plan_change(stored, job, reset) if job.plan_change else ModuleChange()
