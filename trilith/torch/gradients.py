"""Accumulate a table's gradients, and apply them when a PyTorch optimizer steps (docs/design/library.md#embeddings).

Autograd sees a table as one scalar parameter, its *handle* (trilith.torch.handle). The real gradient bypasses autograd:

- Lookup.backward() passes each lookup's gradient to Accumulator.add(), and passes zero to the handle.
- The handle's tensor hook, finish_backward_pass(), runs after all lookups of the pass.
- Its post-accumulation hook, accumulate_gradient(), sums them by key and exposes the sum as `handle.grad`.
  The sum leaves out the gradients that no row has produced (trilith.torch.stand_ins).
- Under DistributedDataParallel, trilith.torch.table_sync then replaces local_gradient() with the mean of all ranks.
- A hook before every optimizer's step calls prepare_step() and step() for its handles (trilith.torch.step_hooks).
"""

from __future__ import annotations

import functools
import warnings
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import SpecError
from trilith.ps.gradients import check_gradient
from trilith.torch.base_storage import select_strings
from trilith.torch.hinted import (
    GradientTotal,
    add_gradient_totals,
    subtract_gradient_total,
    sum_gradients,
)
from trilith.torch.stand_ins import valid_gradient, valid_total
from trilith.torch.storage import Storage
from trilith.torch.torch_private import as_plain_tensors, clear_grad, was_modified
from trilith.torch.watched import LocalGradient, WatchedGradient, has_other_ranks

if TYPE_CHECKING:
    from trilith.base.arrays import F32, U32, U64, Bool
    from trilith.torch.base_storage import BaseStorage, Step, Version
    from trilith.torch.stand_ins import TrainingLookup

# Warn about a table that was never updated after this many backward passes, or after this many of them were
# followed by a step of an optimizer that lacks the handle. The margins allow for accumulation and for GANs.
_MOST_PASSES = 256
_MOST_MISSED_STEPS = 8
_CPU = torch.device("cpu")

# The number of steps that all PyTorch optimizers of this process have begun.
_optimizer_steps = 0
_warn = functools.partial(warnings.warn, stacklevel=3)


class _LookupGradient(NamedTuple):
    """The gradient of one lookup of n IDs."""

    lookup: TrainingLookup
    grads: F32  # [n, dim]


class PartialGradient(NamedTuple):
    """The part of a table's gradient that one rank has computed, for n unique keys."""

    keys: U64  # [n]
    grads: F32  # [n, dim]
    counts: U32  # [n] the occurrences of each key
    has_row: Bool  # [n] whether a row has produced the gradient, and not an initial value
    strings: dict[int, str]  # the string IDs by key


def count_optimizer_step() -> None:
    """Record that a PyTorch optimizer has begun a step."""
    global _optimizer_steps  # noqa: PLW0603
    _optimizer_steps += 1


def unsupported_error(operation: str) -> SpecError:
    return SpecError(
        f"a trilith.torch embedding grows, so it does not support {operation}. To average weights, "
        "use lerp_ or copy_ between the parameters of two models, or give AveragedModel a "
        "multi_avg_fn. To regularize them, use weight_decay. Otherwise, use export() and assign()"
    )


class _NoGradient(torch.Tensor):
    """A placeholder result of torch.autograd.grad(), which raises an error when it is used."""

    @classmethod
    def __torch_function__(cls, *_: Any, **__: Any) -> Any:
        raise SpecError("trilith.torch does not support torch.autograd.grad(); call backward()")


