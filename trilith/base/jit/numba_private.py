"""All uses of numba's private API, and a check of that API (docs/design/library.md#start-up).

They cache kernels, load them without their LLVM IR, and shorten compilation. Any numba release may break one
of these. Trilith then logs a warning, and falls back to numba's public API for that part. The module is long,
so that there is one file to check after an upgrade of numba.
"""

from __future__ import annotations

import gc
import logging
import os
import pickle
import stat
import tempfile
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from copy import copy
from functools import cache, cached_property, partial, update_wrapper
from hashlib import sha256
from inspect import isbuiltin, signature
from pathlib import Path
from typing import TYPE_CHECKING, Any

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
# This module decides how kernels are compiled, so a change to it outdates them.
_OWN_DIGEST = sha256(Path(__file__).read_bytes()).hexdigest()

# The effect of each fallback, and a function that fails if numba lacks the API that avoids it.
_UNCACHED = "kernels cannot be cached, and every start spends about a minute compiling"
_SLOW_LOADING = "cached kernels load more slowly"
_SLOW_COMPILING = "kernels take twice as long to compile"
_PROBES: dict[str, Callable[[], object]] = {
    _UNCACHED: lambda: (
        _core.caching.FunctionCache._load_overload,
        _core.compiler.CompileResult._rebuild,
    ),
    _SLOW_LOADING: lambda: _core.codegen.JITCodeLibrary._get_module_for_linking,
    _SLOW_COMPILING: lambda: (
        _core.codegen.JITCodeLibrary._optimize_final_module,
        _core.codegen.JITCodeLibrary._finalize_final_module,
        _core.codegen.JITCodeLibrary._finalize_dynamic_globals,
        _core.codegen.JITCodeLibrary._get_module_for_linking,
        _core.registry.cpu_target.options.parse_as_flags,
        _core.registry.cpu_target.target_context._defns,
        _core.registry.cpu_target.target_context.insert_user_function,
        _core.registry.cpu_target.target_context.add_linking_libs,
        _core.registry.cpu_target.target_context.declare_function,
        _core.registry.cpu_target.target_context.get_arg_packer,
        _core.registry.cpu_target.target_context.get_returned_value,
        _core.transforms.canonicalize_cfg,
        _core.postproc.VariableLifetime,
        _core.compiler.Flags().no_compile,
        signature(_core.compiler.compile_extra).bind(*range(7), None, KernelCompiler),
        _core.compiler_machinery.PassManager("").passes,
        _core.compiler_machinery.CompilerPass.name,
        _core.typing.context.BaseContext._get_global_type,
        _core.types.Function(_core.typing.templates.make_concrete_template("", "", []))._impl_keys,
        _shortcuts(),
    ),
}


@cache
def _needs_fallback(effect: str) -> bool:
    """Return whether this numba version needs the fallback with this effect. Warn if it does."""
    try:
        _PROBES[effect]()
    except (AttributeError, TypeError) as error:
        _warn_unsupported_numba(str(error), effect)
        return True
    return False


@cache
def _warn_unsupported_numba(why: str, effect: str) -> None:
    logger.warning(
        "numba %s has internals that this Trilith version does not support (%s), so %s. Install a "
        "supported numba version or upgrade Trilith.",
        *(numba.__version__, why, effect),
    )


