"""Intercept, look up and vectorize PyTorch's ATen operators. This needs its private API."""

from __future__ import annotations

import re
import sys
from contextlib import contextmanager, nullcontext
from functools import cache
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from trilith.model.models.pytorch.module import import_torch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

# PyTorch is optional, so its classes cannot be named in annotations.
type Tensor = Any
type Module = Any
type Operator = Any

# A trace comes from a store. Of the ATen operators that return tensors, only from_file does I/O.
_SAFE_NAME = re.compile(r"aten\.(?!from_file)\w+\.(?!__)\w+")


@contextmanager
def intercept_operators(
    call: Callable[[Operator, Sequence[object], dict[str, object]], object],
) -> Iterator[None]:
    """Run call(operator, args, kwargs) in place of each operator, also within compiled layers."""
    torch = import_torch()
    base: Any = torch.utils._python_dispatch.TorchDispatchMode  # noqa: SLF001

    class Interceptor(base):  # type: ignore[misc]
        # Otherwise, the first operation imports the compiler, which takes seconds.
        _should_skip_dynamo = classmethod(lambda _: False)

        def __torch_dispatch__(
            self,
            func: Operator,
            _: object,
            args: Sequence[object] = (),
            kwargs: dict[str, object] | None = None,
        ) -> object:
            return call(func, args, kwargs or {})

    may_compile = "torch._dynamo" in sys.modules
    with torch.compiler.set_stance("force_eager") if may_compile else nullcontext(), Interceptor():
        yield


@cache
def find_operator(name: str) -> Operator:
    """Return an operator that only computes tensors. Raises ValueError or AttributeError."""
    if _SAFE_NAME.fullmatch(name):
        operator = attrgetter(name)(import_torch().ops)
        result_types = str(operator._schema).rpartition("->")[2]  # noqa: SLF001
        if "Tensor" in result_types:
            return operator
    raise ValueError(f"{name} is not one of PyTorch's own tensor operations")


def argument_names(operator: Operator) -> list[str]:
    """Return the names of an operator's arguments, in order."""
    return [argument.name for argument in operator._schema.arguments]  # noqa: SLF001


def run_vectorized(function: Callable[..., Tensor], *arguments: object) -> Tensor:
    """Call a function for each index of its arguments' first axis, all at once. Raises RuntimeError."""
    torch = import_torch()
    # PyTorch loops over an operator that it cannot vectorize, and would report that directly to stderr.
    torch._C._functorch._set_vmap_fallback_warning_enabled(False)  # noqa: SLF001
    return torch.vmap(function)(*arguments)


def tensors_in(value: object) -> list[Tensor]:
    """Return the tensors in nested lists and tuples."""
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in tensors_in(item)]
    return [value] if sys.modules["torch"].is_tensor(value) else []
