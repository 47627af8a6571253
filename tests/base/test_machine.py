"""Limits of a container: the least that affinity, quotas and the groups around it leave counts."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from trilith.base.machine import (
    available_cpus,
    free_memory_fraction,
    memory_limit_bytes,
    thread_names,
)

if TYPE_CHECKING:
    from pathlib import Path

GIB = 1 << 30
MEMINFO = f"MemTotal: {16 << 20} kB\nMemFree: 1 kB\nMemAvailable: {8 << 20} kB\n"

# What a machine with 8 processors and 16 GiB shows, half of the memory free.
V2 = {"proc/self/cgroup": "0::/pod/job\n", "proc/meminfo": MEMINFO}
V1 = {
    "proc/self/cgroup": "5:memory:/docker/1f\n3:cpu,cpuacct:/docker/1f\n1:name=systemd:/docker/1f\n",
    "proc/meminfo": MEMINFO,
}


def machine(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        file = root / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    return root


@pytest.mark.parametrize(
    ("files", "count"),
    [
        ({}, 8),
        (V2, 8),
        (V2 | {"sys/fs/cgroup/pod/job/cpu.max": "max 100000\n"}, 8),
        (V2 | {"sys/fs/cgroup/pod/job/cpu.max": "200000 100000\n"}, 2),
        (V2 | {"sys/fs/cgroup/pod/job/cpu.max": "50000 100000\n"}, 1),
        (V2 | {"sys/fs/cgroup/pod/job/cpu.max": "2500000 100000\n"}, 8),
        # The group around it is held to less.
        (
            V2
            | {
                "sys/fs/cgroup/pod/job/cpu.max": "400000 100000\n",
                "sys/fs/cgroup/pod/cpu.max": "250000 100000\n",
            },
            3,
        ),
        # A container that sees its own group as the outermost.
        (V2 | {"sys/fs/cgroup/cpu.max": "300000 100000\n"}, 3),
        (
            V1
            | {
                "sys/fs/cgroup/cpu/cpu.cfs_quota_us": "150000\n",
                "sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000\n",
            },
            2,
        ),
        (
            V1
            | {
                "sys/fs/cgroup/cpu,cpuacct/docker/1f/cpu.cfs_quota_us": "-1\n",
                "sys/fs/cgroup/cpu,cpuacct/docker/1f/cpu.cfs_period_us": "100000\n",
            },
            8,
        ),
    ],
)
def test_cpu_count_includes_only_cpus_available_to_the_process(
    tmp_path: Path, files: dict[str, str], count: int
) -> None:
    root = machine(tmp_path, files)
    assert available_cpus(root, affinity=8) == count
    assert available_cpus(root, affinity=1) == 1


@pytest.mark.parametrize(
    ("files", "share"),
    [
        ({}, 1.0),
        (V2, 0.5),
        (
            V2
            | {
                "sys/fs/cgroup/pod/job/memory.max": "max\n",
                "sys/fs/cgroup/pod/job/memory.current": f"{GIB}\n",
            },
            0.5,
        ),
        # Three of four GiB are taken, and one of them by files that may go at once.
        (
            V2
            | {
                "sys/fs/cgroup/pod/job/memory.max": f"{4 * GIB}\n",
                "sys/fs/cgroup/pod/job/memory.current": f"{4 * GIB}\n",
                "sys/fs/cgroup/pod/job/memory.stat": f"anon 1\ninactive_file {GIB}\n",
            },
            0.25,
        ),
        (
            V1
            | {
                "sys/fs/cgroup/memory/memory.limit_in_bytes": f"{2 * GIB}\n",
                "sys/fs/cgroup/memory/memory.usage_in_bytes": f"{2 * GIB}\n",
                "sys/fs/cgroup/memory/memory.stat": "inactive_file 5\ntotal_inactive_file 0\n",
            },
            0.0,
        ),
        (
            V1
            | {
                "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n",
                "sys/fs/cgroup/memory/memory.usage_in_bytes": f"{2 * GIB}\n",
            },
            0.5,
        ),
    ],
)
def test_free_memory_is_the_headroom_under_the_tightest_limit(
    tmp_path: Path, files: dict[str, str], share: float
) -> None:
    assert free_memory_fraction(machine(tmp_path, files)) == share


def test_cpus_and_memory_are_detected_on_this_machine() -> None:
    assert available_cpus() >= 1
    assert 0 < free_memory_fraction() <= 1


def test_thread_that_exits_during_listing_is_skipped(tmp_path) -> None:
    assert thread_names(tmp_path) == {}
    for thread in ("7", "8"):
        (tmp_path / "proc/self/task" / thread).mkdir(parents=True)
    (tmp_path / "proc/self/task/8/comm").write_text("prefetch\n")
    assert thread_names(tmp_path) == {8: "prefetch"}


@pytest.mark.parametrize(
    ("groups", "files"),
    [
        (V2, {"pod/job/memory.max": "max", "pod/job/memory.high": 4 * GIB}),
        (V2, {"pod/job/memory.max": 4 * GIB, "pod/job/memory.high": 6 * GIB}),
        (V2, {"pod/job/memory.max": 6 * GIB, "pod/memory.high": 4 * GIB}),
        (
            V1,
            {
                "memory/memory.limit_in_bytes": 2**63 - 4096,
                "memory/memory.stat": f"hierarchical_memory_limit {4 * GIB}",
            },
        ),
    ],
)
def test_the_lowest_memory_limit_of_any_kind_applies(tmp_path: Path, groups, files) -> None:
    used = ("pod/job/memory.current", "pod/memory.current", "memory/memory.usage_in_bytes")
    files = dict.fromkeys(used, 3 * GIB) | files
    root = machine(tmp_path, groups | {f"sys/fs/cgroup/{k}": f"{v}\n" for k, v in files.items()})
    assert (memory_limit_bytes(root), free_memory_fraction(root)) == (4 * GIB, 0.25)
