"""Compare a checkpoint with a job's module, and express the planner's result in dense variables.

The planner compares two traces, which record the operations of the stored module and of the job's. It returns a
*move* for each tensor: the stored variable that supplies its values (None if it starts fresh), and the matching
indexes. A parameter's dense variable has the parameter's shape. A buffer's is flat: a marker, and then the values. If
float32 cannot hold a buffer, a second variable with the suffix BYTES holds its bytes.

An earlier release left the dense variables of some buffers empty, as all zeros. Such a buffer is *recovered*: its
initial values are added to the stored zeros before the variable moves.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.units import WarningMessage
from trilith.model.model import BUFFER
from trilith.model.models.pytorch.buffers import BYTES, encode_buffer, has_values
from trilith.model.models.pytorch.changes.equality import is_same_trace, serves_same_steps
from trilith.model.models.pytorch.changes.job_edit import LabelEdit
from trilith.model.models.pytorch.changes.matching import whole_move
from trilith.model.models.pytorch.changes.planner import plan_change
from trilith.model.models.pytorch.changes.stored_module import (
    feature_names,
    may_lack_buffers,
    module_shapes,
    read_stored_module,
    without_bytes,
)
from trilith.model.models.pytorch.changes.trace import Trace
from trilith.ps.store.changes.label_change import label_sources, renamed_inputs
from trilith.ps.store.changes.module_change import FRESH, AxisMatch, ModuleChange, Move

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.models.pytorch.changes.stored_module import StoredModule
    from trilith.model.models.pytorch.changes.trace import Shape
    from trilith.model.models.pytorch.module import ModuleSpec
    from trilith.ps.store.changes.module_change import Shifts
    from trilith.ps.store.description import ModelDescription


@dataclass(frozen=True)
class ModuleConverter:
    """Plans conversions for a job's module, whose dense variables on all shards have these `shapes`."""

    spec: ModuleSpec
    shapes: Mapping[str, Shape]

    def plan(
        self, stored: ModelDescription, job: ModelDescription, reset: Collection[str]
    ) -> ModuleChange:
        """Return how the job's module differs from a checkpoint's, and how to convert its variables."""
        stored_shapes = module_shapes(stored)
        if not (stored_shapes or stored.trace):  # the checkpoint has another kind of model
            untrained = tuple(name for name in self.shapes if not name.startswith(BUFFER))
            is_new = bool(untrained)
            return ModuleChange(is_changed=is_new, untrained=untrained, has_other_layers=is_new)

        is_changed = self._differs(stored, job) or not set(reset).isdisjoint(feature_names(job))
        resets_buffer_with_bytes = any(name + BYTES in self.shapes for name in reset)
        if not (is_changed or resets_buffer_with_bytes or may_lack_buffers(stored)):
            return ModuleChange()

        old = read_stored_module(self.spec, stored, job)
        renamed = renamed_inputs(stored, job)
        labels = _find_label_edit(stored, job)
        change = plan_change(
            old.trace.encode(), job.trace, tuple(renamed.items()), labels, frozenset(reset)
        )

        # An embedding of zeros and a weight of zero would never train each other, so no weight is zeroed then.
        tables = (job.tables[field.table] for field in self.spec.layout.fields)
        if any(table.initializer == "zeros" for table in tables):
            moves = {name: move._replace(zeroed=()) for name, move in change.moves.items()}
            change = change._replace(moves=moves)

        dense_plan = _DensePlan(old, Trace.decode(job.trace), stored_shapes, self.shapes)
        change = dense_plan.translate(change)
        if is_changed:
            return change._replace(is_changed=True)
        # The module is the same, so the moves only apply resets and fill in buffers that were not stored.
        return ModuleChange(moves=change.moves, shifts=change.shifts, replaced=change.replaced)

    def needs_revision(self, stored: ModelDescription, job: ModelDescription) -> bool:
        """Return whether only a new revision can stop servers with the stored code from using the job's weights."""
        # The model's fingerprint covers the features and the shapes.
        if feature_names(stored) != feature_names(job) or module_shapes(stored) != self.shapes:
            return False

        change = self.plan(stored, job, reset=())
        if not change.is_changed:
            return False
        if change.moves or change.difference or not stored.trace:
            return True

        # A server must still follow its trainer if another PyTorch runs the same code with other operators.
        old = Trace.decode(stored.trace)
        new = Trace.decode(job.trace)
        return old.torch_version == new.torch_version and not serves_same_steps(old, new)

    def _differs(self, stored: ModelDescription, job: ModelDescription) -> bool:
        """Return whether the shapes, the labels or the traces differ. Without a stored trace, compare the features."""
        # The warm-up saves and loads only one shard, so a checkpoint may have only the variables that `job` describes.
        accepted = without_bytes(self.shapes), without_bytes(module_shapes(job))
        has_other_shapes = without_bytes(module_shapes(stored)) not in accepted
        if has_other_shapes or _find_label_edit(stored, job):
            return True

        if stored.trace:
            return not is_same_trace(stored.trace, job.trace)
        return feature_names(stored) != feature_names(job)


def _find_label_edit(stored: ModelDescription, job: ModelDescription) -> LabelEdit | None:
    """Return how the labels have changed, or None if they are the same or are not recorded."""
    sources = label_sources(stored, job)
    # `sources` has the stored position of each of the job's labels, or None for a new label.
    if not sources or not stored.labels or sources == tuple(range(len(stored.labels))):
        return None
    return LabelEdit(sources, len(stored.labels))


