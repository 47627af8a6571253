"""Run a serving job in a subprocess, for benchmarks that send it requests and admin commands."""

from __future__ import annotations

import re
import subprocess
import sys
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

from trilith.cluster.admin.offline.store import OfflineStore

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@contextmanager
def serving(job: Path, *options: str) -> Iterator[tuple[int, str]]:
    """The process of a job that serves, and its address."""
    command = [sys.executable, "-m", "trilith", "serve", str(job), "--plain", *options]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    assert process.stderr is not None  # noqa: S101  # it is a pipe
    try:
        for line in process.stderr:
            if found := re.search(r"serving \S+ on ([\d.]+:\d+)", line):
                # Whoever writes to a pipe that nobody reads stands still.
                threading.Thread(target=process.stderr.read, daemon=True).start()
                yield process.pid, found[1]
                return
        raise RuntimeError("the job ended")
    finally:
        process.terminate()
        process.wait(60)
        process.stderr.close()


def admin_address(store: Path) -> str:
    """Of the job that runs on a store, once it has begun."""
    pause = threading.Event()
    while (found := OfflineStore.open(str(store)).admin_address()) is None:
        pause.wait(0.1)
    return found
