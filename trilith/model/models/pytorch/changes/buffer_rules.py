"""Decide which buffers keep their stored values (docs/design/pytorch.md#buffers).

`old` is the checkpoint's trace (its record of the module's operations), and `new` is the job's. A trace's
`constant_buffers` are those that it does not treat as weights. Each of them is either kept whole or starts fresh.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.model.models.pytorch.changes.matching import match_equal_keys, with_counts
from trilith.model.models.pytorch.changes.trace import Constant, VariableName

if TYPE_CHECKING:
    from collections.abc import Hashable, Mapping

    from trilith.model.models.pytorch.changes.job_edit import JobEdit
    from trilith.model.models.pytorch.changes.trace import Argument, Buffer, Trace


def random_float_buffers(*traces: Trace) -> set[str]:
    """Return the buffers that act as frozen layers, such as random projections."""
    return {
        name
        for trace in traces
        for name, buffer in trace.buffers.items()
        if buffer.origin == "random" and buffer.dtype == "float32"
    }


def irregular_buffers(old: Trace, new: Trace, edit: JobEdit) -> set[str]:
    """Return the buffers that look random, if added or removed features may have redrawn them.

    The result is empty if a feature has changed its shape.
    """
    has_added_or_removed_features = bool(edit.silent)  # a reset feature counts as both
    if not has_added_or_removed_features or edit.resized:
        return set()
    buffers = [*old.buffers.items(), *new.buffers.items()]
    return {name for name, buffer in buffers if buffer.origin == "irregular"}


def follows_job(old: Buffer, new: Buffer, edit: JobEdit) -> bool:
    """Return whether a buffer must take the code's values, because they follow from the features or labels.

    This is assumed if its shape has changed, or if its initial values have changed together with the features or labels.
    """
    return old.shape != new.shape or (not edit.is_empty and new.is_edited(old))


def kept_buffers(
    old: Trace, new: Trace, edit: JobEdit, sources: Mapping[str, str]
) -> dict[str, str]:
    """Return the stored name of each buffer that keeps its values. This leaves out the traces' variables.

    sources: The stored name for each of the job's names that is matched so far. If a layer's variables are matched
        with those of a stored layer, its buffers are first looked for in that stored layer.
    """
    pairs = {name: sources[name] for name in new.constant_buffers if name in sources}
    stored_layer_of = {
        VariableName.parse(name).layer: VariableName.parse(source).layer
        for name, source in sources.items()
    }

    old_names = {name: VariableName.parse(name) for name in old.constant_buffers}
    new_names = {name: VariableName.parse(name) for name in new.constant_buffers}
    in_stored_layers = {
        name: parts._replace(layer=stored_layer_of[parts.layer])
        for name, parts in new_names.items()
        if parts.layer in stored_layer_of
    }
    # Each call pairs only the remaining buffers: by name within paired layers, then by full name, and then by use.
    pairs = match_equal_keys(old_names, in_stored_layers, pairs)
    pairs = match_equal_keys(old_names, new_names, pairs)
    pairs = match_equal_keys(_use_keys(old), _use_keys(new), pairs)

    return {
        name: source
        for name, source in pairs.items()
        if not follows_job(old.buffers[source], new.buffers[name], edit)
        and edit.reset.isdisjoint([name, source])
    }


def with_kept_values(new: Trace, old: Trace, kept: Mapping[str, str]) -> Trace:
    """Return the job's trace with the stored trace's values in the buffers that are kept."""
    stored = {constant.buffer: constant.values for constant in old.constants()}

    def convert(argument: Argument) -> Argument:
        if isinstance(argument, Constant) and kept.get(argument.buffer) in stored:
            return replace(argument, values=stored[kept[argument.buffer]])
        return argument

    return new.with_arguments(convert)


def _use_keys(trace: Trace) -> dict[str, Hashable]:
    """Return the properties by which a renamed buffer is recognized, in the order of use."""
    keys = {}
    for name in trace.in_order_of_use(trace.constant_buffers):
        buffer = trace.buffers[name]
        kind = VariableName.parse(name).kind
        keys[name] = (kind, buffer.shape, buffer.dtype, buffer.origin, trace.first_operator(name))
    return with_counts(keys)
