"""Read a checkpoint's trace. The current code supplies the parts that earlier releases did not store.

A trace records a module's variables and operations. A checkpoint has a full trace, a trace without *details* such as
its buffers, or no trace. To fill the gaps, the current code is traced with the stored features and labels, which
gives the *rebuilt* trace. A buffer's dense variable is flat, and has one marker before its values.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.base.module_calls import describes_module
from trilith.model.errors import ModelOptionsError
from trilith.model.features import FidField
from trilith.model.model import BUFFER
from trilith.model.models.pytorch.buffers import BYTES
from trilith.model.models.pytorch.changes.buffer_origins import buffer_arrays, is_batch_norm_buffer
from trilith.model.models.pytorch.changes.checksum import Checksum
from trilith.model.models.pytorch.changes.matching import match_equal_keys
from trilith.model.models.pytorch.changes.recording import record_trace
from trilith.model.models.pytorch.changes.trace import Constant, Trace, VariableName

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Mapping

    from numpy.typing import NDArray

    from trilith.model.models.pytorch.changes.trace import Argument, Shape
    from trilith.model.models.pytorch.module import ModuleSpec
    from trilith.ps.store.description import ModelDescription


class StoredModule(NamedTuple):
    """The module that wrote a checkpoint.

    initial_buffers: The values that buffers had if the checkpoint lacks them.
    uncertain: The random ones among those whose values the current code may not reproduce.
    """

    trace: Trace
    initial_buffers: Mapping[str, NDArray[Any]] = {}
    uncertain: tuple[str, ...] = ()


def feature_names(model: ModelDescription) -> list[str]:
    return [feature.name for feature in model.features or () if feature.in_use]


def module_shapes(model: ModelDescription) -> dict[str, Shape]:
    """Return the shapes of the dense variables that belong to a module."""
    names = (name for name in model.dense if name.startswith(("module.", BUFFER)))
    return {name: model.dense[name].shape for name in names}


def may_lack_buffers(stored: ModelDescription) -> bool:
    """Return whether a checkpoint comes from a release that would not have stored some of its buffers."""
    if not _own_buffers(stored.dense):
        return False
    return not (stored.trace and Trace.decode(stored.trace).has_details)


def read_stored_module(
    spec: ModuleSpec, stored: ModelDescription, job: ModelDescription
) -> StoredModule:
    """Return a checkpoint's module. `spec` and `job` describe the current one."""
    job_trace = Trace.decode(job.trace)
    trace = Trace.decode(stored.trace) if stored.trace else None
    # The job may declare feature_axes for variables that had none in the stored trace.
    lacks_declarations = trace is None or not job_trace.declared.keys() <= trace.declared.keys()
    if trace and trace.has_details and not lacks_declarations:
        return StoredModule(trace)

    rebuilt_spec = _rebuild_spec(spec, stored, job)
    rebuilt = Trace.decode(record_trace(rebuilt_spec))
    shapes = module_shapes(stored)
    # _rebuild_spec() returns an equal spec both if nothing has changed and if the code rejects the stored features.
    has_stored_features = rebuilt_spec != spec or feature_names(stored) == feature_names(job)

    if has_stored_features and _has_variables(rebuilt, shapes):
        # The rebuilt trace stands in for a missing one. Without a torch_version, it counts as lacking details, so its
        # buffers are recovered below.
        trace = trace or replace(rebuilt, torch_version="")
        trace = replace(trace, declared={**rebuilt.declared, **trace.declared})
    elif trace is None:
        # The current code does not reproduce the stored module, so the result is a trace without steps.
        inputs = job_trace.inputs if feature_names(stored) == feature_names(job) else []
        trace = Trace(inputs, _guess_variables(shapes, job_trace), steps=[], logits=0, declared={})

    if trace.has_details:
        return StoredModule(trace)
    return _recover_buffers(trace, shapes, rebuilt, _initial_buffers(rebuilt_spec, rebuilt))


