"""Run the benchmarks of `make bench` one after another, each within a deadline of its own.

    python -m benchmarks                      all of them; figures go to runs/bench/NAME.json
    python -m benchmarks train predict        these
    python -m benchmarks --quick              smaller runs, to see that they work

It ends with 1 where one failed or took too long; the others still run.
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

from benchmarks.harness import say

if TYPE_CHECKING:
    from collections.abc import Sequence

NAMES = (
    "table",
    "scale",
    "train",
    "quality",
    "sources",
    "predict",
    "overload",
    "promotion",
    "streams",
    "staleness",
    "snapshot",
    "cluster",
    "feed",
    "dense",
    "coordinator",
    "sizing",
    "compare",
    "pytorch",
    "recommend",
)
DEADLINE_S = 300.0
# To end servers, and remove files.
_GRACE_S = 20.0


def run(command: Sequence[str], deadline_s: float, grace_s: float = _GRACE_S) -> str | None:
    """Run a command, and leave none of its processes behind; what went wrong, or None."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True) as process:
        try:
            code = process.wait(deadline_s)
        except subprocess.TimeoutExpired:
            return f"did not end within {deadline_s:g} s; try --quick, or a longer --deadline"
        else:
            return f"ended with {code}" if code else None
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
    parser.add_argument("--quick", action="store_true", help="smaller runs; figures mean little")
    parser.add_argument("--deadline", type=float, default=DEADLINE_S, metavar="S", help="of each")
    parser.add_argument("--out", type=Path, default=Path("runs/bench"), help="for the figures")
    options = parser.parse_args()
    if unknown := set(options.names) - set(NAMES):
        parser.error(f"there is no {', '.join(sorted(unknown))}; choose of {', '.join(NAMES)}")
    ends = []
    for name in options.names or NAMES:
        say(f"\n== {name}")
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
    say()
    for name, took_s, fault in ends:
        say(f"{name:12}{took_s:5.0f} s  {fault or 'done'}")
    sys.exit(any(fault for _, _, fault in ends))


if __name__ == "__main__":
    main()
