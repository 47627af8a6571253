"""Load a cached kernel's machine code without parsing its LLVM IR, which would take most of the time.

numba stores the IR beside the machine code, but needs it only to compile another kernel that calls this one.
"""

from __future__ import annotations

import logging
from functools import cache, partial
from typing import Any

import numba
from llvmlite import binding as llvm

logger = logging.getLogger(__name__)

_core: Any = numba.core  # numba has no public names for its compiler's parts


def load_compiled(target: Any, parts: tuple[Any, ...]) -> Any:
    """Return numba's CompileResult for the `parts` that its cache stores for one signature."""
    rebuild = partial(_core.compiler.CompileResult._rebuild, target)  # noqa: SLF001
    try:
        (name, kind, (machine_code, bitcode)), description, *others = parts
        _ = _core.codegen.JITCodeLibrary._get_module_for_linking  # noqa: SLF001
        # numba would find the entry point's name in the IR.
        target.codegen()._engine._defined_symbols.add(description.llvm_cpython_wrapper_name)  # noqa: SLF001
    except (AttributeError, TypeError, ValueError) as error:
        _warn_about_other_numba(type(error).__name__)
        return rebuild(*parts)
    compiled = rebuild((name, kind, (machine_code, _no_bitcode())), description, *others)
    compiled.library._get_module_for_linking = cache(partial(llvm.parse_bitcode, bitcode))  # noqa: SLF001
    return compiled


@cache
def _no_bitcode() -> bytes:
    return bytes(llvm.parse_assembly("").as_bitcode())


@cache
def _warn_about_other_numba(why: str) -> None:
    logger.warning(
        "numba %s has internals that this Trilith version does not support (%s), so cached kernels load "
        "more slowly. Install a supported numba version or upgrade Trilith.",
        *(numba.__version__, why),
    )
