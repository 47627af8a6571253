"""A pytest plugin that runs a list of tests in its order, and starts none that would end after a deadline."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from tests.changed.repository import function_of

OUT_OF_TIME = "no time is left for this test"
_LAST_START = pytest.StashKey[float]()


def write_selection(path: Path, last_starts: dict[str, float]) -> tuple[str, ...]:
    """Save the Unix time by which each test or test function must start. Return the options that make pytest use them."""
    path.write_text(json.dumps(last_starts))
    return "-p", __name__, f"--selection={path}"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--selection", help="a file from write_selection()")


@pytest.hookimpl(trylast=True)  # after conftest.py has sorted the tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    last_starts = json.loads(Path(config.getoption("selection")).read_text())
    ranks = {name: rank for rank, name in enumerate(last_starts)}
    selected, others = {}, []
    for item in items:
        name = item.nodeid if item.nodeid in ranks else function_of(item.nodeid)
        if name in ranks:
            selected[item] = ranks[name]
            item.stash[_LAST_START] = last_starts[name]
        else:
            others.append(item)
    # A file's tests stay together, because they share fixtures.
    file_ranks: dict[Path, int] = {}
    for item in sorted(selected, key=selected.get):
        file_ranks.setdefault(item.path, selected[item])
    items[:] = sorted(selected, key=lambda item: file_ranks[item.path])
    config.hook.pytest_deselected(items=others)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if time.time() > item.stash[_LAST_START]:
        pytest.skip(OUT_OF_TIME)