def _rebuild_spec(spec: ModuleSpec, stored: ModelDescription, job: ModelDescription) -> ModuleSpec:
    """Return the spec of the current code with the stored features and labels, or else `spec` itself."""
    rebuilt = replace(spec, labels=len(stored.labels)) if stored.labels else spec
    if feature_names(stored) != feature_names(job):
        rebuilt = _with_stored_features(rebuilt, stored, job)

    try:
        record_trace(rebuilt)
    except ModelOptionsError:  # the code needs a new feature or label
        return spec
    return rebuilt


def _with_stored_features(
    spec: ModuleSpec, stored: ModelDescription, job: ModelDescription
) -> ModuleSpec:
    """Return the spec with the checkpoint's features, in their stored order."""
    layout = spec.layout
    job_features = feature_names(job)
    job_fields = {field.name: field for field in layout.fields}

    fields = []
    numbers: list[str] = []
    vectors = set(layout.vectors)
    for feature in stored.features or ():
        name = feature.name
        if not feature.in_use:
            continue

        # A feature with a slot has IDs. The others are numeric: still in the job, a removed vector or a removed
        # number.
        if feature.slot is not None:
            # The checkpoint lacks the length of a removed sequence, so 1 stands in for it.
            last = 1 if feature.kind in ("history", "sequence") else None
            removed = FidField(name, feature.slot, feature.table or "", longest=last)
            fields.append(job_fields.get(name, removed))
        elif name in job_features:
            numbers += layout.numbers[layout.dense_slices.get(name, slice(0))]
        elif size := int(dict(feature.settings).get("size", 0)):
            # The vector's first number has its name, and each other one also has its index.
            numbers += [name, *(f"{index}\t{name}" for index in range(1, size))]
            vectors.add(name)
        else:
            numbers.append(name)

    stored_vectors = tuple(name for name in numbers if name in vectors)
    layout = replace(layout, fields=tuple(fields), numbers=tuple(numbers), vectors=stored_vectors)
    never_empty = tuple(name for name in spec.never_empty if name in layout.field_names)
    return replace(spec, layout=layout, never_empty=never_empty)


def _has_variables(trace: Trace, stored: Mapping[str, Shape]) -> bool:
    """Return whether a trace has exactly the stored parameters, and only stored statistics."""
    shapes = _dense_shapes(trace)
    parameters = {name for name in stored if not name.startswith(BUFFER)}
    return all(shapes.get(name) == stored.get(name) for name in (*parameters, *trace.variables))


def without_bytes(shapes: Mapping[str, Shape]) -> dict[str, Shape]:
    """Leave out the second variables of buffers, which earlier releases did not have."""
    return {name: shape for name, shape in shapes.items() if not name.endswith(BYTES)}


def _dense_shapes(trace: Trace) -> dict[str, Shape]:
    """Return the shapes as they are stored: a buffer is flat with a marker, and a scalar has the shape (1,)."""
    return {
        name: (1 + math.prod(shape),) if name.startswith(BUFFER) else shape or (1,)
        for name, shape in trace.shapes.items()
    }


def _guess_variables(stored: Mapping[str, Shape], job: Trace) -> dict[str, Shape]:
    """Return the variables of a stored module that has neither a trace nor matching code."""
    job_shapes = _dense_shapes(job)
    variables = {}
    for name, shape in stored.items():
        if name in job.constant_buffers:
            continue

        if name in job.variables and job_shapes[name] == shape:
            variables[name] = job.variables[name]
        elif not name.startswith(BUFFER):
            variables[name] = shape
        elif name in job.variables or "running_" in name:
            variables[name] = (shape[0] - 1,)  # without the marker
    return variables


def _own_buffers(names: Iterable[str]) -> list[str]:
    """Return the buffers among these dense variables that do not belong to batch norms."""
    buffers = (name for name in names if name.startswith(BUFFER))
    return [name for name in buffers if not is_batch_norm_buffer(name)]


def _initial_buffers(spec: ModuleSpec, trace: Trace) -> dict[str, NDArray[Any]]:
    return {name: _create_buffers(spec)[name] for name in _own_buffers(trace.buffers)}


