"""Search for faults within a time budget: new seeds of the simulation, then the long versions of the fault tests.

Each run draws other seeds and another order of tests. It reports what it covered, and exits with 1 if anything failed.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import time

os.environ["TRILITH_FAULTS"] = "1"
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import pytest

from tests.faults.budget import Budget
from tests.simulation.sweep import sweep

_SIMULATION_SHARE = 0.25
_SEEDS = 1 << 32


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.faults", description=__doc__)
    parser.add_argument("--minutes", type=float, default=20.0, help="the time budget")
    parser.add_argument(
        "--seed", type=int, help="the first simulation seed, and the order of tests"
    )
    options = parser.parse_args()
    if options.minutes <= 0:
        parser.error("--minutes must be above 0")
    seed = random.SystemRandom().randrange(_SEEDS) if options.seed is None else options.seed
    budget_s, began_s = 60.0 * options.minutes, time.monotonic()
    simulated = sweep(range(seed, seed + _SEEDS), _SIMULATION_SHARE * budget_s)
    left_s = budget_s - (time.monotonic() - began_s)
    code = pytest.main([], plugins=[Budget(max(left_s, 1.0), seed)])
    print(simulated)
    sys.exit(bool(code or simulated.violations))


if __name__ == "__main__":
    main()
