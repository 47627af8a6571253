"""Takes much memory in a thread and frees it; prints what of it stays with the process: before trim_heap(), after it, and
when as much was taken and freed once more.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from trilith.base.allocator import keep_freed_memory, trim_heap


def allocate_and_free() -> bytes:
    """What is returned was taken last: all that was freed lies below it."""
    held = [b"x" * (1 << 20) for _ in range(32)]
    last = b"x" * (1 << 18)
    held.clear()
    return last


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def main() -> None:
    keep_freed_memory()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(int).result()
        before = resident_bytes()
        last = [thread.submit(allocate_and_free).result()]
        print(resident_bytes() - before)
        thread.submit(trim_heap).result()
        print(resident_bytes() - before)
        last.append(thread.submit(allocate_and_free).result())
        print(resident_bytes() - before)


if __name__ == "__main__":
    main()
