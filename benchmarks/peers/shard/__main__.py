"""Compare a shard's CPU time per row with that of a PyTorch RPC parameter server and of Redis.

    python -m benchmarks.peers.shard                     needs the torch extra, redis-server and 3 GB of memory
    python -m benchmarks.peers.shard --rounds 15 --json shard.json
    python -m benchmarks.peers.shard --quick             a smoke test on a small table

Each server is a process with a million rows of 64 floats, which one client calls over loopback TCP. A call has 128 or
2,048 distinct rows, whose popularity follows Zipf's law.

    step  apply AdaGrad to one batch's rows and read the next batch's, in one round trip
    read  only read the rows

The results are CPU microseconds per row of the whole server process and of the client, as medians of interleaved rounds
after a warm-up. A ratio is the median of Trilith's time divided by the peer's in the same round. Redis has no optimizer,
so its client runs AdaGrad. with_pytorch.py and with_redis.py list the settings that were tried for the peers.

A peer that is not installed is skipped. The exit code is 1 if a server fails or the systems end with different weights.
"""

from __future__ import annotations

import argparse
import importlib
import importlib.util
import json
import shutil
import signal
import sys
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, get_args

import numpy as np

from benchmarks.harness import medians, notify
from benchmarks.peers.shard import measuring
from benchmarks.peers.shard.table import BenchmarkError
from benchmarks.peers.shard.workload import Workload

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from benchmarks.harness import Figures
    from benchmarks.peers.shard.table import RemoteTable

_PACKAGE = "benchmarks.peers.shard"
_TITLES = {"trilith": "Trilith", "pytorch": "PyTorch RPC", "redis": "Redis"}
_CASES = list(product(get_args(measuring.Operation), (128, 2_048)))


class Scale(NamedTuple):
    """The size of a run. `calls` gives the calls of one measurement, by their number of rows."""

    table_rows: int
    calls: Mapping[int, int]
    rounds: int


_FULL = Scale(1_000_000, {128: 1_000, 2_048: 150}, rounds=9)
_QUICK = Scale(20_000, {128: 20, 2_048: 5}, rounds=1)


def missing_peers() -> dict[str, str]:
    """Return the reason for each peer that cannot run here."""
    reasons = {}
    if importlib.util.find_spec("torch") is None:
        reasons["pytorch"] = "PyTorch is not installed; install the torch extra"
    if shutil.which("redis-server") is None:
        reasons["redis"] = "redis-server is not on the PATH; install it"
    return reasons


def case_metrics(case: str, costs: Mapping[str, measuring.Cost]) -> Figures:
    """Return each system's costs in one round of a case, and Trilith's relative to each peer's."""
    trilith = costs["trilith"]
    metrics = {}
    for system, cost in costs.items():
        metrics[f"{case}_{system}_server_us"] = cost.server_us
        metrics[f"{case}_{system}_client_us"] = cost.client_us
        if system != "trilith":
            metrics[f"{case}_server_vs_{system}"] = trilith.server_us / cost.server_us
            metrics[f"{case}_total_vs_{system}"] = sum(trilith) / sum(cost)
    return metrics


def _run_rounds(tables: Mapping[str, RemoteTable], workload: Workload, scale: Scale) -> Figures:
    """Give every table the same calls, and return the medians. Raises BenchmarkError."""
    systems = list(tables)
    is_used = np.zeros(scale.table_rows, np.bool_)
    rounds = []
    for number in range(1 + scale.rounds):
        notify(f"round {number} of {scale.rounds}" if number else "warming up")
        metrics: Figures = {}
        for operation, size in _CASES:
            calls = [workload.draw_call(size) for _ in range(1 + scale.calls[size])]
            targets = workload.draw_targets(size)
            is_used[np.concatenate(calls)] = True
            costs = {
                system: measuring.measure(tables[system], operation, calls, targets)
                for system in systems
            }
            metrics |= case_metrics(f"{operation}_{size}", costs)
        rounds.append(metrics)
        systems.append(systems.pop(0))  # each system takes its turn at going first

    notify("comparing the weights")
    difference = measuring.compare_weights(tables, np.flatnonzero(is_used))
    return medians(rounds[1:]) | {"largest_weight_difference": difference}


def _run(systems: Sequence[str], scale: Scale) -> Figures:
    workload = Workload(scale.table_rows)
    with ExitStack() as servers:
        tables = {}
        for system in systems:
            notify(f"starting {_TITLES[system]} with {scale.table_rows:,} rows")
            module = importlib.import_module(f"{_PACKAGE}.with_{system}")
            tables[system] = servers.enter_context(module.open_table(workload.ids))
        measuring.separate_cores([remote.pid for remote in tables.values()])
        return _run_rounds(tables, workload, scale)


def _print_table(systems: Sequence[str], metrics: Figures) -> None:
    notify(f"\n{'':30}{'CPU µs per row':>18}{'Trilith / peer':>20}")
    notify(f"{'':30}{'server':>9}{'client':>9}{'server':>11}{'total':>9}")
    for (operation, size), system in product(_CASES, systems):
        case = f"{operation}_{size}"
        label = f"{operation}, {size:,} rows" if system == "trilith" else ""
        line = f"{label:18}{_TITLES[system]:12}"
        line += f"{metrics[f'{case}_{system}_server_us']:9.3f}"
        line += f"{metrics[f'{case}_{system}_client_us']:9.3f}"
        if system != "trilith":
            line += f"{metrics[f'{case}_server_vs_{system}']:11.2f}"
            line += f"{metrics[f'{case}_total_vs_{system}']:9.2f}"
        notify(line)
    if len(systems) > 1:
        notify(f"\nThe weights differ by at most {metrics['largest_weight_difference']:.2g}.")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        f"python -m {_PACKAGE}",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--quick", action="store_true", help="run a smoke test, whose results are unreliable")
    add(
        "--rounds",
        type=int,
        help=f"number of rounds ({_FULL.rounds}, or {_QUICK.rounds} with --quick)",
    )
    add("--json", type=Path, metavar="FILE", help="write the results to this JSON file")
    options = parser.parse_args()

    scale = _QUICK if options.quick else _FULL
    if options.rounds is not None:
        if options.rounds < 1:
            parser.error("--rounds must be at least 1")
        scale = scale._replace(rounds=options.rounds)

    missing = missing_peers()
    for system, reason in missing.items():
        notify(f"skipping {_TITLES[system]}: {reason}")
    systems = [system for system in _TITLES if system not in missing]

    # By default, this signal would skip the cleanup and leave redis-server running.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        metrics = _run(systems, scale)
    except BenchmarkError as error:
        sys.exit(str(error))

    _print_table(systems, metrics)
    if options.json is not None:
        options.json.parent.mkdir(parents=True, exist_ok=True)
        options.json.write_text(json.dumps(metrics, indent=2) + "\n")


if __name__ == "__main__":
    main()
