"""Compiled kernels: where no usual folder can be written, they run all the same."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import pytest
from numba.core.dispatcher import Dispatcher

from trilith.base.jit import decorators, numba_private
from trilith.base.jit.decorators import kernel

ROOT = Path(__file__).parents[3]
_SUM = """
import sys
import numpy as np
from tests.base.jit.test_kernel_cache import double
x = np.arange(3.0)
double(x)
print(x.sum(), 'numba.np.linalg' in sys.modules)
"""


def _double(x: np.ndarray[Any, np.dtype[np.float64]]) -> None:
    for i in range(x.size):
        x[i] *= 2


double = kernel(_double)


@pytest.mark.system
def test_cache_falls_back_to_a_temporary_folder_if_no_other_is_writable(
    tmp_path: Path,
) -> None:
    # numba then knows the folder of NUMBA_CACHE_DIR alone, which is not set.
    environment = {
        **os.environ,
        "NUMBA_CACHE_LOCATOR_CLASSES": "UserProvidedCacheLocator",
        "TMPDIR": str(tmp_path),
    }
    environment.pop("NUMBA_CACHE_DIR", None)
    for needs_compiler in (True, False):  # which takes half a second to load
        ended = subprocess.run(
            [sys.executable, "-c", _SUM],
            cwd=ROOT,
            env=environment,
            capture_output=True,
            text=True,
            check=True,
        )
        assert ended.stdout == f"6.0 {needs_compiler}\n"
        assert ended.stderr.count("\n") == 1
        assert "set NUMBA_CACHE_DIR" in ended.stderr
        assert list(tmp_path.rglob("*.nbc"))


_COUNT = """
import numpy as np
from numba.core import compiler
from tests.base.jit.test_kernel_cache import double
compile_extra, calls = compiler.compile_extra, []
compiler.compile_extra = lambda *args, **options: calls.append(1) or compile_extra(*args, **options)
input()
x = np.arange(3.0)
double(x)
print(x.sum(), len(calls))
"""


@pytest.mark.slow
def test_only_one_of_several_processes_compiles_a_kernel(tmp_path: Path) -> None:
    started = [
        subprocess.Popen(
            [sys.executable, "-c", _COUNT],
            cwd=ROOT,
            env={**os.environ, "NUMBA_CACHE_DIR": str(tmp_path)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for _ in range(2)
    ]
    for process in started:
        assert process.stdin is not None
        process.stdin.write("\n")
        process.stdin.flush()
    assert sorted(process.communicate()[0] for process in started) == [
        "6.0 0\n",
        "6.0 1\n",
    ]
    assert not list(tmp_path.rglob("*.lock"))


def test_full_disk_only_disables_caching(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fresh: Any = kernel(_double)

    def fail(*_: object) -> NoReturn:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(fresh._cache._cache_file, "load", lambda _: None)
    monkeypatch.setattr(fresh._cache._cache_file, "save", fail)
    x = np.arange(3.0)
    fresh(x)
    assert x.tolist() == [0.0, 2.0, 4.0]


def test_kernels_run_uncached_if_numba_has_changed(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    # As if it kept its cache under another name.
    monkeypatch.setattr(Dispatcher, "enable_caching", lambda _: None)
    for _ in range(2):
        fresh = kernel(_double)
        x = np.arange(3.0)
        fresh(x)
        assert x.tolist() == [0.0, 2.0, 4.0]
    assert [record.getMessage()[:6] for record in caplog.records] == ["numba "]


@pytest.fixture
def release(tmp_path, monkeypatch):
    """A function that imports a kernel which returns `number`, and returns its result and cache hits."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr("numba.config.CACHE_DIR", str(tmp_path / "cache"))
    (tmp_path / "sample.py").write_text("from inlined import N\ndef get():\n    return N")

    def run(number):
        (tmp_path / "inlined.py").write_text(f"N = {number}")
        decorators._folder_digest.cache_clear()
        compiled = kernel(import_module("sample").get)
        result = compiled(), len(compiled.stats.cache_hits)
        del sys.modules["sample"], sys.modules["inlined"]
        return result

    return run


def test_a_failed_write_never_revives_outdated_code(release, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "full")

    assert [release(1), release(1)] == [(1, 0), (1, 1)]
    with monkeypatch.context() as patch:
        patch.setattr(numba_private, "write_atomically", fail)
        assert release(2) == (2, 0)
    assert [release(2), release(2)] == [(2, 0), (2, 1)]


def test_a_damaged_or_outdated_cache_file_is_replaced(release, tmp_path):
    release(1)
    [file] = tmp_path.rglob("*.nbc")
    outdated = file.read_bytes()
    release(2)
    good = file.read_bytes()
    for data in (b"", good[:-9], good[:900] + bytes([good[900] ^ 1]) + good[901:], outdated):
        file.write_bytes(data)
        assert [release(2), release(2)] == [(2, 0), (2, 1)]


def test_change_to_imported_kernels_in_a_subpackage_invalidates_the_cache(tmp_path, monkeypatch):
    monkeypatch.setattr(decorators, "PACKAGE_ROOT", tmp_path)
    (nested := tmp_path / "ps/state/kernels").mkdir(parents=True)
    (tmp_path / "user.py").write_text("from trilith.ps.state.kernels.keep import N")
    digests = set()
    for number in (1, 2):
        (nested / "keep.py").write_text(f"N = {number}")
        decorators._folder_digest.cache_clear()
        digests.add(decorators._folder_digest(tmp_path))
    assert len(digests) == 2
