"""Accumulate a table's gradients, and apply them when a PyTorch optimizer steps (ADR 0088).

A scalar parameter, the handle, represents the table to PyTorch. Its gradient is the L2 norm of the table's
accumulated gradient. If PyTorch scales or clears that norm, the table's gradient is scaled or cleared too.
"""

from __future__ import annotations

import math
import warnings
import weakref
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trilith.base.errors import NonFiniteGradientError
from trilith.ps.gradients import GRADIENT_LIMIT, check_gradient
from trilith.ps.table.arrays import for_kernel
from trilith.torch.hinted import Total, summed
from trilith.torch.optimizers import matching_optimizer, usable_rate

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.ps.optimizers import Optimizer
    from trilith.torch.ids import Ids
    from trilith.torch.storage import Storage

# Warn about a table that was never updated after this many backward passes, or after this many of them were
# followed by a step of an optimizer that lacks the handle. The margins allow for accumulation and for GANs.
_MOST_PASSES = 256
_MOST_MISSED_STEPS = 8

# The accumulator of each handle, by the handle's id().
_accumulators: weakref.WeakValueDictionary[int, Accumulator] = weakref.WeakValueDictionary()
_optimizer_steps = 0


class _Occurrences(NamedTuple):
    """The gradient of one lookup: uint64[n] keys, which may repeat, their row hints, and float32[n, dim]."""

    keys: U64
    hints: I64
    grads: F32
    strings: dict[int, str]


