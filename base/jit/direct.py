"""Call a kernel without numba's dispatch, which takes longer than a kernel that handles one example."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numba

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


def compiled_for(kernel: Any, arguments: Iterable[object]) -> Callable[..., Any]:
    """Return a kernel's machine code for the types of these arguments. It does not check the types it gets."""
    typeof: Any = numba.typeof
    found: Callable[..., Any] = kernel.compile(tuple(map(typeof, arguments)))
    return found
