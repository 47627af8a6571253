"""The dense variables that store a PyTorch module's parameters and buffers."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from trilith.model.model import BUFFER, DenseShape
from trilith.model.models.pytorch.buffers import (
    buffer_shape,
    decode_buffer,
    encode_buffer,
    has_values,
)
from trilith.model.models.pytorch.changes.conversion import ModuleConverter
from trilith.model.models.pytorch.changes.recording import record_trace
from trilith.ps.device_array import DeviceArray
from trilith.ps.store.description import describe_model

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import NDArray

    from trilith.base.arrays import F32
    from trilith.model.models.pytorch.module import ModuleSpec
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.description import ModelDescription


class ModuleVariables:
    """A module's initial parameters, by variable name, and its initial buffers."""

    def __init__(
        self, spec: ModuleSpec, parameters: Mapping[str, F32], buffers: Mapping[str, NDArray[Any]]
    ) -> None:
        self.spec = spec
        self._parameters = parameters
        self._buffers = buffers

    def shapes(self) -> Mapping[str, DenseShape]:
        """Return the shape and the initial values of each dense variable.

        A scalar parameter gets the shape (1,), and an empty one gets no variable.
        """
        shapes = {
            name: DenseShape(array.shape or (1,), initial=array)
            for name, array in self._parameters.items()
            if array.size
        }
        for key, buffer in self._buffers.items():
            for name, initial in encode_buffer(BUFFER + key, buffer).items():
                shapes[name] = buffer_shape(initial.size, initial)
        return shapes

    def attach_to(self, shard: ShardSpec, stored: ModelDescription | None) -> ShardSpec:
        """Return a shard spec with the module's trace and revision, and the function that plans its changes.

        The revision rises if the module's code has changed in a way that the features and shapes do not show. It is
        appended to the model's identity, so that servers with the stored code do not use the new weights.

        stored: The description of the checkpoint's model, if there is one.
        """
        shapes = {name: variable.shape for name, variable in self.shapes().items()}
        converter = ModuleConverter(self.spec, shapes)
        shard = replace(shard, trace=record_trace(self.spec), plan_change=converter.plan)

        revision = stored.revision if stored else 0
        if stored and converter.needs_revision(stored, describe_model([shard])):
            revision += 1
        model = f"{shard.model}.{revision}" if revision else shard.model
        return replace(shard, model=model, revision=revision)

    def state_arrays(self, dense: Mapping[str, F32]) -> list[NDArray[Any]]:
        """Return the values of all parameters, followed by all buffers. A DeviceArray is returned as it is."""
        arrays = []
        for name, initial in self._parameters.items():
            values: Any = dense[name] if initial.size else initial
            if not isinstance(values, DeviceArray):
                values = values.reshape(initial.shape).astype(initial.dtype, copy=False)
            arrays.append(values)
        return arrays + [self.buffer_value(name, dense) for name in self._buffers]

    def buffer_value(self, name: str, dense: Mapping[str, F32]) -> NDArray[Any]:
        """Return a buffer's stored values, or its initial values if an earlier release did not store them."""
        initial = self._buffers[name]
        if not has_values(dense[BUFFER + name]):
            return initial
        return decode_buffer(BUFFER + name, dense, initial.dtype).reshape(initial.shape)
