"""The autograd functions that connect a model's graph to the handles of its tables."""

from typing import Any

import torch


class Lookup(torch.autograd.Function):
    """Makes looked-up rows depend on the handle, and passes their gradient to the accumulator."""

    @staticmethod
    def forward(ctx: Any, handle: torch.Tensor, lookup: tuple[Any, ...]) -> torch.Tensor:
        # The second field is the first argument of Accumulator.add().
        ctx.accumulator, ctx.lookup, rows = lookup
        ctx.zero = torch.zeros_like(handle)
        if ctx.accumulator.ddp_wrappers:
            # With find_unused_parameters, DDP passes None for the outputs that the loss does not use. Zeros in its
            # place would train the IDs of those outputs.
            ctx.set_materialize_grads(False)
        return rows  # type: ignore[no-any-return]

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor | None) -> tuple[torch.Tensor, None]:
        if grad is not None:
            ctx.accumulator.add(ctx.lookup, grad)
        return ctx.zero, None


class DependOnHandles(torch.autograd.Function):
    """Copies a tensor. Its backward pass gives each handle a gradient of zero, as a lookup does."""

    @staticmethod
    def forward(ctx: Any, tensor: torch.Tensor, *handles: torch.Tensor) -> torch.Tensor:
        ctx.set_materialize_grads(False)
        ctx.zeros = [torch.zeros_like(handle) for handle in handles]
        return tensor.clone()

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor | None) -> tuple[torch.Tensor | None, ...]:
        return grad, *ctx.zeros
