"""Compile the functions that kernels call to LLVM IR only, without machine code or Python wrappers.

numba optimizes each `njit` function, generates its machine code and wraps it for Python and C, once for each
constant that it is called with. The calling kernel then inlines the IR and discards the rest (ADR 0101).
"""

from __future__ import annotations

import logging
from functools import cache, cached_property, update_wrapper
from inspect import signature
from typing import TYPE_CHECKING, Any

import numba

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger(__name__)

_core: Any = numba.core  # numba has no public names for its compiler's parts


class Helper:
    """A function that is compiled into the kernels that call it. Python can call it too, as tests do."""

    def __init__(self, fn: Callable[..., Any], options: dict[str, Any]) -> None:
        update_wrapper(self, fn)
        self.py_func, self._options = fn, options
        self._signatures: dict[tuple[Any, ...], Any] = {}

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._dispatcher(*args, **kwargs)

    @cached_property
    def _dispatcher(self) -> Any:
        njit: Any = numba.njit
        return njit(**self._options)(self.py_func)

    @cached_property
    def _numba_type_(self) -> Any:
        """The type that numba gives this object if a kernel refers to it."""
        if not _is_supported():
            return self._dispatcher._numba_type_
        # numba offers a template plain types first, and constants only if that fails.
        members = {"key": self, "generic": lambda _, args, named: self._typed(args, named)}
        base = _core.typing.templates.AbstractTemplate
        return _core.types.Function(type(self.py_func.__name__, (base,), members))

    def _typed(self, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Return the signature of a call with these argument types. Compile the function if they are new."""
        parameters = signature(self.py_func)
        types = parameters.bind(*args, **named).args
        if types not in self._signatures:
            self._signatures[types] = self._compile(types).replace(pysig=parameters)
        return self._signatures[types]

    def _compile(self, types: tuple[Any, ...]) -> Any:
        cpu = _core.registry.cpu_target
        flags, target = _core.compiler.Flags(), cpu.target_context
        cpu.options.parse_as_flags(flags, {**self._options, "nopython": True})
        flags.no_compile = flags.no_cpython_wrapper = flags.no_cfunc_wrapper = True
        library = _library_class()(target.codegen(), self.py_func.__qualname__)
        compiled = _core.compiler.compile_extra(
            cpu.typing_context, target, self.py_func, types, None, flags, {}, library=library
        )
        target.insert_user_function(self, compiled.fndesc, [library])
        return compiled.signature


@cache
def _library_class() -> Any:
    class LinkedLibrary(_core.codegen.JITCodeLibrary):  # type: ignore[misc]
        """IR that is only linked into kernels, which optimize it and generate its machine code."""

        def _optimize_final_module(self) -> None:
            pass

        def _finalize_final_module(self) -> None:
            self._finalized = True

    return LinkedLibrary


@cache
def _is_supported() -> bool:
    """Return whether this numba version has the internals that `Helper` uses. Warn if it does not."""
    try:
        cpu, library = _core.registry.cpu_target, _core.codegen.JITCodeLibrary
        _ = library._optimize_final_module, library._finalize_final_module  # noqa: SLF001
        _ = cpu.options.parse_as_flags, cpu.target_context.insert_user_function
        _ = _core.compiler.Flags().no_compile
        signature(_core.compiler.compile_extra).bind(*range(7), library=None)
    except (AttributeError, TypeError) as error:
        logger.warning(
            "numba %s has internals that this Trilith version does not support (%s), so kernels take "
            "twice as long to compile. Install a supported numba version or upgrade Trilith.",
            *(numba.__version__, error),
        )
        return False
    return True
