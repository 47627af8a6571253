"""Trilith works without Linux's system calls, huge pages, unlimited address space, Ray or symbolic links."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import pickle
import re
import resource
import runpy
import shutil
import sys
import tomllib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from packaging.requirements import Requirement
from typer.testing import CliRunner

import trilith
from tests.e2e.jobs import job_text
from trilith.base import PACKAGE_ROOT, system
from trilith.base.errors import SpecError, TableFullError
from trilith.base.machine import address_space_limit
from trilith.base.process_channel import SharedPayload, _load_payload
from trilith.cli.app import app
from trilith.ps import pages
from trilith.ps.optimizers import Sgd
from trilith.ps.state.names import name_table_specs
from trilith.ps.store.records.lease_record import LeaseHolder, LeaseRecord
from trilith.ps.table import memory
from trilith.ps.table.spec import TableSpec
from trilith.serving.replica.row_memory import RowMemory
from trilith.serving.replica.row_store import TableStore

ROOT = Path(__file__).parents[1]
SPEC = TableSpec("items", 16, Sgd(0.1))


@pytest.fixture
def not_linux(monkeypatch):
    monkeypatch.setattr(system, "IS_LINUX", False)


def test_only_one_module_makes_calls_that_differ_between_platforms():
    calls = re.compile(r"os\.(memfd_|f(data)?sync|sched_|posix_f|nice)|mmap\.MADV_|CDLL|F_SETLEASE")
    files = [file for package in PACKAGE_ROOT.iterdir() for file in package.rglob("*.py")]
    assert [file.name for file in files if calls.search(file.read_text())] == ["system.py"]


def test_memory_files_work_without_os_memfd_create_or_huge_pages(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(system, "_MADV_HUGEPAGE", 9_999)  # the kernel rejects it
    parcel = SharedPayload("value")
    assert _load_payload(parcel.file) == "value"
    assert not os.get_inheritable(parcel.file)
    assert not RowMemory.create_shared(10, 4).arrays.words.any()
    assert not pages.reserve_memory(10).any()


@pytest.mark.parametrize("how", ["madvise", "mmap", "writing"])
def test_replica_clears_its_retired_index_buffer(monkeypatch, how):
    monkeypatch.setattr(system, "IS_LINUX", how != "mmap")
    if how == "writing":
        monkeypatch.setattr(mmap, "MADV_DONTNEED", 9_999)
    store = TableStore(replace(SPEC, capacity_rows=500_000), seed=0)
    fids = np.arange(1, 1_001, dtype=np.uint64)
    store.upsert(fids, np.ones((1_000, 16), np.float32), np.zeros(1_000, np.uint32))
    for rows in (300_000, 400_000, 10**9):
        store.reserve_rows(rows)
        assert np.count_nonzero(store.memory.arrays.entries) == 1_000


@pytest.mark.parametrize("code", [errno.ENOTSUP, errno.EIO])
def test_a_full_sync_falls_back_only_if_the_file_system_lacks_it(monkeypatch, code):
    def fail(*_):
        raise OSError(code, "failed")

    synced = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(os, "fsync", synced.append)
    if code == errno.EIO:
        with pytest.raises(OSError, match="failed"):
            system.sync_file(7, data_only=True)
    else:
        system.sync_file(7, data_only=True)
        assert synced == [7]


def test_without_proc_a_lease_ends_with_its_process_or_its_file_lock(not_linux):
    holder = LeaseHolder.for_this_process("job")
    lease = LeaseRecord(1, holder, 0, 0, 60, locked=True)
    assert lease.is_valid(1)
    assert lease.is_valid(99, lock="held")
    assert not lease.is_valid(1, lock="free")
    assert not replace(lease, holder=replace(holder, pid=2**30)).is_valid(1)
    assert replace(lease, holder=replace(holder, boot="other")).is_valid(1, lock="free")


@pytest.mark.system
def test_several_serving_processes_are_rejected_without_memory_files(not_linux, tmp_path):
    (tmp_path / "job.yaml").write_text(job_text(serve={"processes": 2}))
    result = CliRunner().invoke(app, ["serve", str(tmp_path / "job.yaml")])
    assert result.exit_code == 2
    assert "serve.processes: several serving processes need Linux" in result.output
    with pytest.raises(SpecError, match=r"serve\.processes"):
        RowMemory.create_shared(10, 4)


def test_the_tightest_limit_on_address_space_applies(tmp_path, monkeypatch):
    limits = dict.fromkeys((resource.RLIMIT_AS, resource.RLIMIT_DATA), resource.RLIM_INFINITY)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (limits[kind], limits[kind]))
    (tmp_path / "proc/sys/vm").mkdir(parents=True)
    (tmp_path / "proc/meminfo").write_text("CommitLimit: 8 kB\n")
    assert address_space_limit(tmp_path) is None
    (tmp_path / "proc/sys/vm/overcommit_memory").write_text("2\n")
    assert address_space_limit(tmp_path) == 8_192
    for kind, size in zip(limits, (5_000, 4_000), strict=True):
        limits[kind] = size
        assert address_space_limit(tmp_path) == size


def test_address_space_limit_lowers_only_default_capacities(monkeypatch):
    monkeypatch.setattr(memory, "address_space_per_table", lambda: 1 << 20)
    assert memory.rows_to_reserve(SPEC) == 8_192
    assert memory.rows_to_reserve(replace(SPEC, capacity_rows=10**6)) == 10**6
    assert all(memory.rows_to_reserve(table) <= 8_192 for table in name_table_specs({0: None}))


@pytest.mark.system
def test_a_pickled_model_continues_in_less_address_space_if_it_fits(monkeypatch):
    rows = {"user": [f"u{n}" for n in range(500)], "click": [n % 2 for n in range(500)]}
    model = trilith.Model("logistic", label="click", features={"user": "categorical"}).fit(rows)
    saved, more = pickle.dumps(model), {**rows, "user": [f"u{2 * n}" for n in range(500)]}
    expected = model.partial_fit(more).predict(rows)
    monkeypatch.setattr(memory, "address_space_per_table", lambda: 1 << 20)
    assert (pickle.loads(saved).partial_fit(more).predict(rows) == expected).all()  # noqa: S301
    monkeypatch.setattr(memory, "address_space_per_table", lambda: 20_000)
    with pytest.raises(TableFullError):
        pickle.loads(saved).partial_fit(more)  # noqa: S301


@pytest.mark.parametrize(
    ("platform", "has_wheel"),
    [
        ("3.14 linux x86_64", True),
        ("3.14 linux aarch64", True),
        ("3.14 darwin arm64", True),
        ("3.15 linux x86_64", False),
        ("3.14 darwin x86_64", False),
    ],
)
def test_ray_is_required_if_it_has_a_wheel(platform, has_wheel):
    listed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    [ray] = [requirement for requirement in map(Requirement, listed) if requirement.name == "ray"]
    names = "python_version", "sys_platform", "platform_machine"
    assert ray.marker.evaluate(dict(zip(names, platform.split(), strict=True))) == has_wheel


@pytest.mark.system
def test_cluster_mode_reports_that_ray_is_missing(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    result = CliRunner().invoke(app, ["stop", "shop"])
    assert result.exit_code == 1
    assert "cluster mode needs Ray" in result.output


def test_a_build_restores_the_links_that_a_zip_archive_loses(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "setuptools", SimpleNamespace(setup=lambda: None))
    for name, text in {"trilith/ps": "../ps", "trilith/py.typed": "", "ps/a.py": "a"}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    for _ in range(2):
        runpy.run_path(shutil.copy(ROOT / "setup.py", tmp_path))
    assert (tmp_path / "trilith/ps/a.py").read_text() == "a"
    assert (tmp_path / "trilith/py.typed").is_file()
