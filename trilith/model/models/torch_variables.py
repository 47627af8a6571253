"""The dense variables that store a PyTorch module's parameters and buffers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.model.model import BUFFER, DenseShape
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.model.models.torch_module import ModuleSpec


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
