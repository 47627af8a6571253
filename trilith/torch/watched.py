"""Tensor types for a table's gradient, which notice the operations that its values do not show."""

from __future__ import annotations

from typing import Any

import torch

from trilith.base.errors import SpecError
from trilith.torch.torch_private import as_plain_tensors, is_collective


class WatchedGradient(torch.Tensor):
    """A gradient that records a zero_grad() which keeps the tensor, even if it was all zeros before."""

    was_zeroed = False

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not all(issubclass(cls, kind) for kind in types):
            return NotImplemented  # another argument, such as a handle, intercepts the operation

        name = getattr(func, "__name__", None)
        if name in ("zero_", "_foreach_zero_"):
            for tensor in args if name == "zero_" else args[0]:
                if isinstance(tensor, WatchedGradient):
                    tensor.was_zeroed = True
        with as_plain_tensors():
            return func(*args, **(kwargs or {}))


class LocalGradient(WatchedGradient):
    """A gradient whose rows belong to other IDs on each rank, or a tensor that was computed from one."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        reject_collective(func)
        result = super().__torch_function__(func, types, args, kwargs)
        # A scalar, such as the norm, has no rows, so the ranks may combine it.
        has_rows = type(result) is torch.Tensor and result.ndim > 0
        return result.as_subclass(cls) if has_rows else result


def reject_collective(func: Any) -> None:
    """Raise SpecError if a function sends tensors between ranks."""
    if is_collective(func) and has_other_ranks():
        raise SpecError(
            f"a trilith.torch embedding does not support {func.__name__} on its gradient or its "
            "parameter, because their rows belong to other IDs on each rank; wrap the model in "
            "DistributedDataParallel, which averages the gradients by ID"
        )


def has_other_ranks() -> bool:
    distributed = torch.distributed
    has_group = distributed.is_available() and distributed.is_initialized()
    return has_group and distributed.get_world_size() > 1
