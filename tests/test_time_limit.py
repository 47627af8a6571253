"""The deadline of `make test-slow` skips later tests, and the report counts them."""

import time

import pytest

from tests import run
from tests.sessions import Result, Session, run_in_turn

pytestmark = pytest.mark.system

TESTS = """
import pytest
@pytest.fixture
def server(): raise AssertionError("the fixture started")
def test_first(request): request.config.option.start_by = 0
def test_second(server): pass
def test_third(): raise AssertionError("the test started")
"""


def test_tests_after_the_deadline_are_counted_and_do_not_fail_ci(tmp_path, monkeypatch):
    monkeypatch.setenv("TRILITH_FAIL_ON_SKIP", "1")
    file = tmp_path / "test_long.py"
    file.write_text(TESTS)
    plugins = ("-p", "tests.conftest", "-p", "tests.time_limit")
    deadline = f"--start-by={time.time() + 3600}"

    results = run_in_turn([Session("slow tests", (*plugins, deadline, str(file)))])

    report = run.describe_times(results)
    assert report.endswith("slow tests: 1 cases, and 2 NOT RUN for lack of time")


def test_slow_files_run_in_the_shuffled_order_whatever_their_durations(monkeypatch):
    files = ["tests/test_interfaces.py", "tests/test_portability.py"]
    monkeypatch.setattr(run, "_files_with_slow_tests", files.copy)
    monkeypatch.setattr(run, "run_in_turn", lambda _: [Result("demo", 0, 0.0, [])])
    by_order = {}

    def keep_session(first, _):
        by_order[first[0].arguments[-2:]] = first[0]
        return []

    monkeypatch.setattr(run, "run_side_by_side", keep_session)
    for seed in "abcdefgh":
        run.run_slow(minutes=-1, seed=seed)

    assert len(by_order) == 2
    for order, session in by_order.items():
        all_tests_in_one_process = (*session.arguments, "-m", "", "-n0")
        [result] = run_in_turn([Session(session.name, all_tests_in_one_process)])
        assert tuple(dict.fromkeys(case.file for case in result.cases)) == order