@describes_module
@lru_cache(maxsize=1)
def _create_buffers(spec: ModuleSpec) -> dict[str, NDArray[Any]]:
    return buffer_arrays(spec.create_module())


def _recover_buffers(
    trace: Trace,
    shapes: Mapping[str, Shape],
    rebuilt: Trace,
    rebuilt_values: Mapping[str, NDArray[Any]],
) -> StoredModule:
    """Describe the buffers of an earlier release's trace, by comparing it with that of the current code.

    shapes: The shapes of the stored dense variables.
    rebuilt_values: The initial values that the current code gives its buffers, except for those of batch norms.
    """
    stored_names = _pair_buffers(trace, shapes, rebuilt)
    trace = _name_constants(trace, rebuilt, stored_names)
    recorded = {constant.buffer: constant for constant in trace.constants() if constant.has_values}

    # Layers and buffers draw from one generator, in the order of their creation.
    has_same_draws = [*trace.variables.values()] == [*rebuilt.variables.values()]

    buffers = {}
    values = {}
    redrawn = []  # the random buffers whose values only the current code supplies
    for name, stored_name in stored_names.items():
        buffer = rebuilt.buffers[name]
        # Prefer the values in the stored trace. They also show whether the current code draws the same numbers.
        if name in rebuilt_values and stored_name in recorded:
            values[stored_name] = np.array(recorded[stored_name].values, buffer.dtype)
            if buffer.origin == "random" and not buffer.is_initial(values[stored_name]):
                has_same_draws = False
            buffer = buffer._replace(checksum=Checksum.of(values[stored_name]))
        elif name in rebuilt_values:
            values[stored_name] = rebuilt_values[name]
            if buffer.origin == "random":
                redrawn.append(stored_name)
        buffers[stored_name] = buffer

    uncertain = () if has_same_draws else tuple(redrawn)
    return StoredModule(replace(trace, buffers=buffers), values, uncertain)


def _pair_buffers(trace: Trace, stored: Mapping[str, Shape], rebuilt: Trace) -> dict[str, str]:
    """Return the stored name of each rebuilt buffer that has kept its size."""
    rebuilt_shapes = _dense_shapes(rebuilt)
    pairs = {name: name for name in rebuilt.buffers if stored.get(name) == rebuilt_shapes[name]}

    # Pair renamed buffers in order: first by the last word of their names and their size, and then by size alone.
    old = {name: shape for name, shape in stored.items() if name not in trace.variables}
    new = {name: rebuilt_shapes[name] for name in rebuilt.constant_buffers}
    pairs = match_equal_keys(_with_attributes(old), _with_attributes(new), pairs)
    return match_equal_keys(old, new, pairs)


def _with_attributes(shapes: Mapping[str, Shape]) -> dict[str, Hashable]:
    return {name: (VariableName.parse(name).attribute, shape) for name, shape in shapes.items()}


def _name_constants(trace: Trace, rebuilt: Trace, stored_names: Mapping[str, str]) -> Trace:
    """Mark the constants that are buffers, if both traces read constants of their dtype and shape equally often."""
    stored_reads = _reads_by_form(trace)
    reads = {
        form: names
        for form, names in _reads_by_form(rebuilt).items()
        if len(names) == len(stored_reads[form])
    }

    def convert(argument: Argument) -> Argument:
        if not isinstance(argument, Constant):
            return argument
        # Constants are visited in order, so the nth stored read of a form takes the name of the nth rebuilt read.
        names = reads.get((argument.dtype, argument.shape))
        buffer = stored_names.get(names.popleft(), "") if names else ""
        return replace(argument, buffer=buffer)

    return trace.with_arguments(convert)


def _reads_by_form(trace: Trace) -> dict[Hashable, deque[str]]:
    """Return the buffer of each constant, or "" for none, by dtype and shape."""
    reads: dict[Hashable, deque[str]] = defaultdict(deque)
    for constant in trace.constants():
        reads[constant.dtype, constant.shape].append(constant.buffer)
    return reads
