"""Measure the CPU time of the tables' servers and clients, and compare their weights."""

from __future__ import annotations

import ctypes
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np
import psutil

from benchmarks.peers.shard.table import BenchmarkError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from benchmarks.peers.shard.table import RemoteTable
    from trilith.base.arrays import F32, I64

Operation = Literal["step", "read"]

# The systems round differently. One lost step moves a typical weight by over 1e-3, even in a popular row.
_WEIGHT_TOLERANCE = 1e-4
_COMPARED_ROWS_PER_CALL = 4_096


class Cost(NamedTuple):
    """CPU microseconds per row."""

    server_us: float
    client_us: float


def process_cpu_s(pid: int) -> float:
    """Return the user and system time of all threads of a process. psutil counts only whole ticks of 10 ms."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise BenchmarkError(f"cannot read the CPU time of process {pid}: {os.strerror(error)}")
    return time.clock_gettime(clock.value)


def separate_cores(server_pids: Sequence[int]) -> None:
    """Confine this process to one core and the servers to another, as if they had their own machines."""
    cores = os.sched_getaffinity(0)
    placement = {os.getpid(): min(cores)} | dict.fromkeys(server_pids, max(cores))
    for pid, core in placement.items():
        for thread in psutil.Process(pid).threads():
            with suppress(ProcessLookupError):  # the thread has ended meanwhile
                os.sched_setaffinity(thread.id, {core})


def measure(remote: RemoteTable, operation: Operation, calls: Sequence[I64], targets: F32) -> Cost:
    """Return the cost of an operation on each of `calls`. The first call only reads, and is not timed."""
    first_keys, *timed_keys = (remote.keys(rows) for rows in calls)
    weights = remote.read(first_keys)

    server_began_s = process_cpu_s(remote.pid)
    client_began_s = time.process_time()
    for keys in timed_keys:
        weights = remote.step(weights - targets, keys) if operation == "step" else remote.read(keys)
    client_s = time.process_time() - client_began_s
    server_s = process_cpu_s(remote.pid) - server_began_s

    rows = sum(map(len, calls[1:]))
    return Cost(1e6 * server_s / rows, 1e6 * client_s / rows)


def compare_weights(tables: Mapping[str, RemoteTable], rows: I64) -> float:
    """Return the largest difference between the first table's weights in these rows and another table's.

    Raises BenchmarkError if it exceeds rounding errors, or if the first table has not been trained.
    """
    (reference_name, reference), *others = tables.items()
    largest_weight = 0.0
    largest_difference = 0.0
    for start in range(0, len(rows), _COMPARED_ROWS_PER_CALL):
        part = rows[start : start + _COMPARED_ROWS_PER_CALL]
        expected = reference.read(reference.keys(part))
        largest_weight = max(largest_weight, float(np.abs(expected).max()))

        for name, remote in others:
            difference = float(np.abs(remote.read(remote.keys(part)) - expected).max())
            if not difference <= _WEIGHT_TOLERANCE:  # also true for NaN
                raise BenchmarkError(
                    f"the weights of {name} and {reference_name} differ by {difference:.2g}, "
                    "so they did not do the same work"
                )
            largest_difference = max(largest_difference, difference)

    if largest_weight <= _WEIGHT_TOLERANCE:
        raise BenchmarkError(f"the steps did not change the weights of {reference_name}")
    return largest_difference
