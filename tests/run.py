"""Run a tier of tests: `python -m tests.run quick` or `python -m tests.run system`. See CONTRIBUTING.md."""

from __future__ import annotations

import sys
from collections import Counter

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
    """Run all other tests.

    Two processes run the system tests, and a third runs the tests that cannot share a process with them. The unit tests follow those,
    and use the CPU time that the system tests leave while they wait.
    """
    rest = (*REST, *options)
    system = Session("system tests", (*rest, *BY_FILE, "-m", "system and not ray"))
    others = [
        Session("tests on Ray", (*rest, "-m", "ray", "--deselect", ALONE)),
        *(Session(f"tests with {name}", (*rest, *paths), name) for name, paths in SEPARATE.items()),
        Session("unit tests", (*rest, *BY_FILE, "-m", "not system"), niceness=_UNIT_NICENESS),
    ]
    return [*run_side_by_side([system], others), *run_in_turn([Session("demo", (*rest, ALONE))])]


def describe_times(results: list[Result]) -> str:
    """Return a table of the slowest files and a table of the sessions."""
    by_file: Counter[str] = Counter()
    for case in (case for result in results for case in result.cases):
        by_file[case.file] += case.seconds
    lines = ["", "The slowest files, including the time that they waited for a CPU:"]
    lines += [f"{seconds:6.0f} s  {file}" for file, seconds in by_file.most_common(_SLOWEST_FILES)]
    lines += ["", "The sessions, some of which ran at the same time:"]
    for result in results:
        outcome = "FAILED" if result.exit_code else f"{len(result.cases)} cases"
        lines.append(f"{result.seconds:6.0f} s  {result.name}: {outcome}")
    return "\n".join(lines)


def main(tier: str) -> None:
    """Run a tier. Exits with 1 if a test failed."""
    results = {"quick": run_quick, "system": run_system}[tier]()
    print(describe_times(results))
    sys.exit(any(result.exit_code for result in results))


if __name__ == "__main__":
    main(sys.argv[1])
