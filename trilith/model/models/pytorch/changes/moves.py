"""Plan the moves for one pairing of a module's variables, and describe their effect.

A *move* names the stored variable and indexes that supply a variable's values. Indexes are matched by their *owners*,
which are bit sets of the features, labels, variables and operators that their weights belong to. A trial then runs
both modules with random weights, and with added and removed (*silent*) features at zero. Its `difference` explains
why the logits differ, and is "" if they agree.
In each version of the module, `axes` has all variables, `known` has those whose owners are known, and `first_results`
has those that a traced operation reads.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from trilith.model.model import BUFFER
from trilith.model.models.pytorch.changes.biases import bias_shifts
from trilith.model.models.pytorch.changes.matching import match_variable
from trilith.model.models.pytorch.changes.owner_sets import union
from trilith.model.models.pytorch.changes.trial import Trial
from trilith.ps.store.changes.module_change import FRESH, ModuleChange, Move

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from trilith.base.arrays import I64
    from trilith.model.models.pytorch.changes.job_edit import JobEdit
    from trilith.model.models.pytorch.changes.matching import VariableMatch
    from trilith.model.models.pytorch.changes.version import Version

_DECLARE = "if that follows from the features, declare its inputs in the module's feature_axes"


class _Doubts(NamedTuple):
    """The paired variables whose stored weights may not fit, by what happens to them."""

    guessed: list[str]  # their match stands if the logits stay the same
    replaced: list[str]  # another layer has taken their number, so they start fresh
    unfit: list[str]  # they need a reset


class MovePlanner:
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

        doubts = self._classify_doubts()
        moves |= dict.fromkeys(doubts.replaced, FRESH)

        removed_inputs = self._removed_inputs()
        trial = Trial(self._old, self._new, edit, moves)
        zeroed, difference, unweighted = trial.run(removed_inputs)
        unfit = (doubts.unfit + doubts.guessed) if difference else doubts.unfit

        # Apply the zeros that the trial chose. An "other" layer is one that no changed feature or label owns.
        for name, indexes in zeroed.items():
            # If the logits change anyway, a new layer of zeros might cut off all inputs.
            is_other_layer = name in self._added and not self._new.owners_of(name) & edit.changed
            if not (difference and is_other_layer):
                moves[name] = moves[name]._replace(zeroed=indexes)

        fresh = [name for name, move in moves.items() if move.source is None]
        new_layers = self._other_layers(self._new, fresh)
        removed_layers = self._other_layers(self._old, self._dropped)
        if edit.silent and not difference:
            # The logits are the same, so zeros hide the new layers whose owners are known. Such a layer may read
            # several added features, none of which owns all of it, so it is not reported.
            new_layers = [name for name in new_layers if name not in self._new.known]

        shifts = partial(bias_shifts, self._old.trace, edit.silent, removed_inputs)
        return ModuleChange(
            moves=moves,
            unfit={name: self._describe_mismatch(name) for name in unfit},
            difference=difference,
            untrained=(*new_layers, *self._outputs_of_added_labels()),
            unweighted=unweighted,
            has_other_layers=bool(new_layers or (removed_layers and difference)),
            shifts=shifts if removed_inputs else None,
        )

    def _classify_doubts(self) -> _Doubts:
        is_rearranged = self._edit.is_rearranged
        doubts = _Doubts(guessed=[], replaced=[], unfit=[])
        for name in self._doubtful_variables():
            # The trial can confirm a match only if both traces read the variable.
            if is_rearranged and self._is_traced(name):
                doubts.guessed.append(name)
            elif self._has_unpaired and self._is_resized(name) and not is_rearranged:
                doubts.replaced.append(name)
            else:
                doubts.unfit.append(name)
        return doubts

    def _match_variables(self) -> dict[str, VariableMatch]:
        """Match the indexes of each paired variable. The keys are the job's names."""
        edit = self._edit

        # Variables are owners too, so the stored sets need the job's names. A dropped name may be in use again.
        dropped = {name: f"{name} (dropped)" for name in self._dropped}
        renamed = {source: name for name, source in self._sources.items() if source != name}
        rename = edit.bits.renamer(dropped | renamed)
        gone = edit.changed | edit.resized | edit.bits.several("variable", dropped.values())

        matches = {}
        for name, source in self._sources.items():
            stored_axes = [rename(sets) for sets in self._old.axes[source]]
            matches[name] = match_variable(stored_axes, self._new.axes[name], edit, gone)
        return matches

    def _other_layers(self, version: Version, names: Iterable[str]) -> list[str]:
        """Return the parameters among these that may affect predictions, and that no changed feature or label owns."""
        parameters = (name for name in names if not name.startswith(BUFFER))
        served = filter(version.trace.may_serve, parameters)
        return [name for name in served if not version.owners_of(name) & self._edit.changed]

    def _outputs_of_added_labels(self) -> Iterator[str]:
        """Yield the parameters that have weights for an added label alone."""
        for name, axes in self._new.axes.items():
            has_label = any(union(sets) & self._edit.added_labels for sets in axes)
            if has_label and self._new.trace.may_serve(name) and not name.startswith(BUFFER):
                yield name

    def _doubtful_variables(self) -> Iterator[str]:
        """Yield the variables whose stored weights may not fit their new inputs."""
        shifted_sizes = self._shifted_axis_sizes()
        for name, match in self._matches.items():
            has_owners = name in self._new.known and self._sources[name] in self._old.known
            fits = match.is_explained if has_owners else not self._is_resized(name)

            # A layer in a branch that was not traced may read the inputs that moved elsewhere.
            shape = self._new.trace.variables[name]
            has_axis_of_shifted_size = not shifted_sizes.isdisjoint(shape)
            may_shift = name not in self._new.known and has_axis_of_shifted_size
            if (may_shift or not fits) and name not in self._edit.reset:
                yield name

    def _shifted_axis_sizes(self) -> set[int]:
        """Return the sizes of the axes along which rearranged inputs have added or moved an index."""
        # If the inputs kept their order, any of these changes explains the moved indexes, so no input has shifted.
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

        # If a trace does not read the variable, the first gap in the tracing may be the cause.
        omissions = self._new.omissions or self._old.omissions
        causes = [] if self._is_traced(name) else omissions
        return "; ".join([problem, _DECLARE, *causes[:1]])