class Accumulator:
    """The gradient of one table since its last step. Like a parameter's gradient, it is not copied."""

    def __init__(self, storage: Storage) -> None:
        self.storage = storage
        self.handle: torch.Tensor | None = None
        # The lookups of the running backward pass, with None for those in eval() mode. They move to
        # _finished when the pass reaches the handle. torch.autograd.grad() stops there, and backward() goes on
        # to add them to _total.
        self._running: list[_Occurrences | None] = []
        self._finished: list[_Occurrences | None] = []
        self._total: Total | None = None
        self._strings: dict[int, str] = {}
        self._norm = 0.0
        self._bound = math.inf  # on the total's elements; _norm is clamped to the handle's dtype
        self._dropped_in_eval = False
        self._expects_first_step = True
        self._passes = self._missed_steps = self._last_optimizer_step = 0

    def __reduce__(self) -> tuple[Any, ...]:
        return Accumulator, (self.storage,)

    def track(
        self,
        handle: torch.Tensor,
        ids: Ids,
        hints: I64,
        kept: Bool | None,
        rows: torch.Tensor,
        training: bool,
    ) -> torch.Tensor:
        """Connect the rows of a lookup to autograd. kept: A mask of the IDs that are not padding."""
        if handle is not self.handle:
            self._attach(handle)
        tracked: torch.Tensor = _Lookup.apply(  # type: ignore[no-untyped-call]
            handle, (self, ids if training else None, hints, kept, rows)
        )
        return tracked

    def _attach(self, handle: torch.Tensor) -> None:
        """Register the hooks of a handle. Copying or replacing a parameter drops its hooks."""
        distributed = torch.distributed
        if (
            distributed.is_available()
            and distributed.is_initialized()
            and distributed.get_world_size() > 1
        ):
            warnings.warn(
                "trilith.torch embeddings are not synchronized between processes; keep them out of "
                "DistributedDataParallel and FSDP, or train with a Trilith job",
                stacklevel=2,
            )
        _accumulators.pop(id(self.handle), None)
        key = id(handle)
        self.handle, _accumulators[key] = handle, self

        def before(_: torch.Tensor) -> None:
            if (accumulator := _accumulators.get(key)) is not None:
                accumulator.finish_pass()

        def after(_: torch.Tensor) -> None:
            if (accumulator := _accumulators.get(key)) is not None:
                accumulator.accumulate()

        handle.register_hook(before)  # type: ignore[no-untyped-call]
        handle.register_post_accumulate_grad_hook(after)  # type: ignore[no-untyped-call]

    def add(self, ids: Ids | None, hints: I64, kept: Bool | None, grad: torch.Tensor) -> None:
        """Record the gradient of one lookup. ids: None in eval() mode."""
        if ids is None:
            self._running.append(None)
            return
        if grad.dtype != torch.float32:
            grad = grad.to("cpu", torch.float32)
        grads = grad.numpy(force=True).reshape(-1, grad.shape[-1])
        keys = ids.keys
        if kept is not None:
            keys, hints, grads = keys[kept], hints[kept], grads[kept]
        self._running.append(_Occurrences(keys, hints, for_kernel(grads), ids.strings))

    def finish_pass(self) -> None:
        self._finished, self._running = self._running, []
        self._follow_handle()

    def accumulate(self) -> None:
        """Add the finished backward pass to the total, and set the handle's gradient to its norm."""
        lookups = [one for one in self._finished if one is not None]
        self._dropped_in_eval |= len(lookups) < len(self._finished)
        self._finished = []
        if lookups:
            self._total = self._summed(lookups)
            for one in lookups:
                self._strings.update(one.strings)
        handle = self.handle
        if handle is None or self._total is None:
            self._clear()
            return
        norm = self._bound = math.sqrt(np.vdot(self._total.grads, self._total.grads))
        if math.isfinite(norm):  # keep it finite and distinct from a cleared gradient
            limits = torch.finfo(handle.dtype)
            norm = min(max(norm, limits.tiny), limits.max)
        handle.grad = torch.full_like(handle, norm)
        self._norm = float(handle.grad)
        if self._expects_first_step:
            self._missed_steps += self._passes > 0 and self._last_optimizer_step != _optimizer_steps
            self._passes, self._last_optimizer_step = self._passes + 1, _optimizer_steps
            if self._passes >= _MOST_PASSES or self._missed_steps >= _MOST_MISSED_STEPS:
                self.warn_if_never_stepped()

    def warn_if_never_stepped(self) -> None:
        """Warn once if the table has received gradients, but no optimizer has ever applied one."""
        if self._expects_first_step and self._passes:
            self._expects_first_step = False
            warnings.warn(
                "a trilith.torch embedding has received gradients, but has never been updated; pass "
                "its parameters() to your optimizer and call optimizer.step(), or freeze it with "
                "requires_grad_(False)",
                stacklevel=3,
            )

    def _summed(self, lookups: list[_Occurrences]) -> Total:
        """Return the total plus the gradients of these lookups, with one row for each key."""
        before = self._total
        parts = [one[:3] for one in lookups]
        if before is not None:
            parts.insert(0, before[:3])
        total = summed(parts)
        if before is not None:  # its keys keep their positions, and were counted once each
            total.counts[: before.keys.size] += before.counts - 1
        return total

    def _follow_handle(self) -> None:
        """Apply to the total what zero_grad(), clipping or unscaling did to the handle's gradient."""
        grad = None if self.handle is None else self.handle.grad
        norm = 0.0 if grad is None else float(grad)
        if self._total is None or norm == 0.0:
            self._total, self._strings = None, {}
        elif norm != self._norm:
            self._total = _scaled(self._total, norm / self._norm)
            self._norm, self._bound = norm, math.inf

    def _clear(self) -> None:
        self._total, self._strings, self._running = None, {}, []
        if self.handle is not None:
            self.handle.grad = None

    def prepare_step(
        self, source: torch.optim.Optimizer, group: dict[str, Any]
    ) -> tuple[Total, Optimizer] | None:
        """Validate the next step without changing the table. Return None if there is nothing to apply."""
        self._follow_handle()
        total, storage = self._total, self.storage
        dropped, self._dropped_in_eval = self._dropped_in_eval, False
        if total is None and dropped:
            warnings.warn(
                "a trilith.torch embedding is not updated in eval() mode; call train(), or freeze it "
                "with requires_grad_(False)",
                stacklevel=2,
            )
        # GradScaler leaves it to fused optimizers to skip the step and to unscale the gradients.
        if total is None or getattr(source, "found_inf", False):
            return None
        self._expects_first_step = False
        loss_scale = getattr(source, "grad_scale", None)
        factor = 1.0 if loss_scale is None else 1.0 / float(loss_scale)
        if group.get("maximize"):
            factor = -factor
        if factor != 1.0:
            total = _scaled(total, factor)
        if not math.isfinite(self._norm):
            raise NonFiniteGradientError("a trilith.torch embedding", GRADIENT_LIMIT)
        # No element exceeds the norm, so most steps need no scan. The margin covers rounding.
        if abs(factor) != 1.0 or not self._bound < GRADIENT_LIMIT / 2:
            check_gradient("a trilith.torch embedding", total.grads)
        storage.check_room(total.keys)
        lr = float(group["lr"] if storage.lr is None else storage.lr)
        if storage.optimizer is not None:
            return total, storage.optimizer.with_learning_rate(usable_rate(lr))
        optimizer = matching_optimizer(source, group, lr, storage.steps + 1)
        if optimizer.kind != storage.table.spec.optimizer.kind:
            optimizer = matching_optimizer(source, group, lr, 1)
        return total, optimizer

    def step(self, prepared: tuple[Total, Optimizer] | None) -> None:
        """Apply a prepared step. Clear the handle's gradient, so that the PyTorch optimizer skips the handle."""
        if prepared is not None:
            self.storage.step(prepared[0], self._strings, prepared[1])
        self._clear()


