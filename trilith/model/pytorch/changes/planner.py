"""Plan how a stored module's weights move into a changed module (docs/design/pytorch.md#changes)."""

from __future__ import annotations

import re
from functools import lru_cache, partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.pytorch.changes.biases import bias_shifts
from trilith.model.pytorch.changes.job_edit import JobEdit
from trilith.model.pytorch.changes.matching import match_variable
from trilith.model.pytorch.changes.pairing import pair_by_name
from trilith.model.pytorch.changes.trace import Trace
from trilith.model.pytorch.changes.trial import NO_TRACE, Trial
from trilith.model.pytorch.changes.version import Version
from trilith.ps.store.module_change import FRESH, ModuleChange, Move

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.base.arrays import I64
    from trilith.model.pytorch.changes.matching import VariableMatch

_DECLARE = "if that follows from the features, declare its inputs in the module's feature_axes"


@lru_cache(maxsize=4)
def plan_change(
    stored: bytes, job: bytes, renamed: tuple[tuple[str, str], ...], reset: frozenset[str]
) -> ModuleChange:
    """Compare two encoded traces. `renamed` has the new and the old name of each renamed feature."""
    old_trace = Trace.decode(stored)
    new_trace = Trace.decode(job)
    edit = JobEdit(old_trace, new_trace, {before: now for now, before in renamed}, reset)

    old = Version(old_trace.with_feature_names(edit.name_in_job), edit.bits, seed=0)
    new = Version(new_trace, edit.bits, seed=1)
    return _Planner(old, new, edit, pair_by_name(old, new, edit)).plan()


class _Planner:
    """Plans the change for one pairing. `sources` has the stored name of each paired variable."""

    def __init__(
        self, old: Version, new: Version, edit: JobEdit, sources: Mapping[str, str]
    ) -> None:
        self._old = old
        self._new = new
        self._edit = edit
        self._sources = sources

        self._dropped = old.axes.keys() - sources.values()
        self._added = new.axes.keys() - sources.keys()
        self._has_unpaired = bool(self._dropped or self._added)
        self._matches = self._match_variables()

    def plan(self) -> ModuleChange:
        """Move the weights of the paired variables, and find out whether the logits stay the same."""
        edit = self._edit
        moves = dict.fromkeys(self._added, FRESH)
        for name, match in self._matches.items():
            moves[name] = Move(self._sources[name], match.axes)

        # A guessed match stands if the logits stay the same. An unfit variable needs a reset.
        guessed = []
        unfit = []
        for name in self._doubtful_variables():
            if edit.is_rearranged and self._is_traced(name):
                guessed.append(name)
            elif self._has_unpaired and self._is_resized(name) and not edit.is_rearranged:
                moves[name] = FRESH  # another layer has taken its number
            else:
                unfit.append(name)

        removed_inputs = self._removed_inputs()
        zeroed, difference = Trial(self._old, self._new, edit, moves).run(removed_inputs)
        if difference:
            unfit += guessed

        for name, indexes in zeroed.items():
            # If the logits change anyway, a new layer of zeros might cut off all inputs.
            is_other_layer = name in self._added and not self._new.owners_of(name) & edit.changed
            if not (difference and is_other_layer):
                moves[name] = moves[name]._replace(zeroed=indexes)

        is_rewired = not (self._has_unpaired or unfit) and self._is_rewired()
        must_match = (edit.is_rearranged or is_rewired) and not self._is_waived(difference)
        shifts = partial(bias_shifts, self._old.trace, edit.silent, removed_inputs)
        return ModuleChange(
            moves=moves,
            unfit={name: self._describe_mismatch(name) for name in unfit},
            difference=difference,
            is_rejected=bool(difference) and must_match,
            shifts=shifts if removed_inputs else None,
        )

    def _match_variables(self) -> dict[str, VariableMatch]:
        edit = self._edit
        gone = edit.changed | edit.resized | edit.bits.several("variable", self._dropped)
        return {
            name: match_variable(self._old.axes[source], self._new.axes[name], edit, gone)
            for name, source in self._sources.items()
        }

    def _doubtful_variables(self) -> Iterator[str]:
        """Yield the variables whose stored weights may not fit their new inputs."""
        shifted_sizes = self._shifted_axis_sizes()
        for name, match in self._matches.items():
            has_owners = name in self._new.known and self._sources[name] in self._old.known
            fits = match.is_explained if has_owners else not self._is_resized(name)

            # A layer in a branch that was not traced may read the inputs that moved elsewhere.
            shape = self._new.trace.variables[name]
            may_shift = name not in self._new.known and not shifted_sizes.isdisjoint(shape)
            if (may_shift or not fits) and name not in self._edit.reset:
                yield name

    def _shifted_axis_sizes(self) -> set[int]:
        """Return the sizes of the axes along which rearranged inputs have added or moved an index."""
        has_other_cause = self._has_unpaired or self._edit.reset or self._edit.resized
        if has_other_cause and not self._edit.is_rearranged:
            return set()

        sizes = set()
        for name, match in self._matches.items():
            for size, axis in zip(self._new.trace.variables[name], match.axes, strict=False):
                if not axis.is_in_place(size):
                    sizes.add(size)
        return sizes

    def _removed_inputs(self) -> dict[str, I64]:
        """Return the indexes of removed inputs along the last axis of stored variables."""
        return {
            self._sources[name]: match.removed_inputs
            for name, match in self._matches.items()
            if match.removed_inputs.size and self._sources[name] in self._old.first_results
        }

    def _is_traced(self, name: str) -> bool:
        return name in self._new.first_results and self._sources[name] in self._old.first_results

    def _is_resized(self, name: str) -> bool:
        stored_shape = self._old.trace.variables[self._sources[name]]
        shape = self._new.trace.variables[name]
        return (stored_shape or (1,)) != (shape or (1,))

    def _describe_mismatch(self, name: str) -> str:
        problem = "its stored weights were trained on other inputs"
        if self._is_resized(name):
            stored_shape = self._old.trace.variables[self._sources[name]]
            shape = self._new.trace.variables[name]
            problem = f"shape is {[*shape]} in the job, {[*stored_shape]} in the store"

        causes = [] if self._is_traced(name) else self._new.omissions or self._old.omissions
        return "; ".join([problem, _DECLARE, *causes[:1]])

    def _is_waived(self, difference: str) -> bool:
        """Return whether the user accepts other predictions, by a declaration or a reset."""
        is_declared = self._new.trace.is_approximate and difference != NO_TRACE
        return is_declared or not self._edit.reset.isdisjoint(self._old.axes)

    def _is_rewired(self) -> bool:
        """Return whether an edit rearranges inputs. Other edits are meant to change the predictions."""
        before = re.sub(r"number=\d+", "", str(self._old.trace.steps))
        now = re.sub(r"number=\d+", "", str(self._new.trace.steps))
        has_same_inputs = not self._edit.resized | self._edit.changed
        if before == now and self._old.first_results and has_same_inputs:
            return True  # the same operations have other operands

        axes = (axis for match in self._matches.values() for axis in match.axes)
        return any((np.diff(axis.stored) < 0).any() for axis in axes)
