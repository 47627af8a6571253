"""The private PyTorch APIs that the embedding modules use.

Importing checks the APIs that every embedding needs. check_ddp_apis() checks those for DistributedDataParallel (DDP),
so a version of PyTorch that lacks one of them can still train in one process.
"""

# ruff: noqa: SLF001

import copy
import dataclasses
import operator
from collections import OrderedDict
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch.nn.parallel import DistributedDataParallel

_DDP_APIS_OF_TORCH = (
    "_C._current_autograd_node",
    "_C._current_graph_task_id",
    "autograd.Variable._execution_engine.queue_callback",
    "distributed.Reducer._check_reducer_finalized",
    "utils._pytree.tree_map",
)
# DDP's constructor sets these before it stores the model. The few that it sets later raise AttributeError in the first
# forward pass if they are missing.
_DDP_APIS_OF_WRAPPER = (
    "process_group",
    "parameters_to_ignore",
    "_active_ddp_module",
    "_delay_all_reduce_params",
    "_join_config.enable",
    "_join_config.throw_on_early_termination",
    "_post_forward",
    "_pre_forward",
    "_use_python_reducer",
)


def as_plain_tensors() -> Any:
    """Return a context in which operations bypass the __torch_function__ of tensor subclasses."""
    return torch._C.DisableTorchFunctionSubclass()


def was_modified(tensor: torch.Tensor) -> bool:
    """Return whether a tensor, or one that shares its version counter, was changed in place."""
    return bool(tensor._version)


def clear_grad(tensor: torch.Tensor) -> None:
    """Drop autograd's own gradient of a tensor whose class overrides `grad`."""
    tensor._grad = None


def step_pre_hooks(optimizer: torch.optim.Optimizer) -> Any:
    """Return the ordered mapping of the hooks that run before an optimizer's step."""
    return optimizer._optimizer_step_pre_hooks


def is_collective(function: Any) -> bool:
    """Return whether a function or an operator sends tensors between ranks."""
    # The module of an operator is like "torch._ops._c10d_functional".
    return "c10d" in (getattr(function, "__module__", None) or "")


def has_optimizer_in_backward(parameter: torch.Tensor) -> bool:
    """Return whether _apply_optimizer_in_backward() was called for a parameter."""
    return hasattr(parameter, "_in_backward_optimizers")


def hook_forward_phases(
    wrapper: DistributedDataParallel,
    before: Callable[[DistributedDataParallel, Any], None],
    after: Callable[[DistributedDataParallel, Any, Any], Any],
) -> None:
    """Run forward hooks around the two methods that the composable replicate() calls instead of the wrapper."""
    pre_forward: Any = wrapper._pre_forward
    post_forward: Any = wrapper._post_forward

    def hooked_pre_forward(*inputs: Any, **kwargs: Any) -> Any:
        before(wrapper, inputs)
        return pre_forward(*inputs, **kwargs)

    def hooked_post_forward(output: Any) -> Any:
        return after(wrapper, (), post_forward(output))

    vars(wrapper).update(_pre_forward=hooked_pre_forward, _post_forward=hooked_post_forward)


def map_tensors(function: Callable[[torch.Tensor], Any], value: Any) -> Any:
    """Apply a function to each tensor in nested tuples, lists, dicts and dataclasses. The containers are copied."""

    def map_leaf(leaf: Any) -> Any:
        if isinstance(leaf, torch.Tensor):
            return function(leaf)
        if not dataclasses.is_dataclass(type(leaf)):
            return leaf

        # Unlike dataclasses.replace(), this does not run __post_init__() again. It also works if the class is frozen.
        mapped = copy.copy(leaf)
        for field in dataclasses.fields(leaf):
            object.__setattr__(mapped, field.name, map_tensors(function, getattr(leaf, field.name)))
        return mapped

    return torch.utils._pytree.tree_map(map_leaf, value)


def current_backward_id() -> int:
    """Return a number that identifies the running backward pass. A pass that starts later has a higher number."""
    return torch._C._current_graph_task_id()


def call_last_in_backward(callback: Callable[[], None]) -> None:
    """Run a callback at the end of the running backward pass, after the callback in which DDP waits for its reduction."""
    queue = torch.autograd.Variable._execution_engine.queue_callback
    # DDP may queue its callback after this call. One that is queued by a callback follows all that the pass has queued.
    queue(lambda: queue(callback))


def is_in_nested_backward() -> bool:
    """Return whether the pass that is ending was started by another pass. Call this from call_last_in_backward()."""
    return torch._C._current_autograd_node() is not None


def ignored_parameter_names(wrapper: DistributedDataParallel) -> set[str]:
    """Return the names of the parameters that DDP was told not to synchronize."""
    return wrapper.parameters_to_ignore


def is_sync_enabled(wrapper: DistributedDataParallel) -> bool:
    """Return whether the wrapper is outside no_sync()."""
    return wrapper.require_backward_grad_sync


def is_in_forward(wrapper: DistributedDataParallel) -> bool:
    """Return whether the wrapper's forward() is running."""
    return wrapper._active_ddp_module is wrapper


def has_finished_reduction(wrapper: DistributedDataParallel) -> bool:
    """Return False if DDP has begun to reduce the gradients, and still waits for those of some parameters."""
    try:
        wrapper.reducer._check_reducer_finalized()
    except RuntimeError:
        return False
    return True


def allows_uneven_inputs(wrapper: DistributedDataParallel) -> bool:
    """Return whether Join lets the other ranks continue after one has run out of inputs."""
    join = wrapper._join_config
    return join.enable and not join.throw_on_early_termination


def reduction_bypass(wrapper: DistributedDataParallel) -> str | None:
    """Return the name of a setting with which gradients bypass DDP's usual reduction, if one is set."""
    if wrapper._use_python_reducer:
        return 'optimize_ddp="python_reducer"'
    if wrapper._delay_all_reduce_params:
        return "delay_all_reduce_named_params"
    return None


def weight_tensor_setting(wrapper: DistributedDataParallel) -> str | None:
    """Return the name of a setting that needs every parameter to be an ordinary weight tensor, if one is set."""
    if wrapper.mixed_precision is not None:
        return "mixed_precision"
    # PyTorch requires a hook to have this attribute.
    if any(hook.__qualname__ == "powerSGD_hook" for hook, _ in wrapper._comm_hooks):
        return "powerSGD_hook"
    return None


def check_ddp_apis(wrapper: DistributedDataParallel) -> None:
    """Raise SpecError if this version of PyTorch lacks one of the APIs for DDP."""
    try:
        operator.attrgetter(*_DDP_APIS_OF_TORCH)(torch)
        operator.attrgetter(*_DDP_APIS_OF_WRAPPER)(wrapper)
    except AttributeError as error:
        raise SpecError(
            f"trilith.torch does not support DistributedDataParallel in PyTorch {torch.__version__} "
            f"({error}); install the version of the 'torch' extra, or train in one process"
        ) from error


def check_private_apis() -> None:
    """Raise ImportError if this version of PyTorch lacks one of the APIs."""
    # A real optimizer would import the compiler, which takes seconds.
    optimizer: Any = SimpleNamespace(_optimizer_step_pre_hooks=OrderedDict())
    try:
        torch.optim.Optimizer.register_step_pre_hook(optimizer, lambda *_: None)
        _ = as_plain_tensors(), torch.Tensor._version, torch.Tensor._grad
    except AttributeError as error:
        raise ImportError(
            f"trilith.torch does not support PyTorch {torch.__version__} ({error}); install the version of "
            "the 'torch' extra"
        ) from error


check_private_apis()
