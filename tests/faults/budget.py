"""A pytest plugin that runs as many different fault tests as fit into a time budget, and reports what it covered."""

from __future__ import annotations

import random
import signal
import threading
import time
from collections import Counter, defaultdict
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from _pytest.terminal import TerminalReporter

_WHOLE = ("tests/faults/", "tests/properties/", "tests/e2e/test_guard", "tests/e2e/test_ray_up")
# One test may take this share of the budget. Some would take an hour, and leave no time for the others.
_SHARE_OF_ONE = 0.1
_CUT = "cut short by the time budget"
_COLUMNS = ("passed", "failed", "skipped", "cut short", "not started")


class Budget:
    """Takes one test of each file in turn, in an order that the seed chooses, until the time is over."""

    def __init__(self, seconds: float, seed: int) -> None:
        self._by_s = time.monotonic() + seconds
        self._longest_s = _SHARE_OF_ONE * seconds
        self._seed = seed
        self._outcomes: dict[str, str] = {}

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        chosen = [item for item in items if _is_fault_test(item)]
        draw = random.Random(self._seed)  # noqa: S311
        by_file: dict[str, list[pytest.Item]] = defaultdict(list)
        for item in draw.sample(chosen, len(chosen)):
            by_file[_file(item.nodeid)].append(item)
        turns = {item: turn for own in by_file.values() for turn, item in enumerate(own)}
        files = draw.sample(sorted(by_file), len(by_file))
        items[:] = sorted(chosen, key=lambda item: (turns[item], files.index(_file(item.nodeid))))
        self._outcomes = {item.nodeid: "not started" for item in items}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Iterator[None]:
        left_s = max(0.0, min(self._longest_s, self._by_s - time.monotonic()))

        def cut(*_: object) -> None:
            raise _CutShort

        before = signal.signal(signal.SIGUSR1, cut)
        timer = threading.Timer(
            left_s, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1)
        )
        timer.start()
        try:
            return (yield)
        except _CutShort:
            pytest.skip(_CUT)
        finally:
            timer.cancel()
            timer.join()
            signal.signal(signal.SIGUSR1, before)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        result = yield
        if time.monotonic() >= self._by_s:
            item.session.shouldstop = "the time budget is used up"
        return result

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            is_cut = report.skipped and _CUT in str(report.longrepr)
            self._outcomes[report.nodeid] = "cut short" if is_cut else report.outcome

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.shouldstop:  # the end of the budget is no error
            session.exitstatus = int(session.testsfailed > 0)

    def pytest_terminal_summary(self, terminalreporter: TerminalReporter) -> None:
        counts: dict[str, Counter[str]] = defaultdict(Counter)
        for name, outcome in self._outcomes.items():
            counts[_file(name)][outcome] += 1
        rows = [*sorted(counts.items()), ("total", Counter(self._outcomes.values()))]
        terminalreporter.section(f"covered, in the order of seed {self._seed}")
        terminalreporter.write_line(" " * 72 + "".join(f"{name:>12}" for name in _COLUMNS))
        for file, row in rows:
            cells = "".join(f"{row[name] or '.':>12}" for name in _COLUMNS)
            terminalreporter.write_line(f"{file:<72}{cells}")


class _CutShort(KeyboardInterrupt):
    """Ends a test as Ctrl-C would: no library catches it, or retries the test with other examples."""


def _is_fault_test(item: pytest.Item) -> bool:
    """Return whether a test does more under TRILITH_FAULTS=1. `make recipes` runs those of tests/deploy."""
    is_marked = any(item.get_closest_marker(name) for name in ("hypothesis", "more"))
    return item.nodeid.startswith(_WHOLE) or (
        is_marked and not item.nodeid.startswith("tests/deploy/")
    )


def _file(nodeid: str) -> str:
    return nodeid.partition("::")[0]
