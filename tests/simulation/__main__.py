"""Simulate the control plane, or the records of a closed loop, under faults. Exits with 1 if an invariant is violated.

examples:
  python -m tests.simulation --runs 10000          run seeds 0 to 9999 on all cores
  python -m tests.simulation --seed 42             replay one seed and print its trace
  python -m tests.simulation --plant finished      show that a planted bug is found
  python -m tests.simulation --record              update the seeds that find the planted bugs
  python -m tests.simulation --balance --runs 2000 check that senders, log and joiner conserve every record
"""

from __future__ import annotations

import argparse
import os
import sys

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

from tests.simulation.balance.planted import LOSSES
from tests.simulation.planted import PLANTED
from tests.simulation.search import record_seeds
from tests.simulation.sweep import run_seed, sweep


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m tests.simulation",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, help="replay this seed and print its trace")
    parser.add_argument("--runs", type=int, default=1_000, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first of these seeds")
    parser.add_argument("--plant", choices=[*PLANTED, *LOSSES], help="plant a bug in the product")
    parser.add_argument(
        "--balance", action="store_true", help="simulate the records of a closed loop"
    )
    parser.add_argument("--record", action="store_true", help="update planted_seeds.json")
    options = parser.parse_args()
    if options.record:
        sys.exit(not record_seeds())
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    if options.balance and options.plant in PLANTED:
        parser.error(f"with --balance, --plant must be one of: {', '.join(LOSSES)}")
    is_balance = options.balance or options.plant in LOSSES
    if options.seed is None:
        seeds = range(options.first, options.first + options.runs)
        found = sweep(seeds, bug=options.plant, is_balance=is_balance)
        print(found)
        sys.exit(bool(found.violations))
    outcome = run_seed(options.seed, options.plant, is_balance=is_balance)
    print(*outcome.events, f"trace {outcome.digest}", sep="\n")
    sys.exit(outcome.violation is not None)


if __name__ == "__main__":
    main()