class _Lookup(torch.autograd.Function):
    """Makes looked-up rows depend on the handle, and passes their gradient to the accumulator."""

    @staticmethod
    def forward(ctx: Any, handle: torch.Tensor, lookup: tuple[Any, ...]) -> torch.Tensor:
        ctx.accumulator, ctx.ids, ctx.hints, ctx.kept, rows = lookup
        ctx.zero = torch.zeros_like(handle)
        return rows  # type: ignore[no-any-return]

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor) -> tuple[torch.Tensor, None]:
        ctx.accumulator.add(ctx.ids, ctx.hints, ctx.kept, grad)
        return ctx.zero, None


def _scaled(gradients: Total, factor: float) -> Total:
    with np.errstate(all="ignore"):  # the step reports non-finite gradients
        return gradients._replace(grads=gradients.grads * np.float32(factor))


def _step_tables(optimizer: torch.optim.Optimizer) -> None:
    """Update all tables whose handles an optimizer holds, or none if one of them raises an error."""
    steps = [
        (accumulator, accumulator.prepare_step(optimizer, group))
        for accumulator, group in _accumulators_of(optimizer)
    ]
    for accumulator, prepared in steps:
        accumulator.step(prepared)


def _accumulators_of(optimizer: torch.optim.Optimizer) -> list[tuple[Accumulator, dict[str, Any]]]:
    found = {
        accumulator: group
        for group in optimizer.param_groups
        for parameter in group["params"]
        if (accumulator := _accumulators.get(id(parameter))) is not None
    }
    return list(found.items())


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _before_step(
    optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Update the tables before the other parameters, but after the step's closure if it has one."""
    global _optimizer_steps  # noqa: PLW0603
    _optimizer_steps += 1
    is_positional = len(args) > 1
    closure = args[1] if is_positional else kwargs.get("closure")
    if not callable(closure):
        _step_tables(optimizer)
        return None

    def closure_then_step(*closure_args: Any, **closure_kwargs: Any) -> Any:
        loss = closure(*closure_args, **closure_kwargs)
        _step_tables(optimizer)
        return loss

    if is_positional:
        return (args[0], closure_then_step, *args[2:]), kwargs
    return args, {**kwargs, "closure": closure_then_step}


register_optimizer_step_pre_hook(_before_step)
