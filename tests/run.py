"""Run a tier of tests: `python -m tests.run quick` or `python -m tests.run system`. See CONTRIBUTING.md."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO

import pytest

from tests.quick_tier import FILES

ROOT = Path(__file__).parents[1]
# On two idle cores. The quick tier's budget includes compiling its kernels.
BUDGET_S = {"quick": 180, "system": 3_000}
PYTEST = (sys.executable, "-m", "pytest", "--durations=10", "-rfEs", "-p", "tests.quick_tier")
QUICK, REST = (*PYTEST, "--tier=quick"), (*PYTEST, "--tier=rest")
BY_FILE = ("-n2", "--dist=loadfile", "--no-loadscope-reorder")
# The tests whose libraries the Makefile installs into a separate folder of .venv, by that folder.
SEPARATE = {
    "pandas": ("tests/ingest/sources/test_ray_data.py", "tests/api/with_pandas"),
    "clouds": ("tests/ps/store/test_google_and_azure.py",),
}
# The demo starts a second Ray cluster and runs in real time. Linux shares the CPUs between sessions, so beside other tests
# all processes of that cluster together get the share of a single test's server.
ALONE = "tests/cluster/fleet/ray/test_private_cluster.py::test_the_demo_recovers_from_a_killed_shard_process"


def run_quick() -> bool:
    """Run the tests that tests/quick_tier.py lists, and collect no other file. Return whether all passed."""
    if missing := [file for file in FILES if not (ROOT / file).exists()]:
        sys.exit(f"{missing[0]} does not exist; update tests/quick_tier.py")
    return subprocess.call([*QUICK, *BY_FILE, *FILES], cwd=ROOT) == 0


def run_system() -> bool:
    """Run all other tests. Return whether all passed.

    The unit tests run first and alone, because their load would make real-time tests fail. Then two processes run the system tests,
    and a third runs the tests that cannot share a process with them.
    """
    codes = [subprocess.call([*REST, *BY_FILE, "-m", "not system"], cwd=ROOT)]
    with tempfile.TemporaryFile("w+") as output, ThreadPoolExecutor(1) as pool:
        others = pool.submit(run_ray_and_separate_tests, output)
        codes.append(subprocess.call([*REST, *BY_FILE, "-m", "system and not ray"], cwd=ROOT))
        print("waiting for the tests on Ray and those with separate libraries", flush=True)
        codes += others.result()
        output.seek(0)
        print(output.read(), end="", flush=True)
    codes.append(subprocess.call([*REST, ALONE], cwd=ROOT))
    return not any(codes)


def run_ray_and_separate_tests(output: IO[str]) -> list[int]:
    """Run the tests that share a Ray cluster, and then each group of SEPARATE. Return pytest's exit codes."""
    runs = [(("-m", "ray", "--deselect", ALONE), {})]
    runs += [
        (paths, {"PYTHONPATH": str(Path(sys.prefix, name))}) for name, paths in SEPARATE.items()
    ]
    codes = []
    for arguments, variables in runs:
        command, environment = [*REST, *arguments], os.environ | variables
        codes.append(
            subprocess.call(command, cwd=ROOT, env=environment, stdout=output, stderr=output)
        )
        if codes[-1] == pytest.ExitCode.INTERRUPTED:  # Ctrl-C must not start the next run
            break
    return codes


def main(tier: str) -> None:
    """Run a tier. Exits with 1 if a test failed."""
    began_s = time.monotonic()
    passed = {"quick": run_quick, "system": run_system}[tier]()
    took_s = time.monotonic() - began_s
    print(f"the tests took {took_s:.0f} s; their budget is {BUDGET_S[tier]} s on two idle cores")
    sys.exit(not passed)


if __name__ == "__main__":
    main(sys.argv[1])
