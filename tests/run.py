"""Run a tier of tests: `python -m tests.run unit` or `python -m tests.run system`. See CONTRIBUTING.md."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).parents[1]
# On two idle cores, with compiled kernels.
BUDGET_S = {"unit": 300, "system": 780}
PYTEST = (sys.executable, "-m", "pytest", "--durations=10")
BY_FILE = ("--dist=loadfile", "--no-loadscope-reorder")
RAY_DATA = "tests/ingest/sources/test_ray_data.py"
# These tests need pandas, scikit-learn or River, which the Makefile installs apart so that other processes start faster.
WITH_PANDAS = (RAY_DATA, "tests/api/with_pandas")
PANDAS = Path(sys.prefix) / "pandas"
SYSTEM = "system and not quick"


def run_unit() -> bool:
    """Run the unit tests, the simulation and the quick system tests. Returns whether all passed."""
    return subprocess.call([*PYTEST, "-n2", *BY_FILE, "-m", "quick or not system"], cwd=ROOT) == 0


def run_system() -> bool:
    """Run all other tests. Those on Ray share a cluster and mostly wait, so they run in one process beside the rest."""
    on_ray = [*PYTEST, "-m", f"{SYSTEM} and ray", f"--ignore={RAY_DATA}"]
    with (
        tempfile.TemporaryFile("w+") as output,
        subprocess.Popen(on_ray, cwd=ROOT, stdout=output, stderr=subprocess.STDOUT) as ray,
    ):
        others = [*PYTEST, "-n2", *BY_FILE, "-m", f"{SYSTEM} and not ray"]
        codes = [subprocess.call(others, cwd=ROOT)]
        print("waiting for the tests on Ray", flush=True)
        codes.append(ray.wait())
        output.seek(0)
        print(output.read(), end="", flush=True)
    with_pandas = {**os.environ, "PYTHONPATH": str(PANDAS)}
    codes.append(subprocess.call([*PYTEST, *WITH_PANDAS], cwd=ROOT, env=with_pandas))
    return not any(codes)


def main(tier: str) -> None:
    """Run a tier. Exits with 1 if a test failed."""
    began_s = time.monotonic()
    passed = {"unit": run_unit, "system": run_system}[tier]()
    took_s = time.monotonic() - began_s
    print(f"the tests took {took_s:.0f} s; their budget is {BUDGET_S[tier]} s on two idle cores")
    sys.exit(not passed)


if __name__ == "__main__":
    main(sys.argv[1])
