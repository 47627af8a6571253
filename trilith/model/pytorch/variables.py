"""The dense variables that store a PyTorch module's parameters and buffers."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.errors import ModelOptionsError
from trilith.model.features import FidField
from trilith.model.model import BUFFER, DenseShape
from trilith.model.pytorch.changes.planner import plan_change
from trilith.model.pytorch.changes.recording import record_trace
from trilith.model.pytorch.changes.trace import Trace, is_same_trace
from trilith.ps.features import renamed_features
from trilith.ps.optimizers import RunningMean
from trilith.ps.store.description import describe_model
from trilith.ps.store.module_change import AxisMatch, ModuleChange, Move

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.model.pytorch.module import ModuleSpec
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.description import ModelDescription


class ModuleVariables:
    """A module's initial parameters, by variable name, and its initial buffers."""

    def __init__(
        self, spec: ModuleSpec, parameters: Mapping[str, Any], buffers: Mapping[str, Any]
    ) -> None:
        self.spec, self._parameters, self._buffers = spec, parameters, buffers

    def shapes(self) -> Mapping[str, DenseShape]:
        """Return the shape of each dense variable."""
        shapes = {
            name: DenseShape(array.shape or (1,), initial=array)
            for name, array in self._parameters.items()
            if array.size
        }
        for name, buffer in self._buffers.items():
            latest = RunningMean(group=1 + buffer.size, horizon=1.0)
            shapes[BUFFER + name] = DenseShape((1 + buffer.size,), optimizer=latest)
        return shapes

    def attach_to(self, shard: ShardSpec, stored: ModelDescription | None) -> ShardSpec:
        """Return a shard spec with the module's trace, and with the function that plans its changes."""
        shapes = {name: variable.shape for name, variable in self.shapes().items()}
        planner = partial(_plan_variables, self.spec, self._buffers, shapes)
        shard = replace(shard, trace=record_trace(self.spec), plan_change=planner)
        job, revision = describe_model([shard]), stored.revision if stored else 0
        if stored and _features(stored) == _features(job) and _module_shapes(stored) == shapes:
            # Only the revision tells servers with the previous code that the weights have moved.
            revision += bool(planner(stored, job, ()).moves)
        model = f"{shard.model}.{revision}" if revision else shard.model
        return replace(shard, model=model, revision=revision)

    def state_arrays(self, dense: Mapping[str, Any]) -> list[Any]:
        """Return the values of all parameters, followed by all buffers."""
        parameters = [
            dense[name].reshape(array.shape).astype(array.dtype, copy=False)
            if array.size
            else array
            for name, array in self._parameters.items()
        ]
        return parameters + [self.buffer_value(name, dense) for name in self._buffers]

    def buffer_value(self, name: str, dense: Mapping[str, Any]) -> Any:
        """Return a buffer's stored value, or its initial value if training has not changed it."""
        kept, initial = dense[BUFFER + name], self._buffers[name]
        return kept[1:].reshape(initial.shape).astype(initial.dtype) if kept[0] else initial


