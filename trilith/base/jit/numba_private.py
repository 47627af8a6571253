"""Cache kernels, and load them without their LLVM IR, with numba's private API (docs/design/library.md#start-up).

Any numba release may break one of these uses. Trilith then logs a warning, and falls back to numba's public
API for that part.

A *dispatcher* is numba's object for one function, and holds an *overload* for each signature that it has compiled.
Its `_cache` stores an overload as a tuple of *parts*, under the *key* (signature, CPU, hashes of the code), in which
the CPU is (LLVM triple, name, features). A kernel is looked up in this order:

1. The folder of precompiled kernels, if there is one (_PrecompiledFirstCache).
2. numba's disk cache, with files in Trilith's format (_ChecksummedCacheFiles).
3. The compiler, in a child process (base.jit.parallel) or in this one (_compile_under_lock).
"""

from __future__ import annotations

import logging
import os
import pickle
import stat
import tempfile
from contextlib import contextmanager, suppress
from copy import copy
from functools import cache, partial
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import llvmlite
import numba
from llvmlite import binding as llvm

from trilith.base.jit.compile_lock import compile_lock
from trilith.base.jit.kernel_folder import (
    KernelFolder,
    WritableKernelFolder,
    active_kernel_folder,
    write_atomically,
)
from trilith.base.jit.parallel import delegate_cache_misses, report_cache_miss

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

logger = logging.getLogger(__name__)

# _nrt=False disables reference counting, so allocations fail to compile.
OPTIONS = {"nogil": True, "error_model": "numpy", "_nrt": False, "no_cfunc_wrapper": True}

_core: Any = numba.core
# These modules decide how kernels are compiled, so a change to one outdates them.
_COMPILER_MODULES = ("compiler_private", "decorators", "llvmlite_private", "numba_private")
_COMPILER_DIGEST = sha256(
    b"".join(Path(__file__).with_stem(name).read_bytes() for name in _COMPILER_MODULES)
).hexdigest()


class Fallback(NamedTuple):
    """The effect of a fallback, and a function that fails if numba lacks the API that avoids it."""

    effect: str
    probe: Callable[[], object]


_UNCACHED = Fallback(
    "kernels cannot be cached, and every start spends about a minute compiling",
    lambda: (_core.caching.FunctionCache._load_overload, _core.compiler.CompileResult._rebuild),
)
_SLOW_LOADING = Fallback(
    "cached kernels load more slowly",
    lambda: _core.codegen.JITCodeLibrary._get_module_for_linking,
)


@cache
def needs_fallback(fallback: Fallback) -> bool:
    """Return whether this numba version needs the fallback. Warn if it does."""
    try:
        fallback.probe()
    except (AttributeError, TypeError) as error:
        _warn_unsupported_numba(str(error), fallback)
        return True
    return False


@cache
def _warn_unsupported_numba(why: str, fallback: Fallback) -> None:
    logger.warning(
        "numba %s has internals that this Trilith version does not support (%s), so %s. Install a "
        "supported numba version or upgrade Trilith.",
        *(numba.__version__, why, fallback.effect),
    )


def add_cache(dispatcher: Any, digest: str, name: str | None) -> bool:
    """Make a dispatcher cache its code on disk. After a failure, return False: the dispatcher is then unusable.

    digest: A hash of the sources that the code depends on.
    name: The kernel's name, if it is one of Trilith's.
    """
    try:
        if name is None:
            _enable_cache(dispatcher, digest)
        else:
            dispatcher._cache = _PrecompiledFirstCache(dispatcher, digest, name)
            dispatcher.compile = delegate_cache_misses(dispatcher.compile, name)
    except AttributeError as error:
        _warn_unsupported_numba(str(error), _UNCACHED)
        return False
    return True


def open_helper_cache(dispatcher: Any, digest: str) -> Any:
    """Return the cache files for the IR of a dispatcher's function, or None if it cannot be cached."""
    if not add_cache(dispatcher, digest, name=None):
        return None
    files = getattr(dispatcher._cache, "_cache_file", None)
    if not isinstance(files, _ChecksummedCacheFiles):
        return None
    files.path = files.path.with_suffix(".helper.nbi")  # the function may also be a kernel
    return files


