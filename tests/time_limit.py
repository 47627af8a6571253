"""A pytest plugin that skips the tests that would start after a deadline. `make test-slow` loads it."""

from __future__ import annotations

import math
import time

import pytest

OUT_OF_TIME = "the time for slow tests is used up"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--start-by", type=float, default=math.inf, help="a Unix time")


@pytest.hookimpl(tryfirst=True)  # before the test's fixtures start
def pytest_runtest_setup(item: pytest.Item) -> None:
    if time.time() >= item.config.getoption("start_by"):
        pytest.skip(OUT_OF_TIME)
