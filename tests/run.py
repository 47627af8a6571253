"""Run a tier of tests: quick, system or slow. See CONTRIBUTING.md."""

from __future__ import annotations

import argparse
import math
import random
import sys
import time
from collections import Counter

import pytest

from tests.quick_tier import FILES
from tests.sessions import (
    ALONE,
    BY_FILE,
    ROOT,
    SEPARATE,
    Result,
    Session,
    run_in_turn,
    run_side_by_side,
)
from tests.time_limit import OUT_OF_TIME

OPTIONS = ("--durations=5", "-rfEs", "-p", "tests.quick_tier")
QUICK, REST = (*OPTIONS, "--tier=quick"), (*OPTIONS, "--tier=rest")
_SLOWEST_FILES = 25
# At this priority, the unit tests get about a third of a real-time test's share of a busy CPU.
_UNIT_NICENESS = 5


def run_quick(*options: str) -> list[Result]:
    """Run the tests that tests/quick_tier.py lists, and collect no other file."""
    if missing := [file for file in FILES if not (ROOT / file).exists()]:
        sys.exit(f"{missing[0]} does not exist; update tests/quick_tier.py")
    return run_in_turn([Session("quick tests", (*QUICK, *options, *BY_FILE, *FILES))])


def run_system(*options: str) -> list[Result]:
    """Run all other tests, except those of `run_slow`.

    Two processes run the system tests, and a third runs the tests that cannot share a process with them. The unit tests follow those,
    and use the CPU time that the system tests leave while they wait.
    """
    rest = (*REST, *options)
    system = Session("system tests", (*rest, *BY_FILE, "-m", "system and not ray and not slow"))
    separate = [
        Session(f"tests with {name}", (*rest, "-m", "not slow", *paths), name)
        for name, paths in SEPARATE.items()
    ]
    others = [
        Session("tests on Ray", (*rest, "-m", "ray and not slow")),
        *separate,
        Session("unit tests", (*rest, *BY_FILE, "-m", "not system"), niceness=_UNIT_NICENESS),
    ]
    return run_side_by_side([system], others)


def run_slow(*options: str, minutes: float = math.inf, seed: str = "") -> list[Result]:
    """Run the tests with the marker `slow`, and skip those that would start after `minutes`.

    seed: Chooses the order of the files and sessions, so that runs with too little time do not all skip the same tests.
    """
    start_by_s = time.time() + 60 * minutes
    slow = (*REST, "--keep-order", "-p", "tests.time_limit", f"--start-by={start_by_s}", *options)
    shuffle = random.Random(seed).shuffle  # noqa: S311
    files = _files_with_slow_tests()
    shuffle(files)

    others = []
    for name, paths in SEPARATE.items():
        if separate := [file for file in files if file.startswith(paths)]:
            others.append(
                Session(f"slow tests with {name}", (*slow, "-m", "slow", *separate), name)
            )
            files = [file for file in files if file not in separate]

    system = Session("slow tests", (*slow, *BY_FILE, "-m", "slow and not ray", *files))
    on_ray = Session(
        "slow tests on Ray", (*slow, "-m", "slow and ray", "--deselect", ALONE, *files)
    )
    others.append(on_ray)
    shuffle(others)

    # The demo must run alone. If it came last, every run with too little time would skip it.
    results = run_in_turn([Session("demo", (*slow, ALONE))])
    if results[-1].exit_code == pytest.ExitCode.INTERRUPTED:
        return results
    return [*results, *run_side_by_side([system], others)]


def _files_with_slow_tests() -> list[str]:
    """Return the test files that use the marker. Collecting all files would take most of a minute."""
    paths = sorted(ROOT.glob("tests/**/test_*.py"))
    return [str(path.relative_to(ROOT)) for path in paths if "mark.slow" in path.read_text()]


def describe_times(results: list[Result]) -> str:
    """Return a table of the slowest files and a table of the sessions."""
    by_file: Counter[str] = Counter()
    for case in (case for result in results for case in result.cases):
        by_file[case.file] += case.seconds
    lines = ["", "The slowest files, including the time that they waited for a CPU:"]
    lines += [f"{seconds:6.0f} s  {file}" for file, seconds in by_file.most_common(_SLOWEST_FILES)]
    lines += ["", "The sessions, some of which ran at the same time:"]
    for result in results:
        lines.append(f"{result.seconds:6.0f} s  {result.name}: {_describe_outcome(result)}")
    return "\n".join(lines)


def _describe_outcome(result: Result) -> str:
    if result.exit_code:
        return "FAILED"
    left_out = sum(case.skip_reason == OUT_OF_TIME for case in result.cases)
    outcome = f"{len(result.cases) - left_out} cases"
    return f"{outcome}, and {left_out} NOT RUN for lack of time" if left_out else outcome


def main(*arguments: str) -> None:
    """Run a tier. Exits with 1 if a test failed."""
    parser = argparse.ArgumentParser("python -m tests.run", description=__doc__)
    tiers = parser.add_subparsers(required=True)
    tiers.add_parser("quick").set_defaults(run=run_quick)
    tiers.add_parser("system").set_defaults(run=run_system)
    slow = tiers.add_parser("slow")
    slow.set_defaults(run=run_slow)
    slow.add_argument("--minutes", type=float, default=math.inf, help="start no test later")
    slow.add_argument("--seed", default="", help="any text, which chooses the order of the files")
    options = vars(parser.parse_args(arguments))

    results = options.pop("run")(**options)
    print(describe_times(results))
    sys.exit(any(result.exit_code for result in results))


if __name__ == "__main__":
    main(*sys.argv[1:])
