"""Shorten the compilation of kernels and their helpers with numba's private API (docs/design/library.md#start-up).

If a numba release lacks a part of that API, Trilith logs a warning and compiles with numba's defaults.

There are two parts. KernelCompiler skips passes and, while it runs, replaces slow functions of numba. KernelHelper
compiles a helper only to LLVM IR, which is linked into the kernels that call it.

numba compiles in two stages, each with its own *context*. The *typing* context infers types, and the *target* context
generates LLVM IR into a *library*. The target's `_defns` maps a function to the code generators of its calls, by
argument types. A *description* (numba's FunctionDescriptor) has a compiled function's symbol and types.
"""

from __future__ import annotations

import gc
from contextlib import ExitStack, nullcontext
from functools import cache, cached_property, partial, update_wrapper
from inspect import isbuiltin, signature
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numba
from llvmlite import binding as llvm

from trilith.base.jit.compile_lock import compile_lock
from trilith.base.jit.numba_private import (
    Fallback,
    needs_fallback,
    open_helper_cache,
    tolerate_cache_errors,
)

if TYPE_CHECKING:
    from collections.abc import Callable

_core: Any = numba.core
# The probe touches the private names that this module uses, so it raises if numba lacks one.
_SLOW_COMPILING: Fallback = Fallback(
    "kernels take twice as long to compile",
    lambda: (
        _core.codegen.JITCodeLibrary._optimize_final_module,
        _core.codegen.JITCodeLibrary._finalize_final_module,
        _core.codegen.JITCodeLibrary._finalize_dynamic_globals,
        _core.codegen.JITCodeLibrary._get_module_for_linking,
        _core.registry.cpu_target.options.parse_as_flags,
        _core.registry.cpu_target.target_context.codegen()._data_layout,
        _core.base.OverloadSelector().versions,
        _core.registry.cpu_target.target_context._defns,
        _core.registry.cpu_target.target_context.insert_user_function,
        _core.registry.cpu_target.target_context.add_linking_libs,
        _core.registry.cpu_target.target_context.declare_function,
        _core.registry.cpu_target.target_context.get_arg_packer,
        _core.registry.cpu_target.target_context.get_returned_value,
        _core.transforms.canonicalize_cfg,
        _core.postproc.VariableLifetime,
        _core.compiler.Flags().no_compile,
        # KernelHelper._compile() passes nine arguments by position.
        signature(_core.compiler.compile_extra).bind(*range(7), None, KernelCompiler),
        _core.compiler_machinery.PassManager("").passes,
        _core.compiler_machinery.CompilerPass.name,
        _core.typing.context.BaseContext._get_global_type,
        _core.types.Function(_core.typing.templates.make_concrete_template("", "", []))._impl_keys,
        _shortcuts(),  # type: ignore[has-type]  # defined below
    ),
)
# These passes handle closures, `with`, `raise`, literals, array expressions and reference counts.
_UNUSED_PASSES = frozenset({
    "with_lifting", "inline_closure_likes", "Rewrite dynamic raises", "make_function_op_code_to_jit_function",
    "inline_inlinables", "find_literally", "literal_unroll", "LiteralPropagation", "nopython_rewrites",
    "ir_legalization", "annotate_types",
})  # fmt: skip
# The cache of _type_of_call(). It maps (function, *argument types) to the call's signature and its implementation's key.
_call_types: dict[tuple[Any, ...], tuple[Any, Any]] = {}


