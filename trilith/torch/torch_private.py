"""The private PyTorch APIs that the embedding modules use. They have no fallback, so importing checks them."""

# ruff: noqa: SLF001

from collections import OrderedDict
from types import SimpleNamespace
from typing import Any

import torch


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
