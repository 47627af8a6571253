"""All tests, in parts one after the other: python -m tests.parts

Tests on a Ray cluster share one, so they run in one process. The others are spread over processes by file. Beside each other the
parts would gain little, and a thread could get no turn for seconds.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
# On two idle cores, compiling kernels included. What took longest is listed at the end of each part: who adds a test that
# appears there makes it shorter, or leaves a share of it here and the rest to `make faults`.
BUDGET_S = 540
PYTEST = (sys.executable, "-m", "pytest")
ON_RAY = ("tests/cluster/fleet/ray", "tests/faults/cluster")
ON_BOTH = "tests/cluster/fleet/test_operations.py"
RAY_DATA = "tests/cluster/fleet/ray/test_ray_data.py"
# Where pyarrow finds pandas it imports it, which costs each process half a second. Ray Data needs it.
PANDAS = Path(sys.prefix) / "pandas"


def run(*arguments: str, **options: Any) -> bool:
    """Run some tests; whether all passed."""
    return subprocess.run([*PYTEST, *arguments], cwd=ROOT, check=False, **options).returncode == 0


def main() -> None:
    """Run all parts; ends with 1 where a test failed."""
    began_s = time.monotonic()
    subprocess.run([sys.executable, "-m", "tests.compiled"], cwd=ROOT, check=True)
    spread = ("-n3", "--dist=loadfile", "--no-loadscope-reorder", "--durations=25")
    passed = [
        run(*spread, "-m", "not ray", *(f"--ignore={path}" for path in ON_RAY)),
        run("--durations=15", "-m", "not local", f"--ignore={RAY_DATA}", ON_BOTH, *ON_RAY),
        run(RAY_DATA, env={**os.environ, "PYTHONPATH": str(PANDAS)}),
    ]
    took_s = time.monotonic() - began_s
    print(f"all tests took {took_s:.0f} s; their budget is {BUDGET_S} s on two idle cores")
    sys.exit(not all(passed))


if __name__ == "__main__":
    main()
