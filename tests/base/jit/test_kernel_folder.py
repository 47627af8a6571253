"""A folder of kernels: what cannot be used is never run, the log says so once, and the process goes on."""

from __future__ import annotations

import json
import os
import stat
from typing import TYPE_CHECKING

import numpy as np
import pytest
from numba.core.caching import FunctionCache
from numba.core.compiler import CompileResult
from numba.core.dispatcher import Dispatcher

from trilith.base.jit import decorators, kernel_folder, numba_private
from trilith.base.jit.kernel_folder import (
    VARIABLE,
    KernelFolderError,
    WritableKernelFolder,
    active_kernel_folder,
)
from trilith.base.jit.kernel_target import Target, native_target, portable_target
from trilith.model.kernels.fids import cross_fids

if TYPE_CHECKING:
    from pathlib import Path

FIDS = np.arange(3, dtype=np.uint64)


def run_cross_kernel(kernel) -> list[int]:
    out = np.zeros_like(FIDS)
    kernel(FIDS, FIDS, np.uint64(0), out)
    return out.tolist()


def reimport_kernel():
    """The kernel, as a process has it that starts now; it is right."""
    kernel = decorators.kernel(cross_fids.py_func)
    assert run_cross_kernel(kernel) == run_cross_kernel(cross_fids)
    return kernel


@pytest.fixture(autouse=True)
def _as_at_the_start(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(decorators, "KERNELS", {})
    monkeypatch.setattr(kernel_folder, "_filling", [])
    active_kernel_folder.cache_clear()
    yield
    active_kernel_folder.cache_clear()
    numba_private._warn_unsupported_numba.cache_clear()
    numba_private._needs_fallback.cache_clear()


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """With that kernel, and named by the environment; made by somebody who keeps all files private."""
    usual = os.umask(0o077)
    try:
        filling = WritableKernelFolder(tmp_path / "kernels", native_target())
        kernel_folder.use_writable_folder(filling)
        reimport_kernel()
        filling.save()
    finally:
        os.umask(usual)
    kernel_folder._filling.clear()
    active_kernel_folder.cache_clear()
    monkeypatch.setenv(VARIABLE, str(filling.path))
    return filling.path


def kernel_file(folder: Path) -> Path:
    [file] = folder.glob("*.kernel")
    return file


def rewrite(folder: Path, part: str, name: str, value: object) -> None:
    contents = json.loads((folder / "kernels.json").read_text())
    contents[part][name] = value
    (folder / "kernels.json").write_text(json.dumps(contents))


def test_precompiled_kernel_needs_no_other_cache(folder, caplog) -> None:
    assert reimport_kernel().stats.cache_path is None
    assert not caplog.records


def test_kernel_folder_is_world_readable(folder) -> None:
    assert stat.S_IMODE(folder.stat().st_mode) == 0o755
    assert {stat.S_IMODE(path.stat().st_mode) for path in folder.iterdir()} == {0o644}


SPOILT = {
    "kernels.json cannot be read": lambda folder: folder.rename(folder.with_name("gone")),
    "kernels.json is corrupt": lambda folder: (folder / "kernels.json").write_text("[]"),
    "numba 0.1,": lambda folder: rewrite(folder, "made_with", "numba", "0.1"),
    "Python 2.7,": lambda folder: rewrite(folder, "made_with", "Python", "2.7"),
    "kernels 00,": lambda folder: rewrite(folder, "made_with", "Trilith's kernels", "00"),
    "lacks avx9000": lambda folder: rewrite(folder, "target", "needs", ["avx9000"]),
    "cross_fids is missing": lambda folder: kernel_file(folder).unlink(),
    "cross_fids is corrupt": lambda folder: os.truncate(kernel_file(folder), 1_000),
}


@pytest.mark.parametrize("reported", SPOILT)
def test_unusable_kernels_are_reported_once_and_loaded_from_elsewhere(
    folder, caplog, reported
) -> None:
    SPOILT[reported](folder)
    assert reimport_kernel().stats.cache_path is not None
    reimport_kernel()
    [record] = caplog.records
    assert reported in record.getMessage()
    assert f"trilith warm-up JOB.yaml --out {folder}" in record.getMessage()


def test_kernel_files_of_another_version_are_not_loaded(folder, caplog) -> None:
    """As after one folder was copied over another."""
    rewrite(folder, "target", "cpu", "another")
    reimport_kernel()
    assert "is missing" in caplog.text


def test_any_kernel_source_change_changes_the_version(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(kernel_folder, "PACKAGE_ROOT", tmp_path)
    seen = set()
    for package in ("ps", "model", "serving", "a_new_package"):
        (tmp_path / package / "kernels").mkdir(parents=True)
        for text in ("ONE = 1", "ONE = 2"):
            (tmp_path / package / "kernels" / "inlined.py").write_text(text)
            seen.add(kernel_folder._build_environment.__wrapped__()["Trilith's kernels"])
    assert len(seen) == 8


def test_reopened_folder_keeps_compatible_kernels_and_unrelated_files(folder) -> None:
    (folder / "own.kernel").write_text("somebody's")
    assert len(WritableKernelFolder(folder, native_target()).files()) == 1
    assert not WritableKernelFolder(folder, Target("another")).files()
    assert {path.name for path in folder.iterdir()} == {"kernels.json", "own.kernel"}


def test_unrelated_kernels_json_file_is_not_overwritten(tmp_path) -> None:
    (tmp_path / "kernels.json").write_text("[]")
    with pytest.raises(KernelFolderError, match="did not write"):
        WritableKernelFolder(tmp_path, native_target())
    assert (tmp_path / "kernels.json").read_text() == "[]"


def test_native_code_is_never_saved_as_portable(tmp_path) -> None:
    filling = WritableKernelFolder(tmp_path, portable_target())
    kernel_folder.use_writable_folder(filling)
    reimport_kernel()
    with pytest.raises(KernelFolderError, match="did not export"):
        filling.save()
    assert not filling.files()


def test_kernels_run_if_numba_changes_its_loading_and_caching(folder, monkeypatch, caplog) -> None:
    monkeypatch.delattr(CompileResult, "_rebuild")
    monkeypatch.setattr(Dispatcher, "enable_caching", lambda _: None)
    reimport_kernel()
    assert "cannot be loaded by this numba version" in caplog.text
    assert "has internals that this Trilith version does not support" in caplog.text


def test_kernels_run_uncached_if_numba_fails_the_check(monkeypatch, caplog) -> None:
    run_cross_kernel(cross_fids)
    monkeypatch.delattr(FunctionCache.__base__, "_load_overload")
    numba_private._needs_fallback.cache_clear()
    reimport_kernel()
    assert caplog.text.count("so kernels cannot be cached") == 1
