"""List all numba kernels and their argument types, for ahead-of-time compilation."""

from __future__ import annotations

import inspect
from importlib import import_module
from typing import Any, get_args, get_type_hints

import numba
import numpy as np

from trilith.base import PACKAGE_ROOT, arrays
from trilith.base.jit.decorators import CALLS, KERNELS

_typeof: Any = numba.typeof  # numba does not annotate it


def all_kernels() -> dict[str, Any]:
    """Import all kernels, and return their numba dispatchers by name, such as ps.kernels.pull.pull.

    This does not import those of trilith.torch, which needs PyTorch and which no job uses.
    """
    for pattern in ("*/kernels/[!_]*.py", "*/*/kernels/[!_]*.py"):
        for file in PACKAGE_ROOT.glob(pattern):
            parts = file.relative_to(PACKAGE_ROOT).with_suffix("").parts
            if parts[0] != "torch":
                import_module(".".join(["trilith", *parts]))
    return dict(sorted(KERNELS.items()))


def signatures_of(name: str) -> list[tuple[Any, ...]]:
    """Return the numba argument types of each declared signature of the named kernel."""
    fn = KERNELS[name].py_func
    hints = get_type_hints(fn, localns=vars(arrays))
    # A kernel without @with_signature has one signature, in which all arrays are 1-D and writable.
    calls = CALLS.get(KERNELS[name], [{}])
    return [
        tuple(
            _typeof(_dummy_argument(parameter, hints[parameter], call))
            for parameter in inspect.signature(fn).parameters
        )
        for call in calls
    ]


def _dummy_argument(parameter: str, hint: Any, call: dict[str, str]) -> object:
    """Build a dummy value from a parameter's type hint, so that numba can infer the parameter's type.

    call: The keywords of one @with_signature. For example, {"matrices": "x out", "read_only": "x"} makes the
        parameters `x` and `out` 2-D, and `x` read-only.
    """
    if hint == arrays.Int:
        return 0

    # A hint without arguments is a scalar type or a named tuple.
    if not get_args(hint):
        if not issubclass(hint, tuple):
            return hint()
        fields = get_type_hints(hint, localns=vars(arrays))
        return hint(
            *(_dummy_argument(field, field_hint, call={}) for field, field_hint in fields.items())
        )

    # An array: ndarray[shape, dtype[kind]], or NDArray[kind] where that is an alias of its own.
    dtype_hint = get_args(hint)[-1]
    element_type = next(iter(get_args(dtype_hint)), dtype_hint)
    keywords = {key for key, names in call.items() if parameter in names.split()}
    dimensions = 3 if "cubes" in keywords else 2 if "matrices" in keywords else 1
    array = np.zeros((2,) * dimensions, element_type)
    array.flags.writeable = "read_only" not in keywords
    return array
