"""The decorators that every kernel wears, and where compiled kernels are cached."""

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
from trilith.base.jit.compile_lock import compile_in_turn
from trilith.base.jit.kernel_folder import Filling, KernelFolder, folder_in_use, is_named

logger = logging.getLogger(__name__)

# Of brief_kernel: some ten nanoseconds each.
BRIEF = 4_096
# Ours that were imported, by name: ps.kernels.pull.pull.
KERNELS: dict[str, Any] = {}
CALLS: dict[object, list[dict[str, str]]] = {}

_Fn = TypeVar("_Fn", bound=Callable[..., Any])
# _nrt is not in numba's annotations: no reference counting, so what allocates does not compile.
_njit: Any = partial(numba.njit, nogil=True, error_model="numpy", _nrt=False)
_core: Any = numba.core


@cache
def _folder_digest(folder: Path) -> str:
    """Hash the sources of a folder, and of the `kernels` folders of other packages that they import."""
    source = b"".join(file.read_bytes() for file in sorted(folder.glob("*.py")))
    packages = {name.decode() for name in re.findall(rb"from trilith\.(\w+)\.kernels", source)}
    others = sorted(packages - {folder.parent.name})
    imported = "".join(_folder_digest(PACKAGE_ROOT / name / "kernels") for name in others)
    return hashlib.blake2b(source + imported.encode(), digest_size=16).hexdigest()


def _tie_cache_to_folders(dispatcher: Any, fn: Callable[..., Any]) -> None:
    """Make cached code depend on every kernel source, not only on the file fn stands in.

    numba compares the time stamp of fn's own file; a change to a function that was inlined
    from another file would go on running the old code.
    """
    cache_file = dispatcher._cache._cache_file  # noqa: SLF001  numba has no public name for it
    stamps = (repr(dispatcher.targetoptions), _folder_digest(Path(inspect.getfile(fn)).parent))
    cache_file._source_stamp = (cache_file._source_stamp, *stamps)  # noqa: SLF001
    load_index = cache_file._load_index  # noqa: SLF001

    def load_known_index() -> Any:
        """What was cached; nothing where it is of an older version, whose types are no more."""
        try:
            return load_index()
        except (AttributeError, ImportError):
            return {}

    cache_file._load_index = load_known_index  # noqa: SLF001


def _enable_cache(dispatcher: Any, fn: Callable[..., Any]) -> None:
    """Cache compiled code on disk, as numba chooses or else in a temporary folder, if there is one.

    numba raises if neither the folder of the sources nor the user's can be written, as in a container
    with a read-only root.
    """
    try:
        dispatcher.enable_caching()
    except RuntimeError:
        if not _cache_in_temporary_folder():
            return
        dispatcher.enable_caching()
    # Raises OSError by default: a disk that has become full must not end what can run without it.
    dispatcher._cache._guard_against_spurious_io_errors = _without_cache  # noqa: SLF001
    dispatcher._cache.load_overload = partial(_load_overload, dispatcher._cache)  # noqa: SLF001
    _tie_cache_to_folders(dispatcher, fn)
    compile_in_turn(dispatcher)


def _load_overload(cache: Any, signature: Any, target: Any) -> Any:
    """Cached code, without what numba loads first of its compiler: half a second for each process.

    Kernels use nothing of its runtime, and what is not cached has the compiler loaded by compiling.
    """
    with _without_cache():
        return cache._load_overload(signature, target)  # noqa: SLF001


@contextmanager
def _without_cache() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        _tell_of_failing_cache(str(error))


@cache
def _tell_of_failing_cache(why: str) -> None:
    logger.warning("compiled kernels are not cached: %s", why)


@cache
def _cache_in_temporary_folder() -> bool:
    """Let this process and its children cache in a temporary folder; False if there is none."""
    advice = "set NUMBA_CACHE_DIR to a folder that can be written and stays"
    try:
        folder = _own_temporary_folder()
    except OSError:
        logger.warning("compiled kernels are cached nowhere, so every start compiles: %s", advice)
        return False
    os.environ["NUMBA_CACHE_DIR"] = str(folder)
    config: Any = numba.config
    config.reload_config()
    logger.warning("compiled kernels are cached in %s: %s", folder, advice)
    return True


def _own_temporary_folder() -> Path:
    """The same at every start, unless another user has taken its name: cached code is run."""
    folder = Path(tempfile.gettempdir()) / f"trilith-kernels-{os.getuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    found = folder.lstat()
    is_own = stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid()
    if is_own and not found.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        return folder
    return Path(tempfile.mkdtemp(prefix="trilith-kernels-"))