class Accumulator:
    """The gradient of one table since its last step. Like a parameter's gradient, it is left out of copies and pickles."""

    def __init__(self, storage: BaseStorage) -> None:
        self.storage = storage
        self.grad: torch.Tensor | None = None  # _total.grads as PyTorch sees and changes it
        self.hooks: OrderedDict[int, Any] = OrderedDict()  # the user's, from Handle.register_hook()

        # The lookups of the running backward pass, with None for those in eval() mode. They move to
        # _finished when the pass reaches the handle. torch.autograd.grad() stops there, and backward() goes on
        # to add them to _total.
        self._running: list[_LookupGradient | None] = []
        self._finished: list[_LookupGradient | None] = []
        self._total: GradientTotal | None = None
        self._strings: dict[int, str] = {}
        self.time_s: int | None = None  # the latest time of the lookups in _total
        self._version: Version | None = None  # the version of the table for which _total is valid
        self._was_nonzero = False  # to recognize a zero_grad() that keeps the tensor
        # This scalar shares its version counter with the results of track_weight_copy().
        self.copies: torch.Tensor | None = None

        # The state for DistributedDataParallel (trilith.torch.ddp).
        self.ddp_wrappers = 0  # the number of wrappers that synchronize this table
        self.was_looked_up = False  # since a wrapper began its forward pass
        self._has_local_gradient = False  # whether _total has a part that the other ranks lack
        self._shared: GradientTotal | None = None  # if so, the remaining part of _total

        # The state of the warnings about a table that is not updated.
        self._dropped_in_eval = (
            False  # whether a lookup in eval() mode got a gradient since the last step
        )
        self._expects_first_step = True  # until the first step, or the warning about its absence
        self._passes = 0  # the backward passes until then
        self._missed_steps = 0  # those of them that were followed by another optimizer's step
        self._last_optimizer_step = 0  # _optimizer_steps at the latest of these passes

    def __reduce__(self) -> tuple[Any, ...]:
        return Accumulator, (self.storage,)

    @torch.inference_mode(False)
    def track_weight_copy(self, copy: torch.Tensor) -> torch.Tensor:
        """Return a copy of the table's data as a tensor whose modification check_copies_unmodified() detects."""
        if self.copies is None:
            self.copies = torch.zeros((), device="cpu")
        # detach() shares the version counter, and assigning to `data` keeps it.
        tensor = self.copies.detach()
        tensor.data = copy.clone() if copy.is_inference() else copy
        return tensor

    def check_copies_unmodified(self) -> None:
        if self.copies is not None and was_modified(self.copies):
            self.copies = None
            raise unsupported_error("the earlier in-place change to its state_dict() or to a view")

    def replace(self, grad: torch.Tensor | None) -> None:
        """Assign to `handle.grad`. None, or zeros of another shape, clear the gradient. Other shapes raise SpecError."""
        fits = grad is not None and self.grad is not None and grad.shape == self.grad.shape
        if not fits and grad is not None and grad.any():
            raise unsupported_error("assigning a gradient of other IDs than those of backward()")
        self.grad = grad if fits else None

    def add(self, lookup: TrainingLookup | None, grad: torch.Tensor) -> None:
        """Record the gradient of one lookup, which is None in eval() mode."""
        self._running.append(
            None if lookup is None else _LookupGradient(lookup, _grad_to_rows(grad))
        )

    def finish_backward_pass(self, grad: torch.Tensor) -> torch.Tensor:
        """End the running pass. The returned gradient raises an error if a caller of torch.autograd.grad() uses it."""
        self._finished = self._running
        self._running = []
        if grad:  # lookups pass zero
            raise unsupported_error("a loss that uses its parameter, such as a weight penalty")
        return grad.as_subclass(_NoGradient)

    def accumulate_gradient(self, handle: torch.Tensor) -> None:
        """Add the finished backward pass to the gradient, and drop autograd's scalar."""
        with as_plain_tensors():
            device = handle.device
            clear_grad(handle)
        self._sync_from_grad()

        gradients = [gradient for gradient in self._finished if gradient is not None]
        self._dropped_in_eval |= len(gradients) < len(self._finished)
        self._finished = []
        if not gradients:
            return

        times = [lookup.time_s for lookup, _ in gradients if lookup.time_s is not None]
        version = self.advance_to(max(times) if times else None)
        parts = [
            valid_gradient(lookup, grads, self.storage, version) for lookup, grads in gradients
        ]
        total = self._align_gradient_rows(sum_gradients(parts))
        for hook in list(self.hooks.values()):
            changed = hook(torch.from_numpy(total.grads))
            if changed is not None:
                total.grads[:] = _grad_to_rows(changed)

        if self.ddp_wrappers and not self._has_local_gradient:
            self._shared = self._total
        self._has_local_gradient = True

        if self._total is not None:
            total = self._align_gradient_rows(add_gradient_totals(self._total, total))
        for lookup, _ in gradients:
            self._strings.update(lookup.ids.strings)
        self._set_total(total, device)

        if self._expects_first_step:
            if not self.ddp_wrappers and has_other_ranks():
                _warn(
                    "a trilith.torch embedding is not synchronized, so each process trains its own; "
                    "to share it, wrap its model in DistributedDataParallel"
                )

            has_other_optimizer_stepped = self._last_optimizer_step != _optimizer_steps
            if self._passes and has_other_optimizer_stepped:
                self._missed_steps += 1
            self._passes += 1
            self._last_optimizer_step = _optimizer_steps
            if self._passes >= _MOST_PASSES or self._missed_steps >= _MOST_MISSED_STEPS:
                self.warn_if_never_stepped()

    def local_gradient(self) -> PartialGradient | None:
        """Return the part of the gradient that the other ranks lack, or None if there is none."""
        self._sync_from_grad()
        self.advance_to(None)
        local = self._total
        if local is None or not self._has_local_gradient:
            return None

        if self._shared is not None:
            local = subtract_gradient_total(local, self._shared)
        strings = select_strings(self._strings, local.keys)
        return PartialGradient(local.keys, local.grads, local.counts, local.hints >= 0, strings)

    def replace_local_gradient(
        self, mean: GradientTotal, strings: dict[int, str], device: torch.device
    ) -> None:
        """Replace local_gradient() with its mean over all ranks."""
        shared = self._shared if self._has_local_gradient else self._total
        total = mean if shared is None else add_gradient_totals(shared, mean)
        # _align_gradient_rows() depends on the expired rows that are not yet freed, which may differ between ranks.
        # Another order would round the gradient's norm differently, so a local table's rows are always sorted.
        if isinstance(self.storage, Storage):
            total = _sort_by_key(total)
        self._set_total(total, device)
        self._strings.update(strings)
        self._has_local_gradient = False
        self._shared = None

    def _check_synchronized(self) -> None:
        if self._has_local_gradient:
            raise SpecError(
                "DistributedDataParallel has not synchronized the gradient of a trilith.torch "
                "embedding. Before optimizer.step(), call the wrapper as model(...) outside "
                "no_sync(), and then call backward() once. If a parameter can get no gradient, pass "
                "find_unused_parameters=True. To train without the other ranks, delete the wrapper"
            )

    def advance_to(self, time_s: int | None) -> Version:
        """Move the next step to this time if it is later, and return the version of the table that it would change.

        This drops the gradients of the rows that are missing in that version.
        """
        if time_s is not None and (self.time_s is None or time_s > self.time_s):
            self.time_s = time_s

        version = self.storage.version_at(self.time_s)
        if self._total is not None and version != self._version:
            device = _CPU if self.grad is None else self.grad.device
            self._set_total(valid_total(self._total, self.storage, version), device)
            if self._shared is not None:
                self._shared = valid_total(self._shared, self.storage, version)
        self._version = version
        return version

    def _set_total(self, total: GradientTotal, device: torch.device) -> None:
        self._total = total
        self._was_nonzero = _is_nonzero(total.grads)
        if not total.keys.size:
            self.grad = None
            return

        self.grad = torch.from_numpy(total.grads)
        if device != _CPU:
            self.grad = self.grad.to(device)

        # A subclass slows every operation, so the usual gradient is a plain tensor.
        if not self.ddp_wrappers and has_other_ranks():
            self.grad = self.grad.as_subclass(LocalGradient)
        elif not self._was_nonzero:
            self.grad = self.grad.as_subclass(WatchedGradient)

    def _clear_total(self) -> None:
        self.grad = None
        self._total = None
        self._strings = {}
        self.time_s = None
        self._has_local_gradient = False
        self._shared = None

    def warn_if_never_stepped(self) -> None:
        """Warn once if the table has received gradients, but no optimizer has ever applied one."""
        if self._expects_first_step and self._passes:
            self._expects_first_step = False
            _warn(
                "a trilith.torch embedding has received gradients, but has never been updated; pass "
                "its parameters() to your optimizer and call optimizer.step(), or freeze it with "
                "requires_grad_(False)"
            )

    def _align_gradient_rows(self, total: GradientTotal) -> GradientTotal:
        """Sort the rows by key if there are as many as the table has.

        The parameter reads as its embeddings sorted by key. With equal shapes, user code may combine the two row by row.
        """
        if total.keys.size != self.storage.local_rows:
            return total
        return _sort_by_key(total)

    def _sync_from_grad(self) -> None:
        """Apply to the total what zero_grad(), clipping or other code did to `grad`."""
        total = self._total
        if total is None or not total.keys.size:
            return

        if self.grad is not None:
            grads = _grad_to_rows(self.grad).reshape(total.grads.shape)
            saw_zero_grad = isinstance(self.grad, WatchedGradient) and self.grad.was_zeroed
            was_zeroed = (self._was_nonzero or saw_zero_grad) and not _is_nonzero(grads)
            if not was_zeroed:
                self._total = GradientTotal(total.keys, total.hints, grads, total.counts)
                return

        # zero_grad() has set the gradient to None or to zeros.
        self._clear_total()

    def prepare_step(self, source: torch.optim.Optimizer, group: dict[str, Any]) -> Step | None:
        """Validate the next step without changing the table. Return None if there is nothing to apply."""
        self._sync_from_grad()
        self.advance_to(None)
        total = self._total
        dropped = self._dropped_in_eval
        self._dropped_in_eval = False
        if total is None and dropped:
            _warn(
                "a trilith.torch embedding is not updated in eval() mode; call train(), or freeze it "
                "with requires_grad_(False)"
            )

        # GradScaler leaves it to fused optimizers to skip the step and to unscale the gradients.
        if total is None or getattr(source, "found_inf", False):
            return None
        self._expects_first_step = False
        if self.ddp_wrappers and has_other_ranks():
            self._check_synchronized()

        sign = -1.0 if group.get("maximize") else 1.0
        factor = sign / float(getattr(source, "grad_scale", None) or 1.0)
        if factor != 1.0:
            total = total._replace(grads=_grad_to_rows(torch.from_numpy(total.grads) * factor))
        check_gradient("a trilith.torch embedding", total.grads)
        return self.storage.prepare_step(total, self._strings, self.time_s, source, group)

    def step(self, prepared: Step | None) -> None:
        """Apply a prepared step. Clear the handle's gradient, so that the PyTorch optimizer skips the handle."""
        if prepared is not None:
            self.storage.step(prepared)
        self._clear_total()
        self._running = []


def _sort_by_key(total: GradientTotal) -> GradientTotal:
    is_sorted = (total.keys[:-1] < total.keys[1:]).all()
    return total if is_sorted else total.select(np.argsort(total.keys))


def _grad_to_rows(grad: torch.Tensor) -> F32:
    # The conversion takes five operations of PyTorch, which the usual gradient does not need.
    is_plain = grad.dtype is torch.float32 and grad.is_cpu and not grad.requires_grad
    array = grad.numpy() if is_plain and not grad.is_neg() else grad.float().numpy(force=True)
    return as_kernel_input(array.reshape(-1, array.shape[-1]))


def _is_nonzero(grads: F32) -> bool:
    # The first row usually decides, which saves a scan of all rows.
    return bool(np.count_nonzero(grads[:1]) or grads.any())
