"""Compare the CPU time of lookups on a replica with that of Redis's MGET.

    python -m benchmarks.peers.lookup            needs redis-server, redis-py with hiredis, and 2 GB of memory
    python -m benchmarks.peers.lookup --quick    a smoke test on a small table

Each server is a process with a million rows of 64 floats, which one client calls over loopback TCP. A call has 1, 100
or 1,000 distinct IDs, whose popularity follows Zipf's law. Every client ends with a float32 array.

    grpc          PredictClient.lookup with an array of integers
    grpc_strings  the same with a list of strings
    http_base64   POST /v1/lookup with `base64`
    http_json     the same with JSON numbers
    redis         MGET through redis-py with hiredis

The results are CPU microseconds per call, of the server and the client together, as medians of interleaved rounds after
a warm-up. A ratio is the median of a client's time divided by that of Redis in the same round.

Redis is skipped if it is not installed. The exit code is 1 if a server fails or returns a wrong row.
"""

from __future__ import annotations

import importlib
import importlib.util
import shutil
import signal
import sys
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from benchmarks.harness import finish, medians, notify, parse_options
from benchmarks.peers.lookup.table import table_weights
from benchmarks.peers.shard.measuring import process_cpu_s, separate_cores
from benchmarks.peers.shard.table import BenchmarkError
from benchmarks.peers.shard.workload import Workload

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from benchmarks.harness import Figures
    from benchmarks.peers.lookup.table import Reader
    from trilith.base.arrays import F32, I64


class Scale(NamedTuple):
    """The size of a run. `calls` gives the calls of one measurement, by their number of IDs."""

    table_rows: int
    calls: Mapping[int, int]
    rounds: int


_FULL = Scale(1_000_000, {1: 300, 100: 150, 1_000: 50}, rounds=9)
_QUICK = Scale(20_000, {1: 5, 100: 5, 1_000: 5}, rounds=1)


def measure_us(reader: Reader, calls: Sequence[I64], expected: F32) -> float:
    """Return the CPU time of a call. Raises BenchmarkError unless the last call returns `expected`."""
    keys = [reader.keys(ids) for ids in calls]
    embeddings = reader.read(keys[0])

    began_s = process_cpu_s(reader.pid) + time.process_time()
    for call_keys in keys:
        embeddings = reader.read(call_keys)
    cpu_s = process_cpu_s(reader.pid) + time.process_time() - began_s

    if not np.array_equal(embeddings, expected):
        raise BenchmarkError("a server returned other embeddings than it was given")
    return 1e6 * cpu_s / len(calls)


def case_metrics(size: int, costs_us: Mapping[str, float]) -> Figures:
    """Return each client's cost in one round, and its ratio to that of Redis if Redis took part."""
    metrics = {}
    for name, cost_us in sorted(costs_us.items()):
        metrics[f"ids_{size}_{name}_us"] = cost_us
        if name != "redis" and "redis" in costs_us:
            metrics[f"ids_{size}_{name}_vs_redis"] = cost_us / costs_us["redis"]
    return metrics


def _run_rounds(readers: Mapping[str, Reader], workload: Workload, scale: Scale) -> Figures:
    """Give every client the same calls, and return the medians."""
    ids = workload.ids.view(np.int64)
    weights = table_weights(scale.table_rows)
    names = list(readers)
    rounds = []
    for number in range(1 + scale.rounds):
        notify(f"round {number} of {scale.rounds}" if number else "warming up")
        metrics: Figures = {}
        for size, count in scale.calls.items():
            rows = [workload.draw_call(size) for _ in range(count)]
            calls = [ids[call_rows] for call_rows in rows]
            expected = weights[rows[-1]]
            costs_us = {name: measure_us(readers[name], calls, expected) for name in names}
            metrics |= case_metrics(size, costs_us)
        rounds.append(metrics)
        names.append(names.pop(0))  # each client takes its turn at going first
    return medians(rounds[1:])


def _run(systems: Sequence[str], scale: Scale) -> Figures:
    workload = Workload(scale.table_rows)
    with ExitStack() as servers:
        readers: dict[str, Reader] = {}
        for system in systems:
            notify(f"starting {system} with {scale.table_rows:,} rows")
            module = importlib.import_module(f"benchmarks.peers.lookup.with_{system}")
            readers |= servers.enter_context(module.open_readers(workload.ids.view(np.int64)))
        separate_cores([reader.pid for reader in readers.values()])
        return _run_rounds(readers, workload, scale)


def main() -> None:
    """Run the benchmark."""
    options = parse_options(__doc__)
    systems = ["trilith"]
    has_client = all(map(importlib.util.find_spec, ("redis", "hiredis")))
    if has_client and shutil.which("redis-server"):
        systems.append("redis")
    else:
        notify("skipping Redis: install redis-server and the bench extra")

    # By default, this signal would skip the cleanup and leave the servers running.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        finish(options, _run(systems, _QUICK if options.quick else _FULL))
    except BenchmarkError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