class KernelCompiler(_core.compiler.Compiler):  # type: ignore[misc]
    """numba's compiler, without the work that Trilith's kernels do not need."""

    def define_pipelines(self) -> Any:
        pipelines = super().define_pipelines()
        if needs_fallback(_SLOW_COMPILING):
            return pipelines

        for pipeline in pipelines:
            pipeline.passes = [
                (compiler_pass, description)
                for compiler_pass, description in pipeline.passes
                if compiler_pass.name() not in _UNUSED_PASSES
            ]
            pipeline.finalize()
        return pipelines

    def compile_extra(self, fn: Callable[..., Any]) -> Any:
        with ExitStack() as stack:
            # The compiler creates millions of objects, and needs most of them until it ends.
            if gc.isenabled():
                gc.disable()
                stack.callback(gc.enable)
            if not needs_fallback(_SLOW_COMPILING):
                # Other numba code is not affected, because this thread holds numba's compiler lock.
                for owner, name, faster in _shortcuts():
                    stack.callback(setattr, owner, name, getattr(owner, name))
                    setattr(owner, name, faster)
            return super().compile_extra(fn)


@cache
def _shortcuts() -> list[tuple[Any, str, Callable[..., Any]]]:
    """Return faster equivalents of numba's functions, as (class or module, name, replacement).

    Together, they save about 30% of a first `trilith train` (docs/design/library.md#start-up).
    Each function below gets numba's `original` first, and then the arguments that the original would get.
    """
    undefined = _core.ir.UNDEFINED
    base = _core.base.BaseContext
    omitted = _core.types.Omitted(undefined)
    attributes: dict[tuple[Any, str], Any] = {}
    sizes: dict[str, int] = {}

    def type_of_value(original: Any, typing: Any, value: Any) -> Any:
        return (isbuiltin(value) and typing._get_global_type(value)) or original(typing, value)

    def type_of_constant(original: Any, value: Any) -> Any:
        return omitted if value is undefined else original(value)

    def type_of_attribute(original: Any, typing: Any, kind: Any, name: str) -> Any:
        if not isinstance(kind, _core.types.NumberClass | _core.types.Array):
            return original(typing, kind, name)
        if (kind, name) not in attributes:  # numba would define a new class for each np.int64(x)
            attributes[kind, name] = original(typing, kind, name)
        return attributes[kind, name]

    def find_function(original: Any, target: Any, fn: Any, *args: Any, **named: Any) -> Any:
        if isinstance(fn, str) and fn == "__array__" and not target._defns[fn].versions:
            raise NotImplementedError  # numba would reload its registries for each use of an array
        return original(target, fn, *args, **named)

    def size_of(original: Any, target: Any, kind: Any) -> Any:
        if str(kind) not in sizes:  # numba would parse an LLVM module for each variable
            sizes[str(kind)] = original(target, kind)
        return sizes[str(kind)]

    def pair_member(index: int) -> Callable[..., Any]:
        return lambda _original, _target, builder, pair, _type: builder.extract_value(pair, index)

    def leave_unchanged(_original: Any, code: Any) -> Any:
        return code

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
        replace(_core.cpu.CPUContext, "create_cfunc_wrapper", lambda *_: None),
        (_core.base, "_has_loc", cache(_core.base._has_loc)),
        replace(base, "get_abi_sizeof", size_of),
        # numba would copy each item of a loop to the stack twice.
        replace(base, "pair_first", pair_member(0)),
        replace(base, "pair_second", pair_member(1)),
        replace(base, "get_function", find_function),
        replace(_core.codegen.CPUCodeLibrary, "_optimize_functions", _optimize_definitions),
        # These would search all code for `with` and for dictionaries.
        replace(_core.interpreter, "peep_hole_delete_with_exit", leave_unchanged),
        replace(_core.interpreter, "peep_hole_fuse_dict_add_updates", leave_unchanged),
    ]


def _optimize_definitions(optimize: Any, library: Any, module: Any) -> None:
    """Run LLVM's first round of passes, but not on declarations or on a kernel's wrapper for Python.

    numba would set up the passes for each declaration. The second round is enough for the wrapper.
    """
    module.data_layout = library.codegen._data_layout
    if module.name == "wrapper":
        return
    definitions = [fn for fn in module.functions if not fn.is_declaration]
    optimize(library, SimpleNamespace(functions=definitions))