class _ChecksummedCacheFiles:
    """A kernel's cache files, one per signature and CPU. Each has a checksum of its code and its sources.

    This replaces numba's index, which points to outdated code after an interrupted write, and which misses
    changes to inlined functions. An outdated or damaged file is a cache miss.
    """

    def __init__(self, dispatcher: Any, digest: str) -> None:
        replaced = dispatcher._cache._cache_file
        # No index is written. The names of the cache files and of the lock file are derived from its path.
        self.path = Path(replaced._index_path)
        versions = numba.__version__, llvmlite.__version__, _COMPILER_DIGEST
        self._stamp = repr((replaced._source_stamp, dispatcher.targetoptions, digest, versions))

    def load(self, key: Any) -> Any:
        # The code may refer to a type that no longer exists.
        with suppress(FileNotFoundError, AttributeError, ImportError):
            checksum, _, code = self._cache_path(key).read_bytes().partition(b"\n")
            if checksum == self._checksum(code):
                saved_key, parts = pickle.loads(code)  # noqa: S301  # it is machine code, which is run
                return parts if saved_key == key else None
        return None

    def save(self, key: Any, parts: Any) -> None:
        code = _core.serialize.dumps((key, parts))
        write_atomically(self._cache_path(key), self._checksum(code) + b"\n" + code)

    def _cache_path(self, key: Any) -> Path:
        signature, cpu, *_ = key
        name = sha256(f"{_format_signature(signature)} {cpu}".encode()).hexdigest()[:16]
        return self.path.with_suffix(f".{name}.nbc")

    def _checksum(self, code: bytes) -> bytes:
        return sha256(self._stamp.encode() + code).hexdigest().encode()


def _enable_cache(dispatcher: Any, digest: str) -> None:
    """Cache compiled code in numba's default location, or else in a temporary directory if possible.

    numba raises if it can write to neither the source directory nor the user's cache, as in some containers.
    """
    if needs_fallback(_UNCACHED):
        return
    try:
        dispatcher.enable_caching()
    except RuntimeError:
        if not _cache_in_temporary_folder():
            return
        dispatcher.enable_caching()

    # numba raises OSError by default, but a full disk must not stop a process that can run uncached.
    dispatcher._cache._guard_against_spurious_io_errors = tolerate_cache_errors
    dispatcher._cache.load_overload = partial(_load_overload, dispatcher._cache)
    dispatcher._cache._impl.rebuild = _load_compiled
    dispatcher._cache._cache_file = _ChecksummedCacheFiles(dispatcher, digest)
    _compile_under_lock(dispatcher)


def _compile_under_lock(dispatcher: Any) -> None:
    """Make a disk-caching numba dispatcher compile under a cross-process lock.

    Otherwise each process of a starting job would spend a minute compiling the same kernels. This cannot
    deadlock, because numba compiles in one thread per process and kernels have no call cycles.
    """
    cache = dispatcher._cache
    compiler = dispatcher._compiler
    compile_unlocked = compiler.compile
    save = cache.save_overload

    def compile_or_load(types: Any, return_type: Any) -> Any:
        with compile_lock(cache._cache_file.path):
            # Another process may have compiled the kernel while this one waited for the lock.
            compiled = cache.load_overload(types, dispatcher.targetctx)
            if compiled is None:
                compiled = compile_unlocked(types, return_type)
                save(types, compiled)
            else:
                # Register the function, as compiling it would have, so that other kernels can call it.
                dispatcher.targetctx.insert_user_function(
                    compiled.entry_point, compiled.fndesc, [compiled.library]
                )
        return compiled

    compiler.compile = compile_or_load
    # numba would save the result of compile() again, but it is already saved.
    cache.save_overload = _skip_save


def _skip_save(types: Any, compiled: Any) -> None:
    del types, compiled


def _load_overload(cache: Any, signature: Any, target: Any) -> Any:
    """Load cached code without initializing numba's compiler, which saves half a second per process.

    Kernels do not use numba's runtime, and a cache miss initializes the compiler anyway.
    """
    with tolerate_cache_errors():
        return cache._load_overload(signature, target)


@contextmanager
def tolerate_cache_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        _warn_about_failing_cache(error.strerror or str(error))


@cache
def _warn_about_failing_cache(why: str) -> None:
    logger.warning("cannot cache compiled kernels: %s", why)


@cache
def _cache_in_temporary_folder() -> bool:
    """Make this process and its children cache in a temporary directory. Return False if there is none."""
    advice = "set NUMBA_CACHE_DIR to a writable, persistent directory"
    try:
        folder = _private_temp_folder()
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


def _private_temp_folder() -> Path:
    """Return this user's cache directory in the temp folder, or a new one if other users can write to it."""
    folder = Path(tempfile.gettempdir()) / f"trilith-kernels-{os.getuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    status = folder.lstat()
    is_own_directory = stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid()
    if is_own_directory and not status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        return folder
    return Path(tempfile.mkdtemp(prefix="trilith-kernels-"))


