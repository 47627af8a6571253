"""A folder of kernels: what cannot be used is never run, the log says so once, and the process goes on."""

from __future__ import annotations

import json
import os
import platform
import stat
from base64 import urlsafe_b64encode
from contextlib import ExitStack
from hashlib import sha256
from importlib.metadata import PathDistribution, version
from pkgutil import resolve_name
from typing import TYPE_CHECKING
from zipfile import ZipFile

import numpy as np
import pytest
from numba.core.caching import FunctionCache
from numba.core.compiler import CompileResult
from numba.core.dispatcher import Dispatcher
from packaging.requirements import Requirement

from scripts.add_kernels import add_kernels
from trilith.base.jit import decorators, kernel_folder, kernel_target, numba_private
from trilith.base.jit.avx512 import add_avx512_kernels
from trilith.base.jit.kernel_folder import (
    VARIABLE,
    KernelFolder,
    KernelFolderError,
    WritableKernelFolder,
    active_kernel_folder,
)
from trilith.base.jit.kernel_target import (
    AVX2,
    AVX512,
    AVX512_KERNELS,
    Target,
    native_target,
    portable_target,
)
from trilith.cli import warm_up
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
def _as_at_the_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv(VARIABLE, "")  # so that the original value is restored afterwards
    monkeypatch.setattr(kernel_folder, "WHEEL_KERNELS", tmp_path / "precompiled")
    monkeypatch.setattr(decorators, "KERNELS", {})
    monkeypatch.setattr(kernel_folder, "_filling", [])
    active_kernel_folder.cache_clear()
    yield
    active_kernel_folder.cache_clear()
    numba_private._warn_unsupported_numba.cache_clear()
    numba_private.needs_fallback.cache_clear()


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


