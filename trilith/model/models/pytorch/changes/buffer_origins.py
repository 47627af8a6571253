"""Describe the initial values of a module's buffers, and find out which are random."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.model import BUFFER
from trilith.model.models.pytorch.buffers import needs_bytes
from trilith.model.models.pytorch.changes.checksum import Checksum
from trilith.model.models.pytorch.changes.operators import intercept_operators
from trilith.model.models.pytorch.changes.trace import Buffer
from trilith.model.models.pytorch.module import import_torch, persistent_buffers

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from numpy.typing import NDArray

    from trilith.model.models.pytorch.changes.operators import Module, Operator, Tensor
    from trilith.model.models.pytorch.changes.trace import BufferOrigin
    from trilith.model.models.pytorch.module import ModuleSpec

# Among this many random floats, hardly any are equal. Masks and most formulas repeat their values.
_INSPECTED_VALUES = 1024
_LEAST_DISTINCT_SHARE = 0.99


def find_buffers(module: Module) -> dict[str, Tensor]:
    """Return the persistent buffers by dense variable. Integer parameters cannot train, so they count too."""
    buffers = {BUFFER + name: buffer for name, buffer in persistent_buffers(module).items()}
    return buffers | {
        name: parameter
        for name, parameter in module.named_parameters("module")
        if parameter.numel() and not parameter.is_floating_point()
    }


def buffer_arrays(module: Module) -> dict[str, NDArray[Any]]:
    """Return the result of find_buffers() as NumPy views."""
    return {name: tensor.numpy(force=True) for name, tensor in find_buffers(module).items()}


def describe_buffers(module: Module) -> dict[str, Buffer]:
    """Describe the buffers of a new module, as if none were random."""
    return {
        name: Buffer(
            shape=values.shape,
            dtype=values.dtype.name,
            origin=_apparent_origin(values),
            checksum=Checksum.of(values),
            has_bytes=needs_bytes(values),
        )
        for name, values in buffer_arrays(module).items()
    }


def mark_random_buffers(spec: ModuleSpec, buffers: Mapping[str, Buffer]) -> dict[str, Buffer]:
    """Create the module again with other random numbers, and mark the buffers that then differ."""
    marked = dict(buffers)
    if all(map(is_batch_norm_buffer, buffers)):
        return marked

    with intercept_operators(_draw_twice):
        module = spec.create_module()
    for name, values in buffer_arrays(module).items():
        if not buffers[name].is_initial(values):
            marked[name] = buffers[name]._replace(origin="random")
    return marked


def is_batch_norm_buffer(name: str) -> bool:
    """Return whether a buffer is one of those that start the same in every module, and that training changes."""
    return name.endswith((".running_mean", ".running_var", ".num_batches_tracked"))


def _apparent_origin(values: NDArray[Any]) -> BufferOrigin:
    """Classify a buffer by its values alone.

    It is "filled" if all values are equal, "irregular" if they are unsorted floats of which hardly any repeat, and
    otherwise "computed". mark_random_buffers() cannot redraw the values of NumPy's seeded generators, so "irregular" is
    the only sign that those are random.
    """
    if (values == values.flat[0]).all():
        return "filled"
    if values.dtype.kind != "f":
        return "computed"

    sample = values.flat[:_INSPECTED_VALUES]
    are_distinct = len(np.unique(sample)) >= _LEAST_DISTINCT_SHARE * len(sample)
    rises = sample[1:] > sample[:-1]
    is_sorted = rises.all() or not rises.any()
    return "irregular" if are_distinct and not is_sorted else "computed"


def _draw_twice(operator: Operator, args: Sequence[object], kwargs: dict[str, object]) -> object:
    """Run a random operator twice, so that it gives other results.

    Another seed would not affect a module that sets its own.
    """
    if import_torch().Tag.nondeterministic_seeded in operator.tags:
        operator(*args, **kwargs)
    return operator(*args, **kwargs)