def add_cache(dispatcher: Any, digest: str, name: str | None) -> bool:
    """Make a dispatcher cache its code on disk. After a failure, return False: the dispatcher is then unusable.

    digest: A hash of the sources that the code depends on. name: The kernel's name, if it is one of Trilith's.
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


class _ChecksummedCacheFiles:
    """A kernel's cache files, one per signature and CPU. Each has a checksum of its code and its sources.

    This replaces numba's index, which points to outdated code after an interrupted write, and which misses
    changes to inlined functions. An outdated or damaged file is a cache miss.
    """

    def __init__(self, dispatcher: Any, digest: str) -> None:
        replaced = dispatcher._cache._cache_file
        self.path = Path(replaced._index_path)
        versions = numba.__version__, llvmlite.__version__, _OWN_DIGEST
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
    if _needs_fallback(_UNCACHED):
        return
    try:
        dispatcher.enable_caching()
    except RuntimeError:
        if not _cache_in_temporary_folder():
            return
        dispatcher.enable_caching()
    # numba raises OSError by default, but a full disk must not stop a process that can run uncached.
    dispatcher._cache._guard_against_spurious_io_errors = _tolerate_cache_errors
    dispatcher._cache.load_overload = partial(_load_overload, dispatcher._cache)
    dispatcher._cache._impl.rebuild = _load_compiled
    dispatcher._cache._cache_file = _ChecksummedCacheFiles(dispatcher, digest)
    _compile_under_lock(dispatcher)


def _compile_under_lock(dispatcher: Any) -> None:
    """Make a disk-caching numba dispatcher compile under a cross-process lock.

    Otherwise each process of a starting job would spend a minute compiling the same kernels. This cannot
    deadlock, because numba compiles in one thread per process and kernels have no call cycles.
    """
    cache, compiler = dispatcher._cache, dispatcher._compiler
    compile_alone, save = compiler.compile, cache.save_overload

    def compile_or_load(types: Any, return_type: Any) -> Any:
        with compile_lock(cache._cache_file.path):
            found = cache.load_overload(types, dispatcher.targetctx)
            if found is None:
                found = compile_alone(types, return_type)
                save(types, found)
            else:
                dispatcher.targetctx.insert_user_function(
                    found.entry_point, found.fndesc, [found.library]
                )
        return found

    compiler.compile = compile_or_load
    # numba would save the result of compile() again, but it is already saved.
    cache.save_overload = _skip_save


def _skip_save(types: Any, compiled: Any) -> None:
    del types, compiled


def _load_overload(cache: Any, signature: Any, target: Any) -> Any:
    """Load cached code without initializing numba's compiler, which saves half a second per process.

    Kernels do not use numba's runtime, and a cache miss initializes the compiler anyway.
    """
    with _tolerate_cache_errors():
        return cache._load_overload(signature, target)


@contextmanager
def _tolerate_cache_errors() -> Iterator[None]:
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
    found = folder.lstat()
    is_own = stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid()
    if is_own and not found.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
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
        self._dispatcher, self._digest, self._name = dispatcher, digest, name
        self._default_cache = dispatcher._cache  # until it is opened, one that holds nothing
        self._is_open = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._default_cache, name)

    def load_overload(self, signature: Any, target: Any) -> Any:
        folder, types = active_kernel_folder(), _format_signature(signature)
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
        found = self._default_cache.load_overload(signature, target)
        if found is None and isinstance(self._default_cache, _core.caching.FunctionCache):
            report_cache_miss()
        return found

    def _open_numba_cache(self, folder: KernelFolder | None) -> None:
        dispatcher = self._dispatcher
        try:
            dispatcher._cache = copy(self._default_cache)  # what fails halfway spoils the copy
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
        load, save, dumps = cache_file.load, cache_file.save, _core.serialize.dumps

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
    if _needs_fallback(_SLOW_LOADING):
        return rebuild(*parts)
    try:
        (name, kind, (machine_code, bitcode)), description, *others = parts
        # numba would find the entry point's name in the IR.
        target.codegen()._engine._defined_symbols.add(description.llvm_cpython_wrapper_name)
    except (AttributeError, TypeError, ValueError) as error:
        _warn_unsupported_numba(type(error).__name__, _SLOW_LOADING)
        return rebuild(*parts)
    compiled = rebuild((name, kind, (machine_code, _empty_bitcode())), description, *others)
    compiled.library._get_module_for_linking = cache(partial(llvm.parse_bitcode, bitcode))
    return compiled


@cache
def _empty_bitcode() -> bytes:
    return bytes(llvm.parse_assembly("").as_bitcode())


# These passes handle closures, `with`, `raise`, literals, array expressions and reference counts.
_UNUSED_PASSES = frozenset({
    "with_lifting", "inline_closure_likes", "Rewrite dynamic raises", "make_function_op_code_to_jit_function",
    "inline_inlinables", "find_literally", "literal_unroll", "LiteralPropagation", "nopython_rewrites",
    "ir_legalization", "annotate_types",
})  # fmt: skip
_call_types: dict[tuple[Any, ...], tuple[Any, Any]] = {}


class KernelCompiler(_core.compiler.Compiler):  # type: ignore[misc]
    """numba's compiler, without the work that Trilith's kernels do not need."""

    def define_pipelines(self) -> Any:
        pipelines = super().define_pipelines()
        for pipeline in () if _needs_fallback(_SLOW_COMPILING) else pipelines:
            pipeline.passes = [
                one for one in pipeline.passes if one[0].name() not in _UNUSED_PASSES
            ]
            pipeline.finalize()
        return pipelines

    def compile_extra(self, fn: Callable[..., Any]) -> Any:
        with ExitStack() as stack:
            # The compiler creates millions of objects, and needs most of them until it ends.
            if gc.isenabled():
                gc.disable()
                stack.callback(gc.enable)
            if not _needs_fallback(_SLOW_COMPILING):
                # Other numba code is not affected, because this thread holds numba's compiler lock.
                for owner, name, faster in _shortcuts():
                    stack.callback(setattr, owner, name, getattr(owner, name))
                    setattr(owner, name, faster)
            return super().compile_extra(fn)


@cache
def _shortcuts() -> list[tuple[Any, str, Callable[..., Any]]]:
    """Return faster equivalents of numba's functions, as (class or module, name, replacement)."""
    undefined, base = _core.ir.UNDEFINED, _core.base.BaseContext
    omitted = _core.types.Omitted(undefined)
    casts: dict[tuple[Any, str], Any] = {}
    sizes: dict[str, int] = {}

    def type_of_value(original: Any, typing: Any, value: Any) -> Any:
        return (isbuiltin(value) and typing._get_global_type(value)) or original(typing, value)

    def type_of_constant(original: Any, value: Any) -> Any:
        return omitted if value is undefined else original(value)

    def type_of_attribute(original: Any, typing: Any, kind: Any, name: str) -> Any:
        if not isinstance(kind, _core.types.NumberClass):
            return original(typing, kind, name)
        if (kind, name) not in casts:  # numba would define a new class for each np.int64(x)
            casts[kind, name] = original(typing, kind, name)
        return casts[kind, name]

    def size_of(original: Any, target: Any, kind: Any) -> Any:
        if str(kind) not in sizes:  # numba would parse an LLVM module for each variable
            sizes[str(kind)] = original(target, kind)
        return sizes[str(kind)]

    def replace(owner: Any, name: str, faster: Callable[..., Any]) -> Any:
        original = getattr(owner, name)
        return owner, name, lambda *args, **named: faster(original, *args, **named)

    return [
        replace(_core.types.functions.BaseFunction, "get_call_type", _type_of_call),
        replace(_core.typing.context.BaseContext, "resolve_getattr", type_of_attribute),
        replace(_core.postproc.PostProcessor, "run", _postprocess),
        # For each operator, these would format an error message and then discard it.
        replace(_core.typing.context.BaseContext, "resolve_value_type", type_of_value),
        replace(_core.lowering, "_lit_or_omitted", type_of_constant),
        # numba would wrap each variant of `min` and `max` for C.
        (_core.cpu.CPUContext, "create_cfunc_wrapper", lambda *_: None),
        (_core.base, "_has_loc", cache(_core.base._has_loc)),
        replace(base, "get_abi_sizeof", size_of),
        # numba would copy each item of a loop to the stack twice.
        replace(base, "pair_first", lambda _, __, code, pair, ___: code.extract_value(pair, 0)),
        replace(base, "pair_second", lambda _, __, code, pair, ___: code.extract_value(pair, 1)),
    ]


