"""Simulate the control plane under faults. Exits with 1 if an invariant is violated.

examples:
  python -m tests.simulation --runs 10000          run seeds 0 to 9999 on all cores
  python -m tests.simulation --seed 42             replay one seed and print its trace
  python -m tests.simulation --plant finished      show that a planted bug is found
  python -m tests.simulation --record              update the seeds that find the planted bugs
"""

from __future__ import annotations

import argparse
import os
import sys
from contextlib import nullcontext

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

from tests.simulation.planted import PLANTED, planted_bug
from tests.simulation.run import run
from tests.simulation.search import record_seeds
from tests.simulation.sweep import sweep


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m tests.simulation",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, help="replay this seed and print its trace")
    parser.add_argument("--runs", type=int, default=1_000, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first of these seeds")
    parser.add_argument("--plant", choices=PLANTED, help="plant a bug in the product")
    parser.add_argument("--record", action="store_true", help="update planted_seeds.json")
    options = parser.parse_args()
    if options.record:
        sys.exit(not record_seeds())
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    if options.seed is None:
        found = sweep(range(options.first, options.first + options.runs), bug=options.plant)
        print(found)
        sys.exit(bool(found.violations))
    with nullcontext() if options.plant is None else planted_bug(options.plant):
        outcome = run(options.seed)
    print(*outcome.events, f"trace {outcome.digest}", sep="\n")
    sys.exit(outcome.violation is not None)


if __name__ == "__main__":
    main()