@cache
def _tell_of_other_numba(why: str) -> None:
    logger.warning(
        "numba %s has other private parts than this version of Trilith knows (%s). Compiled kernels are cached nowhere, so "
        "every start compiles, which takes a minute: install a numba that is known, or a newer Trilith",
        numba.__version__,
        why,
    )


class _FolderFirst:
    """In place of a dispatcher's cache: kernels compiled ahead of time (base.jit.kernel_folder), then the usual cache.

    That is opened when a kernel is missed, so a process that finds all of them writes nothing. Code of the folder runs as it is,
    beside what numba compiles for this very processor. numba calls it under the lock of its compiler.
    """

    def __init__(self, dispatcher: Any, fn: Callable[..., Any], name: str) -> None:
        self._dispatcher, self._fn, self._name = dispatcher, fn, name
        self._usual = dispatcher._cache  # noqa: SLF001  until it is opened, one that holds nothing
        self._is_open = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._usual, name)

    def load_overload(self, signature: Any, target: Any) -> Any:
        folder, types = folder_in_use(), _spelled(signature)
        code = None if folder is None else folder.read(self._name, types)
        if folder is not None and code is not None:
            try:
                parts = pickle.loads(code)  # noqa: S301  # it is machine code, which is run
                return _core.compiler.CompileResult._rebuild(target, *parts)  # noqa: SLF001
            except (AttributeError, ImportError, TypeError) as error:
                folder.missed(self._name, types, f"does not load with this numba ({error})")
        if not self._is_open:
            self._is_open = True
            self._open_usual(folder)
        return self._usual.load_overload(signature, target)

    def _open_usual(self, folder: KernelFolder | None) -> None:
        dispatcher = self._dispatcher
        try:
            dispatcher._cache = copy(self._usual)  # noqa: SLF001  what fails halfway spoils the copy
            _enable_cache(dispatcher, self._fn)
            self._usual = dispatcher._cache  # noqa: SLF001
            if isinstance(folder, Filling):
                self._offer_to(folder, self._usual._cache_file)  # noqa: SLF001
        except AttributeError as error:
            _tell_of_other_numba(str(error))
        finally:
            dispatcher._cache = self  # noqa: SLF001

    def _offer_to(self, folder: Filling, cache_file: Any) -> None:
        """What goes into the usual cache or comes out of it: once numba has loaded code, it cannot give it back."""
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
    """Compile fn on first use, cached on disk, without the GIL, allocations or reference counts.

    Division by zero follows IEEE (error_model="numpy"), so no kernel can raise.
    """
    return _cached(_njit(), fn)


def _cached(compiled: Callable[[_Fn], Any], fn: _Fn) -> _Fn:
    dispatcher = compiled(fn)
    package, _, name = f"{fn.__module__}.{fn.__qualname__}".partition(".")
    is_ours = package == "trilith"
    try:
        if is_ours and is_named():
            dispatcher._cache = _FolderFirst(dispatcher, fn, name)  # noqa: SLF001
        else:
            _enable_cache(dispatcher, fn)
    except AttributeError as error:
        # Not with numba's cache as it is, which does not know when a file changes whose functions are inlined.
        _tell_of_other_numba(str(error))
        dispatcher = compiled(fn)
    if is_ours:
        KERNELS[name] = dispatcher
    return cast("_Fn", dispatcher)


def called_with(**arrays: str) -> Callable[[_Fn], _Fn]:
    """Declare one way in which a kernel is called, for compiling ahead of time. Put it above `@kernel`.

    Each argument lists parameter names: `matrices` have two dimensions, `cubes` have three, and `read_only`
    arrays are views of Arrow buffers or bytes. Other arrays are flat and writable, as in an undeclared kernel.
    """

    def declare(dispatcher: _Fn) -> _Fn:
        CALLS.setdefault(dispatcher, []).append(arrays)
        return dispatcher

    return declare


def brief_kernel(fn: _Fn) -> _Fn:
    """Like kernel, but with the GIL: for calls with no more than BRIEF elements, among threads that all want it.

    To give it away and get it back takes two switches between threads, which is longer than such a call.
    """
    return _cached(_njit(nogil=False), fn)


def inlined(fn: _Fn) -> _Fn:
    """Like kernel, for functions that only other kernels call: LLVM inlines them, nothing is cached."""
    dispatcher = _njit(forceinline=True)(fn)
    return cast("_Fn", dispatcher)


def seldom(fn: _Fn) -> _Fn:
    """Like inlined, for what is called seldom: left out of line, so that its caller stays small."""
    dispatcher = _njit()(fn)
    return cast("_Fn", dispatcher)
