"""Decorators that compile kernels with numba, and the on-disk cache of compiled kernels."""

from __future__ import annotations

import hashlib
import inspect
import logging
import os
import pickle
import re
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeVar, cast

import numba

from trilith.base import PACKAGE_ROOT
from trilith.base.jit.compilation import listen_to_numba
from trilith.base.jit.compile_lock import compile_under_lock
from trilith.base.jit.helpers import Helper
from trilith.base.jit.kernel_folder import KernelFolder, WritableKernelFolder, folder_in_use
from trilith.base.jit.loading import load_compiled
from trilith.base.jit.parallel import delegate_misses, report_miss

logger = logging.getLogger(__name__)

# The most elements that a brief_kernel should process, at about 10 ns each.
BRIEF = 4_096
# Trilith's imported kernels by name, such as ps.kernels.pull.pull.
KERNELS: dict[str, Any] = {}
CALLS: dict[object, list[dict[str, str]]] = {}

_Fn = TypeVar("_Fn", bound=Callable[..., Any])
# _nrt=False (missing from numba's annotations) disables reference counting, so allocations fail to compile.
_OPTIONS = {"nogil": True, "error_model": "numpy", "_nrt": False, "no_cfunc_wrapper": True}
_njit: Any = partial(numba.njit, **_OPTIONS)
_core: Any = numba.core

listen_to_numba()


@cache
def _folder_digest(folder: Path) -> str:
    """Hash the sources of a folder, and of the `kernels` folders of other packages that they import."""
    source = b"".join(file.read_bytes() for file in sorted(folder.glob("*.py")))
    packages = {name.decode() for name in re.findall(rb"from trilith\.(\w+)\.kernels", source)}
    others = sorted(packages - {folder.parent.name})
    imported = "".join(_folder_digest(PACKAGE_ROOT / name / "kernels") for name in others)
    return hashlib.blake2b(source + imported.encode(), digest_size=16).hexdigest()


def _tie_cache_to_folders(dispatcher: Any, fn: Callable[..., Any]) -> None:
    """Invalidate the cached code of `fn` when any kernel source changes, not only its own file.

    numba checks only the timestamp of the function's own file, so it misses changes to inlined functions.
    """
    cache_file = dispatcher._cache._cache_file  # noqa: SLF001  numba has no public name for it
    stamps = (repr(dispatcher.targetoptions), _folder_digest(Path(inspect.getfile(fn)).parent))
    cache_file._source_stamp = (cache_file._source_stamp, *stamps)  # noqa: SLF001
    load_index = cache_file._load_index  # noqa: SLF001

    def load_known_index() -> Any:
        """Load the cache index, or return an empty one if it refers to types that no longer exist."""
        try:
            return load_index()
        except (AttributeError, ImportError):
            return {}

    cache_file._load_index = load_known_index  # noqa: SLF001


def _enable_cache(dispatcher: Any, fn: Callable[..., Any]) -> None:
    """Cache compiled code in numba's default location, or else in a temporary directory if possible.

    numba raises if it can write to neither the source directory nor the user's cache, as in some containers.
    """
    try:
        dispatcher.enable_caching()
    except RuntimeError:
        if not _cache_in_temporary_folder():
            return
        dispatcher.enable_caching()
    # numba raises OSError by default, but a full disk must not stop a process that can run uncached.
    dispatcher._cache._guard_against_spurious_io_errors = _without_cache  # noqa: SLF001
    dispatcher._cache.load_overload = partial(_load_overload, dispatcher._cache)  # noqa: SLF001
    dispatcher._cache._impl.rebuild = load_compiled  # noqa: SLF001
    _tie_cache_to_folders(dispatcher, fn)
    compile_under_lock(dispatcher)


def _load_overload(cache: Any, signature: Any, target: Any) -> Any:
    """Load cached code without initializing numba's compiler, which saves half a second per process.

    Kernels do not use numba's runtime, and a cache miss initializes the compiler anyway.
    """
    with _without_cache():
        return cache._load_overload(signature, target)  # noqa: SLF001


@contextmanager
def _without_cache() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        _warn_about_failing_cache(str(error))


@cache
def _warn_about_failing_cache(why: str) -> None:
    logger.warning("cannot cache compiled kernels: %s", why)


@cache
def _cache_in_temporary_folder() -> bool:
    """Make this process and its children cache in a temporary directory. Return False if there is none."""
    advice = "set NUMBA_CACHE_DIR to a writable, persistent directory"
    try:
        folder = _own_temporary_folder()
    except OSError:
        logger.warning(
            "compiled kernels cannot be cached, so every start recompiles them: %s", advice
        )
        return False
    os.environ["NUMBA_CACHE_DIR"] = str(folder)
    config: Any = numba.config
    config.reload_config()
    logger.warning("compiled kernels are cached in the temporary directory %s: %s", folder, advice)
    return True


def _own_temporary_folder() -> Path:
    """Return this user's cache directory in the temp folder, or a new one if other users can write to it."""
    folder = Path(tempfile.gettempdir()) / f"trilith-kernels-{os.getuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    found = folder.lstat()
    is_own = stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid()
    if is_own and not found.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        return folder
    return Path(tempfile.mkdtemp(prefix="trilith-kernels-"))


