"""The parameter that represents a table. Operations on it act on the table, or are rejected (docs/design/library.md#embeddings)."""

import re
import warnings
from typing import Any

import torch

from trilith.torch.gradients import Accumulator, unsupported_error
from trilith.torch.storage import require_local
from trilith.torch.torch_private import as_plain_tensors
from trilith.torch.watched import reject_collective

# The names of the operations that use only a tensor's metadata, and so may act on the scalar itself.
_IGNORES_VALUES = re.compile(
    r"__(get|set|repr|format|dir|hash|len)__|_?(is|has|new|register)_.*|.*(_like|storage|size)"
    r"|dim|ndimension|numel|nelement|stride|data_ptr|(requires_grad|detach)_|grad|backward"
)
# The names of the operations that change a tensor, or index it, which allows a change. In-place methods end with "_".
_WRITES = re.compile(r".*[^_]_|__[gs]etitem__")
# These operations are ignored with a warning, because the table initializes its own rows.
_INITIALIZERS = ("normal_", "uniform_", "constant_", "zero_", "fill_")
_CONVERSIONS = ("to", "cpu", "float")
# PyTorch finds a parameter's autograd node as the first input of `parameter.view_as(parameter)`, for example to run an
# optimizer in the backward pass. So the handle must be the first input of these operations' results.
_NODE_FINDERS = ("view_as", "expand_as")


class Handle(torch.nn.Parameter):
    """A scalar to autograd. Its `grad` has one row for each ID that has a gradient."""

    table_gradient: Accumulator
    __deepcopy__ = None  # type: ignore[assignment]  # use __reduce_ex__

    def __reduce_ex__(self, _: Any) -> Any:
        return bind, (torch.zeros_like(self, requires_grad=self.requires_grad), self.table_gradient)

    @property
    def grad(self) -> torch.Tensor | None:
        return self.table_gradient.grad

    @grad.setter
    def grad(self, grad: torch.Tensor | None) -> None:
        self.table_gradient.replace(grad)

    def register_hook(self, hook: Any) -> Any:
        removable = torch.utils.hooks.RemovableHandle(self.table_gradient.hooks)
        self.table_gradient.hooks[removable.id] = hook
        return removable

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Intercept each PyTorch operation that has a handle among its arguments."""
        name = func.__name__
        kwargs = kwargs or {}
        # `tensor.data` arrives as its descriptor's __get__ or __set__. Reading it is like detach().
        accesses_data = getattr(func, "__self__", None) is torch.Tensor.data
        if accesses_data:
            name = "detach" if name == "__get__" else "set data"

        if name in ("_foreach_copy_", "_foreach_lerp_"):
            method = getattr(torch.Tensor, name.removeprefix("_foreach_"))
            for target, source in zip(args[0], args[1], strict=True):
                method(target, source, *args[2:], **kwargs)
            return args[0]

        with as_plain_tensors():
            if _IGNORES_VALUES.fullmatch(name):
                return func(*args, **kwargs)

            first, *rest = list(args) + list(kwargs.values())
            if name == "detach":
                return bind(first.detach(), first.table_gradient)
            # Copying or averaging from one handle to another acts on their tables.
            if name in ("copy_", "lerp_") and type(first) is cls and type(rest[0]) is cls:
                weight = float(rest[1]) if name == "lerp_" else 1.0
                source = require_local(rest[0].table_gradient.storage, name)
                require_local(first.table_gradient.storage, name).interpolate_toward(source, weight)
                return first
            if name in _INITIALIZERS:
                warnings.warn(f"trilith.torch ignores {name}; use init_std or assign", stacklevel=2)
                return first
            if name == "set data":
                raise unsupported_error("assigning to its parameter's data, which FSDP does too")
            if _WRITES.fullmatch(name) or kwargs.get("out") is not None:
                raise unsupported_error(f"{name} on its parameter")
            if name in _CONVERSIONS and func(*args, **kwargs) is first:
                return first  # the conversion changes nothing
            if name in _NODE_FINDERS and rest and rest[0] is first:
                return _resolve_handles(first)
            if type(first) is cls and not first.table_gradient.ddp_wrappers:
                reject_collective(func)

            # Any other operation reads values, and gets a copy of the embeddings.
            try:
                return func(
                    *_resolve_handles(args),
                    **{key: _resolve_handles(value) for key, value in kwargs.items()},
                )
            except RuntimeError as error:
                raise unsupported_error(f"this {name} on its parameter ({error})") from error


def _resolve_handles(value: Any) -> Any:
    """Replace each handle with a copy of its embeddings.

    If gradients are recorded, the handle's scalar, which is 0, is added to the copy. A loss that uses the copy, such as
    a weight penalty, then gives the handle a gradient, which Accumulator.finish_backward_pass() rejects.
    """
    if type(value) in (list, tuple):
        return [_resolve_handles(item) for item in value]
    if type(value) is not Handle:
        return value

    accumulator = value.table_gradient
    storage = require_local(accumulator.storage, "reading the values of its parameter")
    rows = accumulator.track_weight_copy(torch.from_numpy(storage.state()["weights"]).to(value))
    return value + rows if value.requires_grad and torch.is_grad_enabled() else rows


# The pickles of released modules name this function.
def bind(scalar: Any, accumulator: Accumulator) -> Any:
    """Turn a scalar into a table's handle. This is done in place, because an optimizer may already hold it."""
    if type(scalar) is not Handle:
        # Only a tensor that requires a gradient accepts hooks, so a frozen one is unfrozen for a moment.
        requires_grad = scalar.requires_grad
        scalar.requires_grad_().register_hook(accumulator.finish_backward_pass)
        scalar.register_post_accumulate_grad_hook(accumulator.accumulate_gradient)
        scalar.requires_grad_(requires_grad)
        scalar.__class__ = Handle
        scalar.table_gradient = accumulator
    return scalar