@pytest.fixture
def in_wheel(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """That folder as part of the installed package, with no variable set."""
    monkeypatch.delenv(VARIABLE)
    return folder.rename(kernel_folder.WHEEL_KERNELS)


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
    "kernels.json cannot be read": lambda folder: (folder / "kernels.json").unlink(),
    "kernels.json is corrupt": lambda folder: (folder / "kernels.json").write_text("[]"),
    "numba 0.1,": lambda folder: rewrite(folder, "made_with", "numba", "0.1"),
    "llvmlite 0.1,": lambda folder: rewrite(folder, "made_with", "llvmlite", "0.1"),
    "system sunos5 sparc,": lambda folder: rewrite(folder, "made_with", "system", "sunos5 sparc"),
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


def test_the_kernels_of_the_wheel_need_no_variable_and_no_cache(in_wheel, caplog) -> None:
    assert reimport_kernel().stats.cache_path is None
    assert not caplog.records


@pytest.mark.parametrize("reported", SPOILT)
def test_unusable_kernels_of_the_wheel_are_reported_in_one_line(in_wheel, caplog, reported) -> None:
    SPOILT[reported](in_wheel)
    assert reimport_kernel().stats.cache_path is not None
    reimport_kernel()
    [line] = caplog.text.splitlines()
    assert "cannot load kernels from the wheel" in line
    assert reported in line
    assert f"`trilith warm-up --out {in_wheel}`" in line


def test_child_processes_do_not_repeat_the_warning_about_the_wheel(in_wheel, caplog) -> None:
    SPOILT["Python 2.7,"](in_wheel)
    for _ in ("parent", "child"):
        active_kernel_folder.cache_clear()
        assert active_kernel_folder() is None
    assert len(caplog.records) == 1


def test_a_source_installation_has_no_folder_and_no_warning(monkeypatch, caplog) -> None:
    monkeypatch.delenv(VARIABLE)
    assert active_kernel_folder() is None
    assert not caplog.records


def test_an_empty_variable_turns_the_kernels_of_the_wheel_off(
    in_wheel, monkeypatch, caplog
) -> None:
    monkeypatch.setenv(VARIABLE, "")
    assert reimport_kernel().stats.cache_path is not None
    assert not caplog.records


def test_a_named_folder_replaces_that_of_the_wheel(in_wheel, tmp_path, monkeypatch) -> None:
    named = WritableKernelFolder(tmp_path / "named", native_target()).path
    monkeypatch.setenv(VARIABLE, str(named))
    assert active_kernel_folder().path == named


def test_the_wheel_replaces_a_named_folder_that_is_gone(in_wheel, monkeypatch, caplog) -> None:
    monkeypatch.setenv(VARIABLE, str(in_wheel.with_name("gone")))
    assert reimport_kernel().stats.cache_path is None
    [record] = caplog.records
    assert f"{VARIABLE}={in_wheel.with_name('gone')}" in record.getMessage()


def test_the_kernels_of_trilith_torch_are_not_reported_as_missing(in_wheel, caplog) -> None:
    assert active_kernel_folder().read("torch.kernels.bags.pool", "int64") is None
    assert not caplog.records


def test_filling_a_folder_hides_the_wheel_from_child_processes(in_wheel, tmp_path, monkeypatch):
    """Otherwise they would load the kernels that they should compile."""
    monkeypatch.setattr(os, "environ", os.environ.copy())
    with ExitStack() as stack:
        warm_up._prepare_kernel_folder(tmp_path / "out", stack, native=True)
    kernel_folder._filling.clear()
    assert active_kernel_folder() is None


@pytest.fixture
def wheel(tmp_path: Path) -> Path:
    """A wheel without kernels."""
    path = tmp_path / "trilith-1-py3-none-any.whl"
    with ZipFile(path, "w") as archive:
        archive.writestr("trilith/__init__.py", "")
        archive.writestr(
            "trilith-1.dist-info/METADATA", "Name: trilith\nRequires-Dist: numba>=0.60\n"
        )
        archive.writestr("trilith-1.dist-info/RECORD", "")
    return path


def unpack(wheel: Path) -> PathDistribution:
    with ZipFile(wheel) as archive:
        archive.extractall(wheel.with_name("site"))
    return PathDistribution(wheel.with_name("site") / "trilith-1.dist-info")


def test_a_wheel_gets_kernels_that_load_and_that_its_record_lists(
    wheel, folder, monkeypatch
) -> None:
    add_kernels(wheel, folder)
    *files, _ = listed = unpack(wheel).files
    with ZipFile(wheel) as archive:
        assert [*map(str, listed)] == archive.namelist()
    for file in files:
        digest = urlsafe_b64encode(sha256(file.read_binary()).digest()).decode().rstrip("=")
        assert (file.hash.value, file.size) == (digest, len(file.read_binary()))
    monkeypatch.delenv(VARIABLE)
    monkeypatch.setattr(
        kernel_folder, "WHEEL_KERNELS", wheel.with_name("site") / "trilith/precompiled"
    )
    assert reimport_kernel().stats.cache_path is None


@pytest.mark.parametrize(
    "difference",
    [{}, {"python_version": "3.99"}, {"platform_machine": "sparc"}, {"sys_platform": "sunos5"}],
)
def test_a_wheel_pins_numba_only_if_its_kernels_can_run(wheel, folder, difference) -> None:
    add_kernels(wheel, folder)
    required = {
        f"{requirement.name}{requirement.specifier}"
        for requirement in map(Requirement, unpack(wheel).requires)
        if requirement.marker is None or requirement.marker.evaluate(difference)
    }
    pins = {f"{name}=={version(name)}" for name in ("numba", "llvmlite") if not difference}
    assert required == {"numba>=0.60", *pins}


def test_outdated_kernels_are_not_added_to_a_wheel(wheel, folder) -> None:
    SPOILT["kernels 00,"](folder)
    with pytest.raises(KernelFolderError, match="kernels 00,"):
        add_kernels(wheel, folder)


@pytest.mark.parametrize("lacking", [None, *sorted({*AVX512.needs} - {*AVX2.needs})])
def test_avx512_code_is_loaded_only_on_a_cpu_with_all_its_features(tmp_path, monkeypatch, lacking):
    features = tuple(name for name in AVX512.needs if name != lacking)
    monkeypatch.setattr(kernel_target, "_host_cpu_features", lambda: features)
    wide, other = AVX512_KERNELS[0], "ps.kernels.pull.pull"
    for target, kernels in ((AVX2, [wide, other]), (AVX512, [wide])):
        filling = WritableKernelFolder(tmp_path, AVX2, writes_avx512=target is AVX512)
        for kernel in kernels:
            assert filling.read(kernel, "") is None
            filling.add_kernel(kernel, "", target.cpu.encode(), target.cpu)
        filling.save()
    folder = KernelFolder(tmp_path, AVX2)
    assert folder.read(wide, "") == (AVX2 if lacking else AVX512).cpu.encode()
    assert folder.read(other, "") == AVX2.cpu.encode()


def test_the_kernels_with_an_avx512_version_exist() -> None:
    for name in AVX512_KERNELS:
        assert isinstance(resolve_name(f"trilith.{name}"), Dispatcher)


@pytest.mark.system
@pytest.mark.more
@pytest.mark.skipif(
    platform.machine() != "x86_64", reason="numba compiles for its own architecture"
)
def test_a_child_process_adds_the_avx512_versions(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("NUMBA_CPU_FEATURES", "")
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "cache"))
    filling = WritableKernelFolder(tmp_path / "kernels", AVX2)
    add_avx512_kernels(filling)
    assert [file.name.rpartition("-")[0] for file in filling.files()] == [
        f"{name}-avx512" for name in AVX512_KERNELS
    ]
    assert filling.added == len(AVX512_KERNELS)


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
    numba_private.needs_fallback.cache_clear()
    reimport_kernel()
    assert caplog.text.count("so kernels cannot be cached") == 1
