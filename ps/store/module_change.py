"""The plan for carrying a stored PyTorch module's variables over to a changed module (docs/design/pytorch.md#changes)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from trilith.base.arrays import F32, I64
    from trilith.ps.store.description import ModelDescription

_ADVICE = (
    "Read features by name, and change layers in a separate run. If weights follow the features, declare "
    "them in the module's feature_axes. If even an input of zeros has an effect, as in a LayerNorm over all "
    "features, declare approximate_changes = True"
)


class Move(NamedTuple):
    """The origin of one variable's values.

    source: The stored variable, or None for a new one. axes: The matching new and stored indexes of each axis.
    zeroed: The axes and indexes of the new weights that start at zero. initial: A buffer's initial value.
    """

    source: str | None
    axes: list[tuple[I64, I64]]
    zeroed: list[tuple[int, I64]]
    initial: Any = None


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
