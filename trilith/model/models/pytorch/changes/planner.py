"""Plan how a stored module's tensors move into a changed module (docs/design/pytorch.md#changes).

Two traces do not show for certain which stored tensor belongs where. So the planner makes an assumption, plans the
moves, and replays both modules to compare their logits. Four functions, each of which calls the next, make one
assumption each, and have one alternative for when it fails.

function                  assumes that                            and otherwise
plan_change               output weights follow reordered labels  leaves them in place, and reports a difference
_plan_edit                random-looking buffers are layers       treats them as constants
_plan_with_frozen_layers  buffers have kept their names           lets them follow their renamed layers
_plan_variables           equal names mean the same variable      pairs variables by how the module uses them
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

from trilith.base.module_calls import describes_module
from trilith.model.model import BUFFER
from trilith.model.models.pytorch.changes.buffer_rules import (
    follows_job,
    irregular_buffers,
    kept_buffers,
    random_float_buffers,
    with_kept_values,
)
from trilith.model.models.pytorch.changes.equality import find_renames, has_edited_large_constant
from trilith.model.models.pytorch.changes.job_edit import JobEdit
from trilith.model.models.pytorch.changes.matching import whole_move
from trilith.model.models.pytorch.changes.moves import MovePlanner
from trilith.model.models.pytorch.changes.pairing import pair_by_name, pair_by_use
from trilith.model.models.pytorch.changes.trace import Trace
from trilith.model.models.pytorch.changes.version import Version
from trilith.ps.store.changes.module_change import FRESH, ModuleChange

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.model.models.pytorch.changes.job_edit import LabelEdit

_FIXED_LABELS = (
    "the module computes its outputs in different ways, so their weights cannot follow the new order "
    "of the labels. Return the logits in that order"
)


@describes_module
@lru_cache(maxsize=4)
def plan_change(
    stored: bytes,
    job: bytes,
    renamed: tuple[tuple[str, str], ...],
    labels: LabelEdit | None,
    reset: frozenset[str],
) -> ModuleChange:
    """Compare two encoded traces, and return a move for each of the job's parameters and buffers.

    renamed: The new and the old name of each renamed feature.
    labels: None if the labels are the same.
    reset: The features and variables that start fresh.
    """
    old = Trace.decode(stored)
    new = Trace.decode(job)
    new_names = {stored_name: job_name for job_name, stored_name in renamed}
    edit = JobEdit(old, new, new_names, labels, reset)
    old = old.with_feature_names(edit.name_in_job)

    sources = find_renames(old, new) if edit.is_empty else None
    if sources is None:
        change = _plan_edit(old, new, edit)
    else:
        moves = {name: whole_move(sources[name], shape) for name, shape in new.variables.items()}
        kept = kept_buffers(old, new, edit, sources)
        change = _with_buffers(ModuleChange(moves=moves), new, kept)

    # If all weights fit once the labels' order is ignored, that order is the only problem, so report it as such.
    if change.unfit and labels and labels.is_permutation:
        in_place = plan_change(stored, job, renamed, None, reset)
        if not in_place.unfit:
            return in_place._replace(difference=_FIXED_LABELS)

    return _with_resets(change, new, reset)._replace(is_approximate=new.is_approximate)


def _plan_edit(old: Trace, new: Trace, edit: JobEdit) -> ModuleChange:
    """Plan a change of more than names."""
    random = random_float_buffers(old, new)

    # These buffers only look random. They move like weights if that keeps the logits.
    irregular = irregular_buffers(old, new, edit)
    if irregular:
        change = _plan_with_frozen_layers(old, new, edit, random | irregular)
        if _is_exact(change):
            return change

    return _plan_with_frozen_layers(old, new, edit, random)


def _is_exact(change: ModuleChange) -> bool:
    """Return whether all stored weights fit, and the logits stay the same."""
    return not (change.difference or change.unfit)


def _plan_with_frozen_layers(
    old: Trace, new: Trace, edit: JobEdit, frozen_layers: set[str]
) -> ModuleChange:
    """Plan a change in which the buffers `frozen_layers` move like weights."""
    old = old.with_variables(frozen_layers)
    new = new.with_variables(frozen_layers)
    old_version = Version(old, edit, is_stored=True)

    # Pairing the variables needs the values of index buffers, which decide what each layer reads. So first assume
    # that each buffer keeps the values stored under its name.
    assumed = with_kept_values(new, old, kept_buffers(old, new, edit, sources={}))
    change = _plan_variables(old_version, Version(assumed, edit, is_stored=False), edit)

    # If a layer turns out to be renamed, its buffers follow it. Plan again if that gives them other values.
    sources = {name: move.source for name, move in change.moves.items() if move.source}
    kept = kept_buffers(old, new, edit, sources)
    corrected = with_kept_values(new, old, kept)
    if corrected.steps != assumed.steps:
        change = _plan_variables(old_version, Version(corrected, edit, is_stored=False), edit)

    if not change.difference and has_edited_large_constant(old, new):
        change = change._replace(difference="a constant of the module has other values than before")
    return _without_derived_buffers(_with_buffers(change, new, kept), old, new, edit)


def _plan_variables(old: Version, new: Version, edit: JobEdit) -> ModuleChange:
    """Pair variables by their names first. If the logits then differ, try pairing them by their use first."""
    by_name = pair_by_name(old, new, edit, {})
    sources = pair_by_use(old, new, edit, by_name)
    change = MovePlanner(old, new, edit, sources).plan()
    if _is_exact(change):
        return change

    # The names may mislead, as when a layer is inserted into a Sequential and renumbers the later ones.
    other_sources = pair_by_name(old, new, edit, pair_by_use(old, new, edit, {}))
    if other_sources != sources:
        other = MovePlanner(old, new, edit, other_sources).plan()
        if _is_exact(other):
            return other

    # Neither pairing is exact, so report the problems of the one by names.
    return change


def _with_buffers(change: ModuleChange, new: Trace, kept: Mapping[str, str]) -> ModuleChange:
    """Add the moves of the buffers that are not among the trace's variables."""
    moves = dict(change.moves)
    for name in new.constant_buffers:
        moves[name] = whole_move(kept[name], new.shapes[name]) if name in kept else FRESH
    return change._replace(moves=moves)


def _without_derived_buffers(
    change: ModuleChange, old: Trace, new: Trace, edit: JobEdit
) -> ModuleChange:
    """Start a computed buffer fresh if its values follow from the job, as those of a mask over the features do.

    In a module with its own statistics, such a buffer counts as a variable, so the plan may have given it stored values.
    """
    moves = dict(change.moves)
    unfit = dict(change.unfit)
    for name, buffer in new.buffers.items():
        stored = old.buffers.get(moves[name].source or "")
        if stored and buffer.origin == "computed" and follows_job(stored, buffer, edit):
            moves[name] = FRESH
            unfit.pop(name, None)
    return change._replace(moves=moves, unfit=unfit)


def _with_resets(change: ModuleChange, new: Trace, reset: frozenset[str]) -> ModuleChange:
    """Start the variables fresh whose name or stored name is in `reset`, and list their parameters as untrained."""
    names = [name for name, move in change.moves.items() if name in reset or move.source in reset]
    untrained = {name for name in names if new.may_serve(name) and not name.startswith(BUFFER)}
    return change._replace(
        moves={**change.moves, **dict.fromkeys(names, FRESH)},
        unfit={name: reason for name, reason in change.unfit.items() if name not in names},
        untrained=tuple(sorted(untrained.union(change.untrained))),
    )
