"""Detect the CPUs and memory available to this process, given its affinity and cgroup limits.

A container sees all of the host's CPUs and memory, so limits are read from cgroup v1 or v2 files. The limits
of parent groups apply too.
"""

from __future__ import annotations

import math
import resource
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from trilith.base.system import physical_memory_bytes, usable_cpus

if TYPE_CHECKING:
    from collections.abc import Iterator

_ROOT = Path("/")
# The unit of /proc/meminfo.
_KIB = 1_024
# The value of vm.overcommit_memory at which Linux maps no more than CommitLimit.
_STRICT_OVERCOMMIT = "2"


def available_cpus(root: Path = _ROOT, affinity: int | None = None) -> int:
    """Return the number of CPUs that this process can use, rounded up and at least 1.

    root: The folder that contains proc and sys. affinity: Overrides the size of the CPU affinity mask.
    """
    allowed = float(usable_cpus() if affinity is None else affinity)
    for group in _cgroup_folders(root, "cpu"):
        allowed = min(allowed, _cpu_limit(group))
    return max(1, math.ceil(allowed))


def _cpu_limit(group: Path) -> float:
    """Return the number of CPUs that a cgroup's quota amounts to, or infinity if it has none."""
    words = _read_words(group / "cpu.max")
    if not words:  # cgroup v1
        words = _read_words(group / "cpu.cfs_quota_us") + _read_words(group / "cpu.cfs_period_us")
    if len(words) != 2:
        return math.inf

    quota_us, period_us = words
    is_limited = quota_us.isdecimal() and int(period_us) != 0  # "max" or -1 means unlimited
    return int(quota_us) / int(period_us) if is_limited else math.inf


def free_memory_fraction(root: Path = _ROOT) -> float:
    """Return the free fraction of the memory that this process may use, or 1 if it is unknown.

    The tightest limit applies. The page cache counts as free.
    """
    return max(0.0, min((free / limit for free, limit in _memory_limits(root)), default=1.0))


def free_memory_bytes(root: Path = _ROOT) -> int:
    """Return how much more memory this process and its children may use, or 0 if it is unknown."""
    return max(0, min((free for free, _ in _memory_limits(root)), default=0))


def memory_limit_bytes(root: Path = _ROOT) -> int:
    """Return the memory of this process's container, or else of its machine."""
    return min((limit for _, limit in _memory_limits(root)), default=physical_memory_bytes())


def mapped_bytes(root: Path = _ROOT) -> int:
    """Return the address space that this process has mapped, or 0 if it is unknown."""
    page_counts = _read_words(root / "proc/self/statm")
    return int(page_counts[0]) * resource.getpagesize() if page_counts else 0


def address_space_limit(root: Path = _ROOT) -> int | None:
    """Return the bytes that `ulimit -v`, `ulimit -d` and strict overcommit let this process map, or None."""
    limits = [resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    if _read_words(root / "proc/sys/vm/overcommit_memory") == [_STRICT_OVERCOMMIT]:
        limits.append(_read_counters(root / "proc/meminfo").get("CommitLimit:", 0) * _KIB)
    return min(set(limits) - {0, resource.RLIM_INFINITY}, default=None)


def _memory_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yield the free and the total bytes of the machine, and of each cgroup that limits this process."""
    machine = _read_counters(root / "proc/meminfo")
    total_kib = machine.get("MemTotal:", 0)
    if total_kib:
        yield machine.get("MemAvailable:", total_kib) * _KIB, total_kib * _KIB

    for group in _cgroup_folders(root, "memory"):
        # Only the files of the group's own version exist. v2 has memory.max, memory.high and memory.current. v1 has
        # the files that end in `_in_bytes`, hierarchical_memory_limit and total_inactive_file.
        stats = _read_counters(group / "memory.stat")
        # Above memory.high, a process is throttled. The hierarchical limit includes invisible parents.
        files = ("memory.max", "memory.high", "memory.limit_in_bytes")
        limits = [
            int(word) for file in files for word in _read_words(group / file) if word.isdecimal()
        ]
        limits.append(stats.get("hierarchical_memory_limit", 0))
        limit = min(filter(None, limits), default=0)  # 0 stands for no limit

        used = _read_words(group / "memory.current") or _read_words(group / "memory.usage_in_bytes")
        # cgroup v1 reports "unlimited" as a number larger than any machine's memory.
        if used and 0 < limit < total_kib * _KIB:
            cached = stats.get("total_inactive_file", stats.get("inactive_file", 0))
            yield limit - int(used[0]) + cached, limit


def thread_names(root: Path = _ROOT) -> dict[int, str]:
    """Return this process's thread names by thread ID, or an empty dict if /proc is unavailable."""
    tasks = root / "proc/self/task"
    if not tasks.is_dir():
        return {}
    lines = {int(task.name): _read_text(task / "comm") for task in tasks.iterdir()}
    return {thread: line.strip() for thread, line in lines.items() if line}


def _cgroup_folders(root: Path, controller: str) -> Iterator[Path]:
    """Yield the folders of this process's cgroups, from the innermost to the outermost."""
    for line in _read_text(root / "proc/self/cgroup").splitlines():
        # A line is like "4:cpu,cpuacct:/docker/ab12" in v1, and "0::/docker/ab12" in v2.
        _, controllers, name = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue

        # A container often sees its own group as the root, regardless of the group's name.
        inside = PurePosixPath(name.strip("/"))
        # cgroup v2 has one tree. v1 has one per controller or group of controllers.
        trees = {controller, controllers} if controllers else {""}
        for tree in trees:
            for group in (inside, *inside.parents):
                yield root / "sys/fs/cgroup" / tree / group


def _read_counters(file: Path) -> dict[str, int]:
    lines = (line.split() for line in _read_text(file).splitlines())
    return {words[0]: int(words[1]) for words in lines if len(words) > 1 and words[1].isdecimal()}


def _read_words(file: Path) -> list[str]:
    return _read_text(file).split()


def _read_text(file: Path) -> str:
    try:
        return file.read_text(encoding="ascii", errors="replace")
    except OSError:
        return ""