def _type_of_call(search: Any, function: Any, typing: Any, args: Any, named: Any) -> Any:
    """Search the definitions of a function, such as `+`, only once for each combination of types.

    numba would search at each call in each round of type inference, and again to generate code.
    """
    if named:
        return search(function, typing, args, named)
    if (key := (function, *args)) not in _call_types:
        found = search(function, typing, args, named)
        _call_types[key] = found, function._impl_keys[found.args]

    # A search also records its choice in `_impl_keys`. Restore that entry, because code with other options than a
    # kernel's may have chosen another implementation since.
    found, implementation = _call_types[key]
    function._impl_keys[found.args] = implementation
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
        self.py_func = fn
        self._options = options
        self._digest = digest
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
        if needs_fallback(_SLOW_COMPILING):
            return self._dispatcher._numba_type_
        # numba offers a template plain types first, and constants only if that fails.
        # This defines a template class, whose generic() gives numba the signature of each call.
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
    def _cache_files(self) -> Any:
        if self._digest is None:
            return None
        njit: Any = numba.njit
        return open_helper_cache(njit(**self._options)(self.py_func), self._digest)

    def _load_or_compile(self, types: tuple[Any, ...]) -> Any:
        """Make the IR for these types available to kernels, and return its signature."""
        target = _core.registry.cpu_target.target_context
        files = self._cache_files
        key = (types, target.codegen().magic_tuple())
        library = _linked_library_class()(target.codegen(), self.py_func.__qualname__)

        cached = None
        with nullcontext() if files is None else compile_lock(files.path):
            with tolerate_cache_errors():
                cached = None if files is None else files.load(key)
            if cached is not None:
                # The empty library passes as compiled, and parses the cached IR when a kernel links to it.
                description, bitcode = cached
                library._get_module_for_linking = cache(partial(llvm.parse_bitcode, bitcode))
                library._finalized = True
            else:
                description = self._compile(types, library)
                # Dynamic globals are addresses in this process, so IR that has them cannot be cached.
                if files is not None and not library.has_dynamic_globals:
                    bitcode = library._get_module_for_linking().as_bitcode()
                    with tolerate_cache_errors():
                        files.save(key, (description, bitcode))

        # Register how kernels call the helper. An optional result needs numba's own call, because a function returns
        # None as a status, which _emit_call() would take for an error.
        if isinstance(description.restype, _core.types.Optional):
            target.insert_user_function(self, description, [library])
        else:
            target._defns[self].append(partial(_emit_call, description, library), types)
        return _core.typing.signature(description.restype, *types)

    def _compile(self, types: tuple[Any, ...], library: Any) -> Any:
        """Compile the function into `library`, and return numba's description of it."""
        cpu = _core.registry.cpu_target
        flags = _core.compiler.Flags()
        cpu.options.parse_as_flags(flags, {**self._options, "nopython": True})
        flags.no_compile = flags.no_cpython_wrapper = flags.no_cfunc_wrapper = True
        contexts = cpu.typing_context, cpu.target_context
        return_type = None  # numba infers it
        local_types: dict[str, Any] = {}
        description = _core.compiler.compile_extra(
            *contexts, self.py_func, types, return_type, flags, local_types, library, KernelCompiler
        ).fndesc
        description.typemap = description.calltypes = None  # they cannot be pickled
        return description


def _emit_call(description: Any, library: Any, target: Any, builder: Any, _: Any, args: Any) -> Any:
    """Emit a call of a helper, with a third of the instructions that numba would need to pass on an error.

    A compiled function takes a pointer for its result, a pointer for the details of an exception, and then its
    arguments. It returns a status, which is 0 on success. The helper gets the caller's own exception pointer, so
    the caller passes on an error by returning the status.
    """
    target.add_linking_libs([library])
    callee = target.declare_function(builder.module, description)
    result = _core.cgutils.alloca_once(builder, callee.args[0].type.pointee)
    packed = target.get_arg_packer(description.argtypes).as_arguments(builder, args)
    exception_pointer = builder.function.args[1]
    status = builder.call(callee, [result, exception_pointer, *packed])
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
