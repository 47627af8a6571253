"""Search for faults within a time budget: new seeds of the simulation, then the long versions of the fault tests.

Each run draws other seeds and another order of tests. It reports what it covered, and exits with 1 if anything failed.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import psutil

from tests.faults.budget import STATE_VARIABLE, UNFINISHED, Budget
from tests.simulation.sweep import sweep

_SIMULATION_SHARE = 0.25
# The times of the tests on this machine, by which later runs select them.
_TIMES = Path(__file__).parents[2] / "runs" / "fault-times.json"
_SEEDS = 1 << 32
# How long a session may take to clean up after the budget or a test's timeout, and to exit after its last test.
_CLEANUP_S, _EXIT_S = 120.0, 10.0


def run_session(file: Path) -> Budget:
    """Run pytest until it ends or hangs, and end all processes that it has left."""
    session = subprocess.Popen(
        [sys.executable, "-m", "pytest", "--tb=short", "-p", "tests.faults.budget"],
        env={**os.environ, "TRILITH_FAULTS": "1", STATE_VARIABLE: str(file)},
        start_new_session=True,
    )
    started: set[psutil.Process] = set()
    try:
        while session.poll() is None:
            budget = Budget.load(file)
            if budget.has_ended or time.time() >= max(budget.by_s, budget.timeout_s) + _CLEANUP_S:
                break
            with suppress(psutil.NoSuchProcess):
                started.update(psutil.Process(session.pid).children(recursive=True))
            time.sleep(1.0)
        with suppress(subprocess.TimeoutExpired):
            session.wait(_EXIT_S)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(session.pid, signal.SIGKILL)
        for process in started:  # some have left the process group
            with suppress(psutil.NoSuchProcess):
                process.kill()
        session.wait()
    return Budget.load(file)


def run_tests(by_s: float, seed: int) -> tuple[Budget, bool]:
    """Run the tests that fit before a Unix time. Return the outcomes, and whether pytest ran some to their end."""
    seconds = json.loads(_TIMES.read_text()) if _TIMES.exists() else {}
    with tempfile.TemporaryDirectory() as folder:
        Budget(by_s, seed, seconds).save(file := Path(folder, "budget.json"))
        budget = run_session(file)
    _TIMES.parent.mkdir(exist_ok=True)
    _TIMES.write_text(json.dumps(budget.seconds))
    outcomes = set(budget.outcomes.values())
    return budget, budget.has_ended and UNFINISHED not in outcomes and bool(
        outcomes & {"passed", "failed"}
    )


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
    budget_s, began_s = 60.0 * options.minutes, time.time()
    simulated = sweep(range(seed, seed + _SEEDS), _SIMULATION_SHARE * budget_s)
    tested, has_ended = run_tests(began_s + budget_s, seed)
    print(tested.report(), simulated, sep="\n\n")
    if not has_ended:
        print("pytest crashed, hung or ran no test: see its output above")
    sys.exit(not has_ended or "failed" in tested.outcomes.values() or bool(simulated.violations))


if __name__ == "__main__":
    main()
