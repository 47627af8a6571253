"""Run the benchmarks of `make bench` in sequence, each with its own deadline.

    python -m benchmarks                      run all, and write results to runs/bench/NAME.json
    python -m benchmarks train predict        run only these
    python -m benchmarks --quick              run smaller versions as a smoke test

If a benchmark fails or times out, the others still run, and the exit code is 1.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.harness import notify

if TYPE_CHECKING:
    from collections.abc import Sequence

NAMES = (
    "startup",
    "loop",
    "table",
    "table_growth",
    "eviction",
    "peers.shard",
    "peers.lookup",
    "train",
    "quality",
    "sources",
    "predict",
    "overload",
    "promotion",
    "streams",
    "staleness",
    "snapshot",
    "changes",
    "interfaces",
    "idle",
    "feed",
    "coordinator",
    "followers",
    "cluster",
    "deployment",
    "scaling",
    "compare",
    "pytorch",
    "torch_embedding",
    "model_object",
    "recommend",
    "recommender",
    "towers",
    "feed_requests",
    "feed_loop",
    "feed_costs",
    "catalog",
    "deletion",
)
DEADLINE_S = 900.0
# To end servers, and remove files.
_GRACE_S = 20.0


def run(command: Sequence[str], deadline_s: float, grace_s: float = _GRACE_S) -> str | None:
    """Run a command, and leave none of its processes behind; what went wrong, or None."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True) as process:
        try:
            code = process.wait(deadline_s)
        except subprocess.TimeoutExpired:
            return f"did not finish within {deadline_s:g} s; try --quick, or a longer --deadline"
        else:
            return f"exited with code {code}" if code else None
        finally:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.send_signal(signal.SIGINT)
                process.wait(grace_s)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def main() -> None:
    """Run them, and say how each ended."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(NAMES))
    parser.add_argument(
        "--quick",
        action="store_true",
        help="run smaller versions as a smoke test; their results are unreliable",
    )
    parser.add_argument(
        "--deadline",
        type=float,
        default=DEADLINE_S,
        metavar="S",
        help="time limit for each benchmark",
    )
    parser.add_argument(
        "--out", type=Path, default=Path("runs/bench"), help="directory for the results"
    )
    options = parser.parse_args()
    if unknown := set(options.names) - set(NAMES):
        parser.error(
            f"unknown benchmark {', '.join(sorted(unknown))}; choose from {', '.join(NAMES)}"
        )
    ends = []
    for name in options.names or NAMES:
        notify(f"\n== {name}")
        command = [
            sys.executable,
            "-m",
            f"benchmarks.{name}",
            "--json",
            f"{options.out / name}.json",
        ]
        began_s = time.monotonic()
        fault = run([*command, "--quick"] if options.quick else command, options.deadline)
        ends.append((name, time.monotonic() - began_s, fault))
    notify()
    for name, took_s, fault in ends:
        notify(f"{name:12}{took_s:5.0f} s  {fault or 'done'}")
    sys.exit(any(fault for _, _, fault in ends))


if __name__ == "__main__":
    main()
