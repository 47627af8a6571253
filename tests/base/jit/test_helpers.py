"""Helpers are compiled into their kernels, once for each combination of types."""

import ctypes
import gc
import re
import sys
from typing import NamedTuple

import numba
import numpy as np
import pytest

from trilith.base.jit import compiler_private, numba_private
from trilith.base.jit.compiler_private import KernelCompiler, KernelHelper
from trilith.base.jit.decorators import inlined, out_of_line
from trilith.base.jit.numba_private import OPTIONS
from trilith.base.jit.signatures import all_kernels, signatures_of
from trilith.ps.kernels.intrinsics import release_gil_if, restore_gil
from trilith.ps.kernels.references import by_reference


def scaled(x, factor):
    return x * factor


@pytest.fixture(autouse=True)
def _check_numba_again():
    yield
    numba_private.needs_fallback.cache_clear()


@pytest.mark.parametrize("decorator", [inlined, out_of_line])
def test_constants_share_one_compilation_and_other_types_get_their_own(decorator, caplog):
    helper = decorator(scaled)
    caller = numba.njit(lambda n, x: (helper(n, 2) + helper(n, factor=3), helper(x, x)))
    assert caller(5, np.float32(0.5)) == (25, 0.25)
    assert {*helper._signatures} == {(numba.int64,) * 2, (numba.float32,) * 2}
    assert not caplog.records


def test_inlined_helper_receives_compile_time_constants():
    pick = inlined(lambda pair, place: pair[place])
    assert numba.njit(lambda: pick((1, 2.5), 1))() == 2.5


def test_error_in_a_helper_is_reported():
    wrong = inlined(lambda x: x.nothing)
    with pytest.raises(numba.TypingError, match="nothing"):
        numba.njit(lambda x: wrong(x))(1)


def test_helpers_work_and_warn_once_if_numba_has_changed(monkeypatch, caplog):
    monkeypatch.delattr(numba.core.codegen, "JITCodeLibrary")
    numba_private.needs_fallback.cache_clear()
    first, second = inlined(scaled), inlined(scaled)
    assert numba.njit(lambda n: first(n, 2) + second(n, 3))(5) == 25
    assert [record.getMessage()[:6] for record in caplog.records] == ["numba "]


def test_a_helper_passes_on_exceptions_and_may_return_none():
    steps = out_of_line(lambda step: len(range(0, 6, step)))
    positive = inlined(lambda x: x if x > 0 else None)
    caller = numba.njit(lambda step: (steps(step), positive(step)))
    assert [caller(2), caller(-1)] == [(3, 2), (0, None)]
    with pytest.raises(ValueError, match="must not be zero"):
        caller(0)


def test_a_helper_is_loaded_from_disk_until_its_sources_or_types_change(tmp_path, monkeypatch):
    monkeypatch.setattr("numba.config.CACHE_DIR", str(tmp_path))
    original, calls = KernelHelper._compile, []
    monkeypatch.setattr(KernelHelper, "_compile", lambda *args: calls.append(1) or original(*args))

    def run(digest, x):
        helper = KernelHelper(scaled, OPTIONS, digest)
        return numba.njit(lambda x: helper(x, 2))(x), len(calls)

    assert [run("a", 3), run("a", 4), run("a", 0.5), run("b", 3)] == [
        (6, 1),
        (8, 1),
        (1, 2),
        (6, 3),
    ]


def test_compiling_leaves_numba_and_the_collector_unchanged_even_if_it_fails():
    def state():
        return gc.isenabled(), [
            vars(owner)[name] for owner, name, _ in compiler_private._shortcuts()
        ]

    before = state()
    with pytest.raises(numba.TypingError):
        numba.njit(lambda x: x.nothing, pipeline_class=KernelCompiler)(1)
    assert state() == before


@pytest.mark.parametrize(
    "path", ["base.BaseContext.pair_first", "cpu.CPUContext.create_cfunc_wrapper"]
)
def test_kernels_compile_and_warn_if_a_shortcut_no_longer_fits_numba(path, monkeypatch, caplog):
    monkeypatch.delattr(f"numba.core.{path}")
    compiler_private._shortcuts.cache_clear()
    numba_private.needs_fallback.cache_clear()
    assert numba.njit(scaled, pipeline_class=KernelCompiler, **OPTIONS)(2, 3) == 6
    assert path.rpartition(".")[2] in caplog.text


def dot(left, right):
    total = np.float32(0)
    for index in range(left.shape[0]):
        total += left[index] * right[index, 0]
    return total


def test_the_shortcuts_leave_a_kernels_instructions_unchanged():
    def instructions(**options):
        kernel = numba.njit(dot, **OPTIONS, **options)
        assert kernel(np.ones(3, np.float32), np.full((3, 2), 2, np.float32)) == 6
        [assembly] = kernel.inspect_asm().values()
        return re.findall(r"^\t([a-z]\w*)", assembly.partition(".Lfunc_end0")[0], re.MULTILINE)

    assert instructions(pipeline_class=KernelCompiler) == instructions() != []


@by_reference
class Weighted(NamedTuple):
    weight: float
    values: np.ndarray


def test_a_tuple_passed_by_reference_keeps_the_types_and_memory_of_its_fields():
    @out_of_line
    def scale(one):
        one.values[1] *= one.weight

    caller = numba.njit(lambda one: scale(one), **OPTIONS)
    for values in (np.array([1, 2], np.float32), np.arange(1, 5)[::2]):
        expected = [values[0], 3 * values[1]]
        caller(Weighted(np.float32(3), values))
        assert values.tolist() == expected
    with pytest.raises(TypeError, match="wrong type"):
        caller.compile(caller.signatures[0])(Weighted(3.0, None))


def test_a_kernel_releases_the_gil_only_if_its_condition_holds():
    holds_gil = ctypes.CFUNCTYPE(ctypes.c_int)(("PyGILState_Check", ctypes.pythonapi))

    @numba.njit
    def observe(is_large):
        thread = release_gil_if(is_large)
        during = holds_gil()
        restore_gil(thread)
        return during, holds_gil()

    assert [observe(False), observe(True)] == [(1, 1), (0, 1)]


def can_raise(kernel, signature):
    """Return whether the kernel's optimized IR has an exception, which numba stores as a pickle."""
    kernel.compile(signature)
    return ".const.pickledata" in str(kernel.overloads[signature].library._get_module_for_linking())


def test_a_kernel_that_releases_the_gil_cannot_raise_and_no_kernel_calls_it():
    """Either would call Python's C API without the GIL."""
    assert can_raise(numba.njit(lambda step: len(range(0, 6, step)), **OPTIONS), (numba.int64,))
    releasing = {
        kernel: name
        for name, kernel in all_kernels().items()
        if "release_gil_if" in kernel.py_func.__code__.co_names
    }
    assert releasing
    for kernel, name in releasing.items():
        assert not kernel.targetoptions["nogil"], name
        assert not any(can_raise(kernel, signature) for signature in signatures_of(name)), name
    modules = [
        module
        for name, module in sys.modules.copy().items()
        if re.match(r"trilith\..*\.kernels\.", name)
    ]
    for caller in (value for module in modules for value in vars(module).values()):
        if fn := getattr(caller, "py_func", None):
            called = {id(fn.__globals__.get(name)) for name in fn.__code__.co_names}
            assert called.isdisjoint(map(id, releasing)), fn
