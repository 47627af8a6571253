"""Let a module's encode_context() run once for all candidates of a request (docs/design/pytorch.md)."""

from __future__ import annotations

from collections import UserDict
from enum import IntEnum
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.model.models.pytorch.inputs import ModuleInputs

_BY_NAME = ("embeddings", "scalars", "vectors", "histories", "lengths", "weights")


class Sharing(IntEnum):
    """The ways to give n candidates a context that has one row, cheapest first."""

    BROADCAST = 1  # the module's own operations broadcast the row
    EXPAND = 2  # a view with n rows
    COPY = 3

    def repeat(self, value: Any, n: int) -> Any:
        """Prepare a tensor, or the tensors in a tuple, list or dict, for n candidates."""
        if isinstance(value, dict):
            return {name: self.repeat(item, n) for name, item in value.items()}
        if isinstance(value, tuple | list):
            make = getattr(value, "_make", type(value))  # a named tuple has its own constructor
            return make([self.repeat(item, n) for item in value])
        if self is Sharing.BROADCAST or not getattr(value, "ndim", 0):
            return value
        view = value.expand(n, *value.shape[1:])
        return view.contiguous() if self is Sharing.COPY else view


class _RecordingDict(UserDict[str, Any]):
    """A mapping that adds each key that is read to a set."""

    def __init__(self, tensors: Mapping[str, Any], read: set[str]) -> None:
        self.data = dict(tensors)
        self._read = read

    def __getitem__(self, name: str) -> Any:
        tensor = self.data[name]
        self._read.add(name)
        return tensor


class ContextInputs:
    """The argument of encode_context() and the towers. It offers features only by name, so `read` lists all that the result depends on."""

    def __init__(self, x: ModuleInputs, method: str = "encode_context") -> None:
        self.read: set[str] = set()
        self.is_synthetic = x.is_synthetic
        self._x = x
        self._method = method

    def __getattr__(self, name: str) -> Mapping[str, Any]:
        if name in _BY_NAME:  # on demand, because splitting hundreds of features is slow
            tensors = _RecordingDict(getattr(self._x, name), self.read)
            setattr(self, name, tensors)
            return tensors
        raise AttributeError(
            f"{self._method}() has no x.{name}, which mixes the context with the candidate; "
            f"read features by name from x.{', x.'.join(_BY_NAME)}"
        )
