"""The deadline of `make test-slow` skips later tests, and the report counts them."""

import time

import pytest

from tests.run import describe_times
from tests.sessions import Session, run_in_turn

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

    assert describe_times(results).endswith("slow tests: 1 cases, and 2 NOT RUN for lack of time")
