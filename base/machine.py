"""What this process may use of its machine: what its affinity and its control groups leave of the hardware.

In a container the kernel still shows every processor and all memory; the limits are files of control groups, of
version 2 or 1. A group is held to the limits of those around it as well.
"""

from __future__ import annotations

import math
import os
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

_ROOT = Path("/")


def processors(root: Path = _ROOT, affinity: int | None = None) -> int:
    """How many processors this process can keep busy, at least one; a part of one counts as one.

    root: the folder with proc and sys. affinity: how many it may run on; None: as the kernel says.
    """
    if affinity is None:
        known = hasattr(os, "sched_getaffinity")
        affinity = len(os.sched_getaffinity(0)) if known else os.cpu_count() or 1
    allowed = float(affinity)
    for group in _groups(root, "cpu"):
        quota = _words(group / "cpu.max") or [
            *_words(group / "cpu.cfs_quota_us"),
            *_words(group / "cpu.cfs_period_us"),
        ]
        # No limit is written as max, or as -1.
        if len(quota) == 2 and quota[0].isdecimal() and int(quota[1]):
            allowed = min(allowed, int(quota[0]) / int(quota[1]))
    return max(1, math.ceil(allowed))


def free_memory_share(root: Path = _ROOT) -> float:
    """The share of the memory that this process may use which nobody uses yet; 1 where the system does not say.

    Of several limits the one that is reached first counts. Files in the page cache are free.
    """
    machine = _figures(root / "proc/meminfo")
    total = machine.get("MemTotal:", 0)
    shares = [machine.get("MemAvailable:", total) / total] if total else [1.0]
    for group in _groups(root, "memory"):
        limit = _words(group / "memory.max") or _words(group / "memory.limit_in_bytes")
        used = _words(group / "memory.current") or _words(group / "memory.usage_in_bytes")
        # Version 1 writes no limit as a number beyond any machine's memory.
        if not (used and limit and limit[0].isdecimal() and 0 < int(limit[0]) < total << 10):
            continue
        of_group = _figures(group / "memory.stat")
        cached = of_group.get("total_inactive_file", of_group.get("inactive_file", 0))
        shares.append(1 - (int(used[0]) - cached) / int(limit[0]))
    return max(0.0, min(shares))


def thread_names(root: Path = _ROOT) -> dict[int, str]:
    """The threads of this process by their ids, but for those that end meanwhile; none where the system does not say."""
    tasks = root / "proc/self/task"
    if not tasks.is_dir():
        return {}
    lines = {int(task.name): _text(task / "comm") for task in tasks.iterdir()}
    return {thread: line.strip() for thread, line in lines.items() if line}


def _groups(root: Path, controller: str) -> Iterator[Path]:
    """The folders of the control groups that hold this process, from its own to the outermost that it can see."""
    for line in _text(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        # A container often sees its own group as the outermost, whatever the name says.
        inside = PurePosixPath(name.strip("/"))
        # Version 2 has one tree, version 1 one for each controller or for several together.
        for tree in {controllers and controller, controllers}:
            for group in (inside, *inside.parents):
                yield root / "sys/fs/cgroup" / tree / group


def _figures(file: Path) -> dict[str, int]:
    """Lines of a name and a number."""
    lines = (line.split() for line in _text(file).splitlines())
    return {words[0]: int(words[1]) for words in lines if len(words) > 1 and words[1].isdecimal()}


def _words(file: Path) -> list[str]:
    return _text(file).split()


def _text(file: Path) -> str:
    """A file of the kernel; empty where there is none, or it may not be read."""
    try:
        return file.read_text(encoding="ascii", errors="replace")
    except OSError:
        return ""
