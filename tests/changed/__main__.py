"""Run the tests that the changes since a commit can affect: `make test-changed`. See CONTRIBUTING.md."""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from tests.changed.impact import Impact
from tests.changed.ranking import Ranking
from tests.changed.repository import Repository, file_of, function_of
from tests.changed.selection import OUT_OF_TIME, write_selection
from tests.changed.usage_map import UsageMap
from tests.quick_tier import entry_of
from tests.sessions import ALONE, BY_FILE, SEPARATE, Result, Session, run_in_turn, run_side_by_side

_EXAMPLES = """examples:
  make test-changed                        the changes that are not committed yet
  make test-changed SINCE=origin/main      also the commits since that one
  python -m tests.changed --list           print the selected tests, and run none
  python -m tests.changed --since A..B     run the tests that the commits A to B affect, on the working tree

The exit code is 1 if a test failed, and 2 if the changes cannot be read."""
# The recorded seconds of tests that fit into one second, because two processes run them.
_THROUGHPUT = 2
# The map is called old once this share of the Python files has changed.
_OLD_SHARE = 0.15
# These quick tests read the source files or their docstrings, which the map does not record.
_SOURCE_READERS = (
    "tests/cli/test_help.py",
    "tests/test_docs.py",
    "tests/test_environment_page.py",
    "tests/test_interfaces.py",
    "tests/test_portability.py",
)
# Every test depends on these files, although few read them.
_GLOBAL_FILES = ("pyproject.toml", "constraints.txt", ".proto")
_SUCCESS = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)


def find_affected(repository: Repository, usage: UsageMap, since: str) -> dict[str, set[str]]:
    """Return the tests of each change. A change to which no test can be traced gets the tests of `make test`."""
    impact = Impact(usage, repository.sources)
    affected: dict[str, set[str]] = {}
    changes = repository.changes(since)
    quick = impact.existing({*filter(entry_of, usage.seconds)})
    for change in changes:
        for name, tests in impact.of(change).items():
            if not tests:
                print(f"No test is known to use {name}, so the tests of `make test` stand in.")
            affected[name] = tests if tests and not name.endswith(_GLOBAL_FILES) else tests | quick
    readers = impact.existing({test for test in usage.seconds if test.startswith(_SOURCE_READERS)})
    if readers and any(change.path.endswith(".py") for change in changes):
        affected[_SOURCE_READERS[0]] = readers
    return affected


def describe_age(usage: UsageMap, sources: dict[str, str]) -> str:
    outdated = len(usage.outdated_files(sources))
    text = f"{outdated} of {len(sources)} Python files have changed since the map of the tests was recorded."
    if outdated > _OLD_SHARE * len(sources):
        text += " The map is old, so it may miss tests. Run `make test-map`, and commit the result."
    return text


def run_tests(tests: list[str], on_ray: set[str], options: tuple[str, ...]) -> list[Result]:
    """Run the tests in the sessions that they need. `on_ray` has the files that may need a Ray cluster."""
    files = [*dict.fromkeys(file_of(test) for test in tests if test != ALONE)]
    others = []
    for name, paths in SEPARATE.items():
        if separate := [file for file in files if file.startswith(paths)]:
            others.append(Session(f"tests with {name}", (*options, *separate), name))
            files = [file for file in files if file not in separate]
    if ray_files := [file for file in files if file in on_ray]:
        arguments = (*options, "-m", "ray", "--deselect", ALONE, *ray_files)
        others.append(Session("tests on Ray", arguments))
    processes = BY_FILE if len(files) > 1 else ()
    main = [Session("tests", (*options, *processes, "-m", "not ray", *files))] if files else []
    demo = [Session("demo", (*options, ALONE))] if ALONE in tests else []
    return [*run_side_by_side(main, others), *run_in_turn(demo)]


def unrun_edited_tests(affected: dict[str, set[str]], results: list[Result]) -> list[str]:
    """Return the test functions that were edited, but of which no case ran."""
    cases = (case for result in results for case in result.cases if case.skip_reason is None)
    ran = {function_of(f"{case.file}::{case.name}") for case in cases}
    return [name for name, tests in affected.items() if name in tests and name not in ran]


def parse_arguments() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(
        "python -m tests.changed",
        description=f"{__doc__} Other options go to pytest.",
        epilog=_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--since", default="HEAD", help="a commit or a range (default: HEAD)")
    parser.add_argument("--minutes", type=float, default=4.0, help="the time for the tests")
    parser.add_argument("--list", action="store_true", help="print the tests, most telling first")
    return parser.parse_known_args()


def main() -> int:
    options, pytest_options = parse_arguments()
    began_s, budget_s = time.time(), 60 * options.minutes
    repository, usage = Repository(), UsageMap.load()
    print(describe_age(usage, repository.sources), flush=True)
    try:
        affected = find_affected(repository, usage, options.since)
    except subprocess.CalledProcessError:
        print(f"Git cannot compare with {options.since!r}. Give a commit, such as HEAD~1.")
        return 2
    except SyntaxError as error:
        print(f"{error.filename}:{error.lineno}: {error.msg}. Fix this line first.")
        return 2
    ranking = Ranking(usage.seconds, repository.sources)
    tests = ranking.select(affected, _THROUGHPUT * budget_s)
    all_tests = set().union(*affected.values())
    total_s = sum(map(ranking.seconds_of, all_tests)) / _THROUGHPUT
    print(f"The changes affect {len(all_tests):,} tests, which take about {total_s:,.0f} s.")
    if len(tests) < len(all_tests):
        print(f"The {len(tests):,} most telling ones fit into {budget_s:.0f} s.")
    if options.list:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # end quietly if piped into `head`
        print(*tests, sep="\n")
        return 0
    sys.stdout.flush()
    os.environ.pop("TRILITH_FAIL_ON_SKIP", None)  # tests are skipped when the time is over
    last_starts = {test: began_s + budget_s - ranking.seconds_of(test) / 2 for test in tests}
    with tempfile.TemporaryDirectory() as folder:
        selection = write_selection(Path(folder, "selection.json"), last_starts)
        on_ray = usage.ray_files_among(tests, repository.sources)
        results = run_tests(tests, on_ray, (*selection, *pytest_options))
    reasons = [case.skip_reason for result in results for case in result.cases]
    late = reasons.count(OUT_OF_TIME)
    for test in unrun_edited_tests(affected, results):
        print(
            f"{test} was edited, but did not run. Run it with pytest, and with TRILITH_FAULTS=1 if it has extra cases."
        )
    has_passed = all(result.exit_code in _SUCCESS for result in results)
    if late and late == len(reasons):
        print("The time was over before the first test. Run this again, or raise --minutes.")
        has_passed = False
    print(
        f"{'Passed' if has_passed else 'FAILED'} in {time.time() - began_s:.0f} s: {len(reasons) - late:,} tests ran, "
        f"and {len(all_tests) - len(tests) + late:,} affected tests are left for CI."
    )
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
