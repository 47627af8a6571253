"""Step each table just before the PyTorch optimizer that holds its handle (docs/design/library.md#embeddings)."""

from __future__ import annotations

import functools
import inspect
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trilith.base.errors import SpecError
from trilith.torch.gradients import Accumulator, count_optimizer_step
from trilith.torch.torch_private import step_pre_hooks

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.torch.base_storage import BaseStorage, Step, Writer


def _param_groups_by_table(optimizer: torch.optim.Optimizer) -> dict[Accumulator, dict[str, Any]]:
    """Return the parameter group of each handle in an optimizer, by the handle's accumulator."""
    return {
        parameter.table_gradient: group
        for group in optimizer.param_groups
        for parameter in group["params"]
        if hasattr(parameter, "table_gradient")
    }


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _schedule_step(optimizer: Any, *_: Any) -> None:
    """Arrange for _before_step() to run in this step, if the optimizer has any tables.

    PyTorch calls this global hook before the optimizer's own hooks, which may still change the gradients. So
    _before_step() becomes the last of those hooks. If a subclass overrides step(), it runs in super().step() instead.
    """
    count_optimizer_step()
    if _param_groups_by_table(optimizer) and not _patch_base_class_step(optimizer.__class__):
        hooks = step_pre_hooks(optimizer)
        hooks[__name__] = hooks.pop(__name__, _before_step)  # adds it, or moves it to the end


@functools.cache
def _patch_base_class_step(kind: Any) -> bool:
    """If a class overrides the step of a built-in optimizer, make that step update the class's tables.

    Returns whether it patched the built-in step. The cache ensures that this happens once for each class.
    """
    base = next(cls for cls in kind.__mro__ if cls.__module__.startswith("torch.optim."))
    if base is torch.optim.Optimizer or inspect.unwrap(kind.step) is inspect.unwrap(base.step):
        return False

    inner = base.step

    @functools.wraps(inner)
    def step(*args: Any, **kwargs: Any) -> Any:
        if type(args[0]) is kind:
            args, kwargs = _before_step(args[0], args, kwargs)
        return inner(*args, **kwargs)

    base.step = step
    return True


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _before_step(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any]:
    """Update the tables before the other parameters, but after the step's closure if it has one."""
    # `args` are those of optimizer.step(), and start with the optimizer. A closure is replaced by step() below.
    closure = args[1] if len(args) > 1 else kwargs.get("closure")

    def step(*closure_args: Any, **closure_kwargs: Any) -> Any:
        loss = closure(*closure_args, **closure_kwargs) if callable(closure) else None
        # Validate all tables before changing one.
        steps = {
            accumulator: accumulator.prepare_step(optimizer, group)
            for accumulator, group in _param_groups_by_table(optimizer).items()
        }
        _push_remote_steps(steps)
        for accumulator, prepared in steps.items():
            accumulator.step(prepared)
        return loss

    if not callable(closure):
        step()
        return args, kwargs
    if len(args) > 1:
        return (args[0], step, *args[2:]), kwargs
    return args, {**kwargs, "closure": step}


def _push_remote_steps(steps: Mapping[Accumulator, Step | None]) -> None:
    """Send the steps of each job's tables together. They precede the local steps, because only they can still fail."""
    steps_by_writer: dict[Writer, dict[BaseStorage, Step]] = {}
    for accumulator, step in steps.items():
        storage = accumulator.storage
        if step is not None and storage.writer is not None:
            steps_by_writer.setdefault(storage.writer, {})[storage] = step

    if len({writer.target for writer in steps_by_writer}) < len(steps_by_writer):
        raise SpecError(
            "one optimizer has embeddings from several connections to the same job; call "
            "trilith.torch.connect() once, and take every `table` from its result"
        )
    for writer, its_steps in steps_by_writer.items():
        writer.push(its_steps)


def install_step_hook() -> None:
    """Make every optimizer of this process step its tables. Call this once."""
    register_optimizer_step_pre_hook(_schedule_step)
