"""Call a kernel without numba's dispatch, which takes longer than a kernel that handles one example."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

import numba

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


def compiled_for(kernel: Any, arguments: Iterable[object]) -> Callable[..., Any]:
    """Return a kernel's machine code for the types of these arguments. It does not check the types it gets."""
    typeof: Any = numba.typeof
    entry_point: Callable[..., Any] = kernel.compile(tuple(map(typeof, arguments)))
    return entry_point


def bypass_dispatch[Fn: Callable[..., Any]](kernel: Fn) -> Fn:
    """Return a function that skips a kernel's dispatch. All its calls must pass the same types."""
    compiled: Callable[..., Any] | None = None

    def call(*arguments: object) -> Any:
        nonlocal compiled
        if compiled is None:
            compiled = compiled_for(kernel, arguments)
        return compiled(*arguments)

    return cast("Fn", call)
