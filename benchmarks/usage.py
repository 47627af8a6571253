"""Sample the CPU time and memory of all descendants of this process while a command runs."""

from __future__ import annotations

import subprocess
import tempfile
import time
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np
import psutil

if TYPE_CHECKING:
    from collections.abc import Sequence

# A process that exits takes at most this much unsampled time with it.
_INTERVAL_S = 0.4
# Reading proportional set sizes is slow, so it gets only this share of one core.
_MEMORY_SHARE = 0.005


class Usage:
    """The resources that all descendants, such as those of a Ray cluster, have used since this object was created.

    peak_bytes: The largest sampled sum of proportional set sizes, which counts a shared page once.
    shared: If False, count only private memory, which is cheap enough to read in every sample.
    """

    def __init__(self, *, shared: bool = True) -> None:
        self._shared = shared
        self.peak_bytes = 0
        self._by_process: dict[psutil.Process, float] = {}
        self._times_s: list[float] = []
        self._totals_s: list[float] = []
        self._memory_due_s = 0.0
        self.sample()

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

    def cpu_s(self, begin_s: float = 0.0, end_s: float = np.inf) -> float:
        """Return the CPU seconds between two Unix times."""
        before, after = np.interp([begin_s, end_s], self._times_s, self._totals_s)
        return float(after - before)

    def sample(self) -> None:
        """Take a sample. run() does so regularly."""
        processes = psutil.Process().children(recursive=True)
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                times = process.cpu_times()
                self._by_process[process] = times.user + times.system
        self._times_s.append(time.time())
        self._totals_s.append(sum(self._by_process.values()))
        if not self._shared or time.monotonic() >= self._memory_due_s:
            began_s, total = time.thread_time(), 0
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    if self._shared:
                        total += process.memory_full_info().pss
                    else:
                        total += (info := process.memory_info()).rss - info.shared
            self.peak_bytes = max(self.peak_bytes, total)
            self._memory_due_s = time.monotonic() + (time.thread_time() - began_s) / _MEMORY_SHARE


def _kill_tree(root: psutil.Process) -> None:
    for process in (*root.children(recursive=True), root):
        with suppress(psutil.NoSuchProcess):
            process.kill()