@cache
def _warn_about_other_numba(why: str) -> None:
    logger.warning(
        "numba %s has internals that this Trilith version does not support (%s). Compiled kernels "
        "cannot be cached, so every start spends about a minute compiling. Install a supported numba "
        "version or upgrade Trilith.",
        numba.__version__,
        why,
    )


class _FolderFirst:
    """A cache that tries precompiled kernels (base.jit.kernel_folder) before numba's regular cache.

    The regular cache is opened only on a miss, so a process that finds all its kernels writes nothing, and
    importing a kernel touches no file.
    Precompiled code runs unchanged alongside code compiled for this CPU. numba calls this under its compiler
    lock.
    """

    def __init__(self, dispatcher: Any, fn: Callable[..., Any], name: str) -> None:
        self._dispatcher, self._fn, self._name = dispatcher, fn, name
        self._usual = dispatcher._cache  # noqa: SLF001  until it is opened, one that holds nothing
        self._is_open = False
        _folder_digest(Path(inspect.getfile(fn)).parent)  # now, in case the sources change later

    def __getattr__(self, name: str) -> Any:
        return getattr(self._usual, name)

    def load_overload(self, signature: Any, target: Any) -> Any:
        folder, types = folder_in_use(), _spelled(signature)
        code = None if folder is None else folder.read(self._name, types)
        if folder is not None and code is not None:
            try:
                parts = pickle.loads(code)  # noqa: S301  # it is machine code, which is run
                return load_compiled(target, parts)
            except (AttributeError, ImportError, TypeError) as error:
                folder.missed(
                    self._name, types, f"cannot be loaded by this numba version ({error})"
                )
        if not self._is_open:
            self._is_open = True
            self._open_usual(folder)
        found = self._usual.load_overload(signature, target)
        if found is None and isinstance(self._usual, _core.caching.FunctionCache):
            report_miss()
        return found

    def _open_usual(self, folder: KernelFolder | None) -> None:
        dispatcher = self._dispatcher
        try:
            dispatcher._cache = copy(self._usual)  # noqa: SLF001  what fails halfway spoils the copy
            _enable_cache(dispatcher, self._fn)
            self._usual = dispatcher._cache  # noqa: SLF001
            if isinstance(folder, WritableKernelFolder):
                self._offer_to(folder, self._usual._cache_file)  # noqa: SLF001
        except AttributeError as error:
            _warn_about_other_numba(str(error))
        finally:
            dispatcher._cache = self  # noqa: SLF001

    def _offer_to(self, folder: WritableKernelFolder, cache_file: Any) -> None:
        """Copy each compiled kernel to `folder` whenever numba loads it from its cache or saves it there."""
        load, save, dumps = cache_file.load, cache_file.save, _core.serialize.dumps

        def offered(key: Any, parts: Any) -> Any:
            if parts is not None:
                signature, (_, cpu, _), *_ = key
                folder.offer(self._name, _spelled(signature), dumps(parts), cpu)
            return parts

        cache_file.load = lambda key: offered(key, load(key))
        cache_file.save = lambda key, parts: save(key, offered(key, parts))


def _spelled(signature: Any) -> str:
    return ", ".join(map(str, signature))


def kernel(fn: _Fn) -> _Fn:
    """Compile a function with numba on first use, and cache the result on disk.

    The kernel releases the GIL and cannot allocate. Division by zero follows IEEE 754, so it never raises.
    """
    return _cached(_njit(), fn)


def _cached(compiled: Callable[[_Fn], Any], fn: _Fn) -> _Fn:
    dispatcher = compiled(fn)
    package, _, name = f"{fn.__module__}.{fn.__qualname__}".partition(".")
    is_ours = package == "trilith"
    try:
        if is_ours:
            dispatcher._cache = _FolderFirst(dispatcher, fn, name)  # noqa: SLF001
            delegate_misses(dispatcher, name)
        else:
            _enable_cache(dispatcher, fn)
    except AttributeError as error:
        # Run uncached, because numba's unmodified cache misses changes to inlined functions.
        _warn_about_other_numba(str(error))
        dispatcher = compiled(fn)
    if is_ours:
        KERNELS[name] = dispatcher
    return cast("_Fn", dispatcher)


def called_with(**arrays: str) -> Callable[[_Fn], _Fn]:
    """Declare a kernel's array types for ahead-of-time compilation. Put this decorator above `@kernel`.

    Each keyword lists parameter names: `matrices` are 2-D, `cubes` are 3-D, and `read_only` arrays are not
    writable. All other arrays are 1-D and writable. Repeat the decorator for each signature.
    """

    def declare(dispatcher: _Fn) -> _Fn:
        CALLS.setdefault(dispatcher, []).append(arrays)
        return dispatcher

    return declare


def brief_kernel(fn: _Fn) -> _Fn:
    """Compile a function like `kernel`, but keep the GIL. Use this for calls with at most BRIEF elements.

    Releasing and reacquiring a contended GIL costs two thread switches, which takes longer than such a call.
    """
    return _cached(_njit(nogil=False), fn)


def inlined(fn: _Fn) -> _Fn:
    """Compile a helper that only other kernels call. LLVM inlines it, and it is not cached separately."""
    return cast("_Fn", Helper(fn, {**_OPTIONS, "forceinline": True}))


def out_of_line(fn: _Fn) -> _Fn:
    """Compile a rarely called kernel helper without forcing inlining, so that its callers stay small."""
    return cast("_Fn", Helper(fn, _OPTIONS))