def _type_of_call(search: Any, function: Any, typing: Any, args: Any, named: Any) -> Any:
    """Search the definitions of a function, such as `+`, only once for each combination of types.

    numba would search at each call in each round of type inference, and again to generate code.
    """
    if named:
        return search(function, typing, args, named)
    if (key := (function, *args)) not in _call_types:
        found = search(function, typing, args, named)
        _call_types[key] = found, function._impl_keys[found.args]
    # Code with other options than a kernel's may have chosen another implementation since.
    found, function._impl_keys[found.args] = _call_types[key]
    return found


def _postprocess(run: Any, processor: Any, emit_dels: bool = False, **options: Any) -> None:
    """Finish a pass without computing the lifetimes of variables, unless they are needed."""
    code = processor.func_ir
    if emit_dels or code.is_generator:
        run(processor, emit_dels, **options)
    else:
        code.blocks = _core.transforms.canonicalize_cfg(code.blocks)
        code.variable_lifetime = _core.postproc.VariableLifetime(code.blocks)


class KernelHelper:
    """A function that is compiled into the kernels that call it. Python can call it too, as tests do.

    numba optimizes each `njit` function, generates its machine code and wraps it for Python and C, once for
    each constant that it is called with. A kernel needs only the IR, so a helper is compiled to nothing else.
    The IR is cached, because the kernels that share a helper are often compiled by different processes.

    digest: A hash of the sources that the IR depends on, or None if the IR is not cached on disk.
    """

    def __init__(self, fn: Callable[..., Any], options: dict[str, Any], digest: str | None) -> None:
        update_wrapper(self, fn)
        self.py_func, self._options, self._digest = fn, options, digest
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
        if _needs_fallback(_SLOW_COMPILING):
            return self._dispatcher._numba_type_
        # numba offers a template plain types first, and constants only if that fails.
        members = {
            "key": self,
            "generic": lambda _, args, named: self._resolve_signature(args, named),
        }
        base = _core.typing.templates.AbstractTemplate
        return _core.types.Function(type(self.py_func.__name__, (base,), members))

    def _resolve_signature(self, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Return the signature of a call with these argument types. Compile the function if they are new."""
        parameters = signature(self.py_func)
        types = parameters.bind(*args, **named).args
        if types not in self._signatures:
            self._signatures[types] = self._load_or_compile(types).replace(pysig=parameters)
        return self._signatures[types]

    @cached_property
    def _cache_files(self) -> _ChecksummedCacheFiles | None:
        njit: Any = numba.njit
        dispatcher = njit(**self._options)(self.py_func)
        if self._digest is None or not add_cache(dispatcher, self._digest, None):
            return None
        files = getattr(dispatcher._cache, "_cache_file", None)
        if not isinstance(files, _ChecksummedCacheFiles):
            return None
        files.path = files.path.with_suffix(".helper.nbi")  # the function may also be a kernel
        return files

    def _load_or_compile(self, types: tuple[Any, ...]) -> Any:
        """Make the IR for these types available to kernels, and return its signature."""
        target, files = _core.registry.cpu_target.target_context, self._cache_files
        key, parts = (types, target.codegen().magic_tuple()), None
        library = _linked_library_class()(target.codegen(), self.py_func.__qualname__)
        with nullcontext() if files is None else compile_lock(files.path):
            with _tolerate_cache_errors():
                parts = None if files is None else files.load(key)
            if parts is not None:
                description, bitcode = parts
                library._get_module_for_linking = cache(partial(llvm.parse_bitcode, bitcode))
                library._finalized = True
            else:
                description = self._compile(types, library)
                if files is not None and not library.has_dynamic_globals:
                    bitcode = library._get_module_for_linking().as_bitcode()
                    with _tolerate_cache_errors():
                        files.save(key, (description, bitcode))
        if isinstance(description.restype, _core.types.Optional):  # it returns None as a status
            target.insert_user_function(self, description, [library])
        else:
            target._defns[self].append(partial(_emit_call, description, library), types)
        return _core.typing.signature(description.restype, *types)

    def _compile(self, types: tuple[Any, ...], library: Any) -> Any:
        """Compile the function into `library`, and return numba's description of it."""
        cpu, flags = _core.registry.cpu_target, _core.compiler.Flags()
        cpu.options.parse_as_flags(flags, {**self._options, "nopython": True})
        flags.no_compile = flags.no_cpython_wrapper = flags.no_cfunc_wrapper = True
        contexts = cpu.typing_context, cpu.target_context
        description = _core.compiler.compile_extra(
            *contexts, self.py_func, types, None, flags, {}, library, KernelCompiler
        ).fndesc
        description.typemap = description.calltypes = None  # they cannot be pickled
        return description


def _emit_call(description: Any, library: Any, target: Any, builder: Any, _: Any, args: Any) -> Any:
    """Emit a call of a helper, with a third of the instructions that numba would need to pass on an error."""
    target.add_linking_libs([library])
    callee = target.declare_function(builder.module, description)
    result = _core.cgutils.alloca_once(builder, callee.args[0].type.pointee)
    packed = target.get_arg_packer(description.argtypes).as_arguments(builder, args)
    status = builder.call(callee, [result, builder.function.args[1], *packed])
    with builder.if_then(builder.icmp_signed("!=", status, status.type(0)), likely=False):
        builder.ret(status)
    return target.get_returned_value(builder, description.restype, builder.load(result))


@cache
def _linked_library_class() -> Any:
    class LinkedLibrary(_core.codegen.JITCodeLibrary):  # type: ignore[misc]
        """IR that is only linked into kernels, which optimize it and generate its machine code."""

        def _optimize_final_module(self) -> None:
            pass

        def _finalize_final_module(self) -> None:
            self._finalize_dynamic_globals()
            self._finalized = True

    return LinkedLibrary
