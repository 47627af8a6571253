"""Run tests in as many pytest sessions as they need, and collect their outcomes and durations."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING
from xml.etree import ElementTree as ET

import pytest

if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import IO

ROOT = Path(__file__).parents[1]
# Two processes take whole files in turn, so that a file's tests share their fixtures.
BY_FILE = ("-n2", "--dist=loadfile", "--no-loadscope-reorder")
# The tests whose libraries the Makefile installs into a separate folder of .venv, by that folder.
SEPARATE = {
    "pandas": (
        "tests/ingest/sources/test_ray_data.py",
        "tests/api/with_pandas",
        "tests/torch/test_own_loop_example.py",
    ),
    "clouds": ("tests/ps/store/test_google_and_azure.py",),
}
# The demo starts a second Ray cluster and runs in real time. Linux shares the CPUs between sessions, so beside other tests
# all processes of that cluster together get the share of a single test's server.
ALONE = "tests/cluster/fleet/ray/test_private_cluster.py::test_the_demo_recovers_from_a_killed_shard_process"


@dataclass(frozen=True)
class Session:
    """One call of pytest. `libraries` is a key of SEPARATE, and `niceness` lowers the priority."""

    name: str
    arguments: Sequence[str]
    libraries: str | None = None
    niceness: int = 0


@dataclass(frozen=True)
class Case:
    """The result of one test."""

    file: str
    name: str
    seconds: float
    skip_reason: str | None


@dataclass(frozen=True)
class Result:
    """The result of one session."""

    name: str
    exit_code: int
    seconds: float
    cases: list[Case] = field(repr=False)


def run_side_by_side(first: Sequence[Session], second: Sequence[Session]) -> list[Result]:
    """Run two lists of sessions at the same time. The output of the second list appears after that of the first."""
    with tempfile.TemporaryFile("w+") as output, ThreadPoolExecutor(1) as pool:
        others = pool.submit(run_in_turn, second, output)
        results = run_in_turn(first)
        if second and not others.done():
            print(f"waiting for: {', '.join(session.name for session in second)}", flush=True)
        results += others.result()
        output.seek(0)
        print(output.read(), end="", flush=True)
    return results


def run_in_turn(sessions: Sequence[Session], output: IO[str] | None = None) -> list[Result]:
    """Run one session after another."""
    results = []
    for session in sessions:
        results.append(_run(session, output))
        if results[-1].exit_code == pytest.ExitCode.INTERRUPTED:  # Ctrl-C must not start the next
            break
    return results


def _run(session: Session, output: IO[str] | None) -> Result:
    # conftest.py sets this too, but a plugin may import NumPy earlier.
    environment = {"OPENBLAS_NUM_THREADS": "1", **os.environ}
    if session.libraries:
        folders = (str(Path(sys.prefix, session.libraries)), environment.get("PYTHONPATH"))
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, folders))
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.xml")
        command = ["nice", "-n", str(session.niceness), sys.executable, "-m", "pytest", "-rfE"]
        # Only the format xunit1 has each test's file.
        command += [f"--junit-xml={report}", "-o", "junit_family=xunit1", *session.arguments]
        began_s = time.monotonic()
        code = subprocess.call(command, cwd=ROOT, env=environment, stdout=output, stderr=output)
        cases = _read_cases(report) if report.exists() else []
    return Result(session.name, code, time.monotonic() - began_s, cases)


def _read_cases(report: Path) -> list[Case]:
    cases = []
    for case in ET.parse(report).iter("testcase"):  # noqa: S314
        skip = case.find("skipped")
        reason = None if skip is None else skip.get("message", "")
        cases.append(
            Case(case.get("file", ""), case.get("name", ""), float(case.get("time", 0)), reason)
        )
    return cases
