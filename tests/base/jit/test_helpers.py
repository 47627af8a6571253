"""Helpers are compiled into their kernels, once for each combination of types."""

import numba
import numpy as np
import pytest

from trilith.base.jit import numba_private
from trilith.base.jit.decorators import inlined, out_of_line


def scaled(x, factor):
    return x * factor


@pytest.fixture(autouse=True)
def _check_numba_again():
    yield
    numba_private._needs_fallback.cache_clear()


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
    numba_private._needs_fallback.cache_clear()
    first, second = inlined(scaled), inlined(scaled)
    assert numba.njit(lambda n: first(n, 2) + second(n, 3))(5) == 25
    assert [record.getMessage()[:6] for record in caplog.records] == ["numba "]
