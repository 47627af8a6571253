"""The embedding table that each system implements, and the process of its server."""

from __future__ import annotations

import os
import subprocess
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Protocol

from benchmarks.other_tree import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, I64

DIM = 64
LEARNING_RATE = 0.05
INITIAL_ACCUMULATOR = 1.0
EPSILON = 1e-8
# A shard may have to compile its kernels before it responds.
TIMEOUT_S = 600.0


class BenchmarkError(Exception):
    """A server failed, or the systems did different work."""


class RemoteTable(Protocol):
    """The client of a table in the process `pid`. All rows exist from the start, and are zeros."""

    pid: int

    def keys(self, rows: I64) -> Any:
        """Return this system's keys for distinct row numbers. This is not timed."""

    def read(self, keys: Any) -> F32:
        """Return the weights of these rows, float32[n, DIM]. The next call may overwrite them."""

    def step(self, gradients: F32, next_keys: Any) -> F32:
        """Apply AdaGrad to the rows of the previous call, and then read `next_keys`, in one round trip."""


@contextmanager
def server_process(
    command: Sequence[str], environment: Mapping[str, str] | None = None
) -> Iterator[subprocess.Popen[str]]:
    """Run a server with pipes for its standard input and output, and kill it at the end."""
    with subprocess.Popen(
        command,
        cwd=ROOT,
        env={**os.environ, **(environment or {})},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def next_line(process: subprocess.Popen[str], name: str) -> str:
    """Wait for the next line that a starting server prints. Raises BenchmarkError if it exits first."""
    line = process.stdout.readline() if process.stdout else ""
    if not line:
        raise BenchmarkError(f"{name} exited with code {process.wait()} before it was ready")
    return line.strip()
