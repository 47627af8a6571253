"""Decorators that compile kernels with numba and cache them on disk."""

from __future__ import annotations

import hashlib
import inspect
import re
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any, cast

import numba

from trilith.base import PACKAGE_ROOT
from trilith.base.jit.compilation import subscribe_to_numba_events
from trilith.base.jit.compiler_private import KernelCompiler, KernelHelper
from trilith.base.jit.numba_private import OPTIONS, add_cache

# The most elements that a gil_kernel should process, at about 10 ns each.
BRIEF = 4_096
# Trilith's imported kernels by name, such as ps.kernels.pull.pull.
KERNELS: dict[str, Any] = {}
# The keywords of each @with_signature, by the kernel's dispatcher.
CALLS: dict[object, list[dict[str, str]]] = {}

_njit: Any = partial(numba.njit, **OPTIONS)

subscribe_to_numba_events()


@cache
def _folder_digest(folder: Path) -> str:
    """Hash the sources of a folder, and of the `kernels` folders of other packages that they import."""
    source = b"".join(file.read_bytes() for file in sorted(folder.glob("*.py")))
    names = set(re.findall(r"from trilith\.([\w.]+\.kernels)\b", source.decode()))
    folders = sorted(PACKAGE_ROOT.joinpath(*name.split(".")) for name in names)
    imported = "".join(
        _folder_digest(child) for child in folders if child.resolve() != folder.resolve()
    )
    return hashlib.blake2b(source + imported.encode(), digest_size=16).hexdigest()


def kernel[Fn: Callable[..., Any]](fn: Fn) -> Fn:
    """Compile a function with numba on first use, and cache the result on disk.

    The kernel releases the GIL and cannot allocate. Division by zero follows IEEE 754, so it never raises.
    """
    return _compile_with_cache(fn, nogil=True)


def _compile_with_cache[Fn: Callable[..., Any]](fn: Fn, *, nogil: bool) -> Fn:
    """Return a numba dispatcher whose disk cache is outdated by any change to the function's folder."""
    package, _, name = f"{fn.__module__}.{fn.__qualname__}".partition(".")
    is_ours = package == "trilith"

    # The kernels of other packages may use all features of numba.
    make_dispatcher = _njit(nogil=nogil, **({"pipeline_class": KernelCompiler} if is_ours else {}))
    dispatcher = make_dispatcher(fn)
    digest = _folder_digest(Path(inspect.getfile(fn)).parent)
    if not add_cache(dispatcher, digest, name if is_ours else None):
        # The failure has left the dispatcher unusable. Its replacement runs uncached, because numba's unmodified cache
        # misses changes to inlined functions.
        dispatcher = make_dispatcher(fn)

    if is_ours:
        KERNELS[name] = dispatcher
    return cast("Fn", dispatcher)


def with_signature[Fn: Callable[..., Any]](**arrays: str) -> Callable[[Fn], Fn]:
    """Declare a kernel's array types for ahead-of-time compilation. Put this decorator above `@kernel`.

    Each keyword lists parameter names: `matrices` are 2-D, `cubes` are 3-D, and `read_only` arrays are not
    writable. All other arrays are 1-D and writable. Repeat the decorator for each signature.
    """

    def declare(dispatcher: Fn) -> Fn:
        CALLS.setdefault(dispatcher, []).append(arrays)
        return dispatcher

    return declare


def gil_kernel[Fn: Callable[..., Any]](fn: Fn) -> Fn:
    """Compile a function like `kernel`, but keep the GIL. Use this for calls with at most BRIEF elements.

    Releasing and reacquiring a contended GIL costs two thread switches, which takes longer than such a call.
    A kernel that serves both small and large calls can use ps.kernels.intrinsics.release_gil_if().
    """
    return _compile_with_cache(fn, nogil=False)


def inlined[Fn: Callable[..., Any]](fn: Fn) -> Fn:
    """Compile a helper that only other kernels call. LLVM inlines it."""
    return _helper(fn, {**OPTIONS, "forceinline": True})


def out_of_line[Fn: Callable[..., Any]](fn: Fn) -> Fn:
    """Compile a rarely called kernel helper without forcing inlining, so that its callers stay small."""
    return _helper(fn, OPTIONS)


def _helper[Fn: Callable[..., Any]](fn: Fn, options: dict[str, Any]) -> Fn:
    # A cache cannot tell apart two closures of one function.
    is_cached = fn.__module__.startswith("trilith.") and fn.__closure__ is None
    digest = _folder_digest(Path(inspect.getfile(fn)).parent) if is_cached else None
    return cast("Fn", KernelHelper(fn, options, digest))
