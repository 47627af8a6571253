"""Sample the CPU time and memory of all descendants of this process while a command runs."""

from __future__ import annotations

import subprocess
import tempfile
import time
from contextlib import suppress
from typing import TYPE_CHECKING

import psutil

if TYPE_CHECKING:
    from collections.abc import Sequence

# A process that exits takes at most this much unsampled time with it.
_INTERVAL_S = 0.4


class Usage:
    """The resources that all descendants, such as those of a Ray cluster, have used since this object was created.

    peak_bytes: The largest sampled sum of private memory.
    """

    def __init__(self) -> None:
        self.peak_bytes = 0
        self._by_process: dict[psutil.Process, float] = {}
        self.sample()
        self._began_s = sum(self._by_process.values())

    def run(self, command: Sequence[str], timeout_s: float) -> str:
        """Run a command, and return its output. Raises RuntimeError if it fails or times out."""
        deadline_s = time.monotonic() + timeout_s
        with tempfile.TemporaryFile("w+") as file:
            with subprocess.Popen(command, stdout=file, stderr=file) as process:
                try:
                    while (code := process.poll()) is None and time.monotonic() < deadline_s:
                        time.sleep(_INTERVAL_S)
                        self.sample()
                finally:
                    if process.poll() is None:
                        _kill_tree(psutil.Process(process.pid))
            file.seek(0)
            output = file.read()
        if code != 0:
            end = f"timed out after {timeout_s:g} s" if code is None else f"exited with code {code}"
            raise RuntimeError(f"{' '.join(command)} {end}:\n{output[-3_000:]}")
        return output

    def cpu_s(self) -> float:
        """Return the CPU seconds up to the latest sample."""
        return sum(self._by_process.values()) - self._began_s

    def sample(self) -> None:
        """Take a sample. run() does so regularly."""
        total = 0
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                times, memory = process.cpu_times(), process.memory_info()
                self._by_process[process] = times.user + times.system
                total += memory.rss - memory.shared
        self.peak_bytes = max(self.peak_bytes, total)


def _kill_tree(root: psutil.Process) -> None:
    for process in (*root.children(recursive=True), root):
        with suppress(psutil.NoSuchProcess):
            process.kill()