class _PrecompiledFirstCache:
    """A cache that tries precompiled kernels (base.jit.kernel_folder) before numba's regular cache.

    The regular cache is opened only on a miss, so a process that finds all its kernels writes nothing, and
    importing a kernel touches no file.
    Precompiled code runs unchanged alongside code compiled for this CPU. numba calls this under its compiler
    lock.
    """

    def __init__(self, dispatcher: Any, digest: str, name: str) -> None:
        self._dispatcher = dispatcher
        self._digest = digest
        self._name = name
        self._default_cache = dispatcher._cache  # numba's null cache, until the first miss
        self._is_open = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._default_cache, name)

    def load_overload(self, signature: Any, target: Any) -> Any:
        folder = active_kernel_folder()
        types = _format_signature(signature)
        code = None if folder is None else folder.read(self._name, types)
        if folder is not None and code is not None:
            try:
                parts = pickle.loads(code)  # noqa: S301  # it is machine code, which is run
                return _load_compiled(target, parts)
            except (AttributeError, ImportError, TypeError) as error:
                folder.record_miss(
                    self._name, types, f"cannot be loaded by this numba version ({error})"
                )

        if not self._is_open:
            self._is_open = True
            self._open_numba_cache(folder)
        compiled = self._default_cache.load_overload(signature, target)
        # A child process can hand over a kernel only through a disk cache. If this thread has such a child,
        # report_cache_miss() raises, and the wrapper from delegate_cache_misses() catches that.
        if compiled is None and isinstance(self._default_cache, _core.caching.FunctionCache):
            report_cache_miss()
        return compiled

    def _open_numba_cache(self, folder: KernelFolder | None) -> None:
        """Replace `_default_cache` with a disk cache.

        _enable_cache() works on `dispatcher._cache`, so this object steps aside there until the cache is set up.
        """
        dispatcher = self._dispatcher
        try:
            dispatcher._cache = copy(self._default_cache)  # a failure damages only the copy
            _enable_cache(dispatcher, self._digest)
            self._default_cache = dispatcher._cache
            if isinstance(folder, WritableKernelFolder):
                self._mirror_to_folder(folder, self._default_cache._cache_file)
        except AttributeError as error:
            _warn_unsupported_numba(str(error), _UNCACHED)
        finally:
            dispatcher._cache = self

    def _mirror_to_folder(self, folder: WritableKernelFolder, cache_file: Any) -> None:
        """Copy each compiled kernel to `folder` whenever numba loads it from its cache or saves it there."""
        load = cache_file.load
        save = cache_file.save
        dumps = _core.serialize.dumps

        def copy_to_folder(key: Any, parts: Any) -> Any:
            if parts is not None:
                signature, (_, cpu, _), *_ = key
                folder.add_kernel(self._name, _format_signature(signature), dumps(parts), cpu)
            return parts

        cache_file.load = lambda key: copy_to_folder(key, load(key))
        cache_file.save = lambda key, parts: save(key, copy_to_folder(key, parts))


def _format_signature(signature: Any) -> str:
    return ", ".join(map(str, signature))


def _load_compiled(target: Any, parts: tuple[Any, ...]) -> Any:
    """Return numba's CompileResult for the `parts` that its cache stores for one signature.

    This skips parsing the LLVM IR, which would take most of the time. numba stores the IR beside the machine
    code, but needs it only to compile another kernel that calls this one.
    """
    rebuild = partial(_core.compiler.CompileResult._rebuild, target)
    if needs_fallback(_SLOW_LOADING):
        return rebuild(*parts)

    try:
        (name, kind, (machine_code, bitcode)), description, *others = parts
        # numba would find the entry point's name in the IR.
        target.codegen()._engine._defined_symbols.add(description.llvm_cpython_wrapper_name)
    except (AttributeError, TypeError, ValueError) as error:
        _warn_unsupported_numba(type(error).__name__, _SLOW_LOADING)
        return rebuild(*parts)

    # Rebuild with empty IR, and parse the real IR only if numba asks for it.
    compiled = rebuild((name, kind, (machine_code, _empty_bitcode())), description, *others)
    compiled.library._get_module_for_linking = cache(partial(llvm.parse_bitcode, bitcode))
    return compiled


@cache
def _empty_bitcode() -> bytes:
    return bytes(llvm.parse_assembly("").as_bitcode())