class _DensePlan:
    """Translates a plan for a module's tensors into one for its dense variables."""

    def __init__(
        self,
        old: StoredModule,
        new: Trace,
        stored_shapes: Mapping[str, Shape],
        job_shapes: Mapping[str, Shape],
    ) -> None:
        self._old = old
        self._new = new
        self._stored_shapes = stored_shapes
        self._job_shapes = job_shapes

        # The dense variables that an earlier release may have left empty.
        self._recovered: dict[str, F32] = {}
        for name, values in old.initial_buffers.items():
            self._recovered |= encode_buffer(name, values)

    def translate(self, change: ModuleChange) -> ModuleChange:
        """Return the change for dense variables, without the moves that would leave a variable as it is."""
        moves = {}
        unfit = dict(change.unfit)
        for name, move in change.moves.items():
            moves[name] = self._flatten(name, move) if name.startswith(BUFFER) else move
            if self._loses_bytes(name, move):
                unfit[name] = "its stored values need another dtype, or large initial values"
            elif name + BYTES in self._job_shapes:
                moves[name + BYTES] = self._move_bytes(move)

        unchanged = {
            name
            for name, move in moves.items()
            if move.source == name and self._is_whole(name, move) and name not in self._recovered
        }
        shifts = partial(_shifts_with_recovery, self._recovered, change.shifts)
        change = change._replace(difference=self._describe_uncertainty() or change.difference)
        return change._replace(
            moves={name: move for name, move in moves.items() if name not in unchanged},
            unfit=unfit,
            shifts=shifts if self._recovered else change.shifts,
            replaced=frozenset(self._stored_shapes) - unchanged,
            notes=(*self._describe_moves(moves), *self._describe_effects(change)),
        )

    def _flatten(self, name: str, move: Move) -> Move:
        """Convert a buffer's indexes to those of its dense variable."""
        if move.source is None:
            return move
        stored_shape = self._old.trace.shapes[move.source]
        new = _flat_indexes([axis.new for axis in move.axes], self._new.shapes[name])
        stored = _flat_indexes([axis.stored for axis in move.axes], stored_shape)
        return Move(move.source, [AxisMatch(new, stored)])

    def _loses_bytes(self, name: str, move: Move) -> bool:
        """Return whether the job has no place for the exact values of a kept buffer."""
        if move.source is None:
            return False
        source = move.source + BYTES
        recovered = self._recovered.get(source)
        shape = self._stored_shapes.get(source) if recovered is None else recovered.shape
        return shape is not None and shape != self._job_shapes.get(name + BYTES)

    def _move_bytes(self, move: Move) -> Move:
        """Return the move of a buffer's second variable, given that of the buffer."""
        if move.source is None:
            return FRESH
        source = move.source + BYTES
        if source in self._stored_shapes:
            return whole_move(source, self._stored_shapes[source])
        return FRESH._replace(initial=self._recovered.get(source))

    def _is_whole(self, name: str, move: Move) -> bool:
        """Return whether a dense variable is an exact copy of a stored one."""
        shape = self._job_shapes[name]
        if move.source is None or self._stored_shapes[move.source] != shape:
            return False
        return all(axis.is_in_place(size) for axis, size in zip(move.axes, shape, strict=True))

    def _describe_uncertainty(self) -> str:
        if not self._old.uncertain:
            return ""
        return (
            f"an earlier release did not store the random values of {', '.join(self._old.uncertain)}. "
            "Train once with the previous job file and code, which saves them"
        )

    def _describe_moves(self, moves: Mapping[str, Move]) -> list[str]:
        names = self._new.shapes.keys()
        fresh = {name for name in names if moves[name].source is None}
        whole = {name for name in names if self._is_whole(name, moves[name])}
        renamed = {name for name in whole if moves[name].source != name}
        sources = {move.source for move in moves.values()}

        groups = {
            "are renamed": {f"{moves[name].source} to {name}" for name in renamed},
            "keep the weights of the remaining inputs and labels": names - whole - fresh,
            "start fresh": fresh,
            "are dropped": without_bytes(self._stored_shapes).keys() - names - sources,
        }
        notes = [f"{len(whole)} of the module's {len(names)} variables are kept unchanged"]
        for verb, members in groups.items():
            if members:
                notes.append(f"these {verb}: {', '.join(sorted(members))}")
        return notes

    def _describe_effects(self, change: ModuleChange) -> list[str]:
        """Return notes about buffers whose edited initial values are ignored, and about changed predictions."""
        notes: list[str] = []
        for name, buffer in self._new.buffers.items():
            source = change.moves[name].source
            stored = self._old.trace.buffers.get(source or "")
            if stored and stored.shape == buffer.shape and buffer.is_edited(stored):
                advice = f"to use those in the code, start once with --reset {name}"
                notes.append(WarningMessage(f"{name} keeps its stored values; {advice}"))

        if change.difference:
            notes.append(f"predictions may change: {change.difference}")
        return notes


def _flat_indexes(axes: Sequence[I64], shape: Shape) -> I64:
    """Return the indexes of a buffer's marker and of some of its elements in its dense variable."""
    elements = np.ravel_multi_index(np.ix_(*axes), shape or (1,))
    # The marker has the index 0, so each element comes one later.
    return np.append(0, 1 + elements)


def _shifts_with_recovery(
    recovered: Mapping[str, F32], bias_shifts: Shifts | None, stored: Mapping[str, F32]
) -> dict[str, F32]:
    """Return the values to add to stored variables. The variable of a missing buffer is all zeros."""
    buffers = (name for name in recovered if name in stored and not name.endswith(BYTES))
    shifts = {name: recovered[name] for name in buffers if not has_values(stored[name])}
    if bias_shifts:
        shifts.update(bias_shifts({**stored, **shifts}))
    return shifts