def _plan_variables(
    spec: ModuleSpec,
    buffers: Mapping[str, Any],
    now: Mapping[str, tuple[int, ...]],
    stored: ModelDescription,
    job: ModelDescription,
    reset: Collection[str],
) -> ModuleChange:
    """Return how to convert the stored variables of a module for the job, whose variables have the shapes `now`."""
    before = _module_shapes(stored)
    is_same = (
        is_same_trace(stored.trace, job.trace)
        if stored.trace
        else _features(stored) == _features(job)
    )
    is_same &= before in (now, _module_shapes(job))  # the warm-up saves only one shard
    if not before or (is_same and set(reset).isdisjoint(_features(job))):
        return ModuleChange()
    new = Trace.decode(job.trace)
    old = _stored_trace(spec, stored, job, new)
    renamed = renamed_features(stored.features or (), job.features or ())
    change = plan_change(old.encode(), job.trace, tuple(renamed.items()), frozenset(reset))
    # Constant buffers and counters are not in the traces.
    same = {name for name in now if name not in change.moves and before.get(name) == now[name]}
    # An embedding of zeros and a weight of zero would never train each other.
    tables = (job.tables[field.table] for field in spec.layout.fields)
    moves, may_zero = {}, all(table.initializer != "zeros" for table in tables)
    for name, (source, axes, zeroed, _) in change.moves.items():
        in_place = all(
            np.array_equal(*x) and len(x[0]) == size
            for x, size in zip(axes, new.variables[name], strict=False)
        )
        if name in reset or source in reset:
            moves[name] = Move(None, [], [])
        elif source == name and before[name] == now[name] and in_place:
            same.add(name)
        elif source and name.startswith(BUFFER):  # it is stored flat, after a count
            shapes = new.variables[name], old.variables[source]
            into, out_of = (
                np.append(0, 1 + np.ravel_multi_index(np.ix_(*side), shape or [1]))
                for side, shape in zip(zip(*axes, strict=True), shapes, strict=True)
            )
            initial = np.append(np.float32(0), buffers[name.removeprefix(BUFFER)])
            moves[name] = Move(source, [AxisMatch(into, out_of)], [], initial)
        else:
            moves[name] = Move(source, axes, zeroed if may_zero else [])
    groups = {
        "keep the weights of the remaining inputs": {n for n in moves if moves[n].source},
        "start fresh": {name for name in moves if not moves[name].source},
        "are dropped": before.keys() - now.keys() - {move.source for move in moves.values()},
    }
    notes = [f"{len(same)} of the module's {len(now)} variables are kept unchanged"]
    notes += [f"these {how}: {', '.join(sorted(names))}" for how, names in groups.items() if names]
    verified = "verified: apart from added and removed inputs, the module predicts as before"
    notes.append(f"predictions may change: {change.difference}" if change.difference else verified)
    return change._replace(moves=moves, replaced=frozenset(before) - same, notes=tuple(notes))


def _stored_trace(
    spec: ModuleSpec, stored: ModelDescription, job: ModelDescription, new: Trace
) -> Trace:
    """Return the stored module's trace. The current code supplies a trace or declarations that the store lacks."""
    trace = Trace.decode(stored.trace) if stored.trace else None
    if trace and new.declared.keys() <= trace.declared.keys():
        return trace
    shapes = _module_shapes(stored)
    parameters = {name: shape for name, shape in shapes.items() if not name.startswith(BUFFER)}
    with suppress(ModelOptionsError):  # the code may need a new feature
        rebuilt = Trace.decode(record_trace(_with_stored_features(spec, stored, job)))
        built = {
            n: shape or (1,) for n, shape in rebuilt.variables.items() if not n.startswith(BUFFER)
        }
        if built == parameters and rebuilt.variables.keys() <= shapes.keys():
            return replace(trace, declared=rebuilt.declared) if trace else rebuilt
    for name in shapes.keys() & new.variables.keys() - parameters.keys():
        is_same = shapes[name] == (1 + np.prod(new.variables[name]),)
        parameters[name] = new.variables[name] if is_same else (shapes[name][0] - 1,)
    inputs = new.inputs if _features(stored) == _features(job) else []
    return trace or Trace(inputs, parameters, [], 0, {}, is_approximate=False)


def _with_stored_features(
    spec: ModuleSpec, stored: ModelDescription, job: ModelDescription
) -> ModuleSpec:
    """Return the spec of the same code with the features of a stored model."""
    layout, current = spec.layout, _features(job)
    known = {field.name: field for field in layout.fields}
    fields, numbers, vectors = [], list[str](), [*layout.vectors]
    for feature in (feature for feature in stored.features or () if feature.in_use):
        name, size = feature.name, int(dict(feature.settings).get("size", 0))
        if feature.slot is not None:
            last = 1 if feature.kind in ("history", "sequence") else None  # it is not stored
            removed = FidField(name, feature.slot, feature.table or "", longest=last)
            fields.append(known.get(name, removed))
        elif name in current:
            numbers += layout.numbers[layout.dense_slices.get(name, slice(0))]
        else:
            numbers += [name, *(f"{at}\t{name}" for at in range(1, size))]
            vectors += [name] if size else []
    kept = tuple(name for name in numbers if name in vectors)
    layout = replace(layout, fields=tuple(fields), numbers=tuple(numbers), vectors=kept)
    never_empty = tuple(name for name in spec.never_empty if name in layout.field_names)
    return replace(spec, layout=layout, never_empty=never_empty)


def _features(model: ModelDescription) -> list[str]:
    return [feature.name for feature in model.features or () if feature.in_use]


def _module_shapes(model: ModelDescription) -> dict[str, tuple[int, ...]]:
    return {n: v.shape for n, v in model.dense.items() if n.startswith(("module.", BUFFER))}
