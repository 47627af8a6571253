"""Batch normalization for streams, where a batch can be one example or one user's slate (docs/design/pytorch.md)."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

from trilith.model.models.pytorch.module import import_torch

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

# A smaller batch moves the running statistics proportionally less.
_FULL_BATCH = 64
# PyTorch's default. With more, the running statistics would describe only the last few users.
_MAX_MOMENTUM = 0.1


def streaming_batch_norm(examples: int) -> Any:
    """Return a context manager in which batch norm layers use their running statistics during training.

    examples: The batch size. The context manager's `updated` attribute lists the buffers that it changed.
    """
    return _batch_norm_mode_class()(min(examples / _FULL_BATCH, 1.0))


@cache
def _batch_norm_mode_class() -> Any:
    torch = import_torch()
    base: Any = torch.overrides.TorchFunctionMode

    class StreamingBatchNorm(base):  # type: ignore[misc]
        def __init__(self, fullness: float) -> None:
            super().__init__()
            self._fullness = fullness
            self.updated: list[Any] = []

        def __torch_function__(
            self,
            func: Callable[..., Any],
            types: object,
            args: Sequence[Any] = (),
            kwargs: Mapping[str, Any] | None = None,
        ) -> Any:
            kwargs = kwargs or {}
            # batch_norm() passes on its input, running mean and running variance by position, and the other arguments
            # by name. A layer without running statistics passes None for them.
            updates_statistics = (
                func is torch.nn.functional.batch_norm
                and kwargs["training"]
                and args[1] is not None
            )
            if not updates_statistics:
                return func(*args, **kwargs)

            self.updated += args[1:]
            x, mean, variance = args
            share = min(kwargs["momentum"], _MAX_MOMENTUM) * self._fullness
            x = _update_and_normalize(x, mean, variance, share, kwargs["eps"])
            if kwargs["weight"] is not None:
                x = x * kwargs["weight"]
            if kwargs["bias"] is not None:
                x = x + kwargs["bias"]
            return x.movedim(-1, 1).contiguous()

    return StreamingBatchNorm


def _update_and_normalize(x: Any, mean: Any, variance: Any, share: float, eps: float) -> Any:
    """Mix a batch into the running statistics, in place, and return it normalized by the result.

    x: [n, channels, ...]; the result has the channels last. share: the batch's weight in the mixture.
    """
    x = x.movedim(1, -1)
    if not x.numel():
        return x
    shifted = x - mean
    values = shifted.reshape(-1, len(mean))
    step = share * values.mean(0)
    # Deviations from the running mean include the variance between batches, which PyTorch leaves out.
    # The mixture's variance is its mean squared deviation from the old mean, minus the squared shift of the mean.
    mixed = (1 - share) * variance + share * values.square().mean(0) - step.square()
    mean.add_(step.detach())
    variance.copy_(mixed.detach())
    return (shifted - step) * (mixed + eps).rsqrt()
