"""A pytest plugin that runs as many different fault tests as fit into a time budget. tests/faults/__main__.py loads it.

A test that is cut short may leave threads and processes behind. So the session ends there, and a new one continues.
"""

from __future__ import annotations

import json
import os
import random
import signal
import threading
import time
from collections import Counter, defaultdict
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

STATE_VARIABLE = "TRILITH_FAULTS_STATE"
NOT_STARTED, CUT_SHORT = "not started", "cut short"
_COLUMNS = ("passed", "failed", "skipped", CUT_SHORT, NOT_STARTED)
_WHOLE = ("tests/faults/", "tests/properties/", "tests/e2e/test_guard", "tests/e2e/test_ray_up")


@dataclass
class Budget:
    """What the sessions of one run share, through a file.

    by_s: the Unix time at which the budget is used up. longest_s: how long one test may take.
    outcomes: by the ID of each test. has_ended: whether the current session will run no more tests.
    """

    by_s: float
    longest_s: float
    seed: int
    outcomes: dict[str, str] = field(default_factory=dict)
    has_ended: bool = False

    @classmethod
    def load(cls, file: Path) -> Budget:
        return cls(**json.loads(file.read_text()))

    def save(self, file: Path) -> None:
        unfinished = file.with_suffix(".tmp")
        unfinished.write_text(json.dumps(asdict(self)))
        unfinished.replace(file)

    def report(self) -> str:
        """Return a table of the outcomes in each file."""
        counts: dict[str, Counter[str]] = defaultdict(Counter)
        for name, outcome in self.outcomes.items():
            counts[_file(name)][outcome] += 1
        rows = [*sorted(counts.items()), ("total", Counter(self.outcomes.values()))]
        title = f"tests, in the order of seed {self.seed}"
        return "\n".join(
            [
                f"{title:<72}" + "".join(f"{name:>12}" for name in _COLUMNS),
                *(
                    f"{file:<72}" + "".join(f"{row[name] or '.':>12}" for name in _COLUMNS)
                    for file, row in rows
                ),
                *(f"FAILED {name}" for name, one in self.outcomes.items() if one == "failed"),
            ]
        )


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Session(Path(os.environ[STATE_VARIABLE])))


class _Session:
    """Takes one test of each file in turn, in an order that the seed chooses, until the time is over."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._budget = Budget.load(file)
        self._is_cut = False

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        chosen = sorted(filter(_is_fault_test, items), key=lambda item: item.nodeid)
        random.Random(self._budget.seed).shuffle(chosen)  # noqa: S311
        taken: Counter[str] = Counter()
        turns = {}
        for item in chosen:
            turns[item] = taken[_file(item.nodeid)]
            taken[_file(item.nodeid)] += 1
        outcomes = self._budget.outcomes
        left = [
            one for one in chosen if outcomes.setdefault(one.nodeid, NOT_STARTED) == NOT_STARTED
        ]
        items[:] = sorted(left, key=turns.__getitem__)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Iterator[None]:
        def cut(*_: object) -> None:
            # Unwinding may block on the test's threads, so the session may be killed from now on.
            self._is_cut = self._budget.has_ended = True
            self._budget.outcomes[item.nodeid] = CUT_SHORT
            self._budget.save(self._file)
            raise _CutShort

        left_s = max(0.0, min(self._budget.longest_s, self._budget.by_s - time.time()))
        signal.signal(signal.SIGUSR1, cut)
        timer = threading.Timer(
            left_s, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1)
        )
        timer.start()
        try:
            return (yield)
        except _CutShort:
            pytest.skip(CUT_SHORT)
        finally:
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)
            timer.cancel()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Iterator[pytest.TestReport]:
        report = yield
        outcomes = self._budget.outcomes
        if self._is_cut:  # whatever fails from now on was caused by the interruption
            if report.failed:
                report.outcome, report.longrepr = "skipped", (str(item.path), 0, CUT_SHORT)
        elif report.when == "call" or not report.passed:
            outcomes[item.nodeid] = report.outcome
            if report.failed:  # the session may not get to its summary
                output = item.config.get_terminal_writer()
                output.line(f"\nFAILED {item.nodeid}\n{report.longreprtext}\n{report.capstdout}")
        self._budget.save(self._file)
        if self._is_cut or (report.when == "teardown" and time.time() >= self._budget.by_s):
            item.session.shouldstop = "out of time"
        return report

    def pytest_unconfigure(self) -> None:
        self._budget.has_ended = True
        self._budget.save(self._file)


class _CutShort(KeyboardInterrupt):
    """Ends a test as Ctrl-C would, so that Hypothesis does not retry it with other examples."""


def _is_fault_test(item: pytest.Item) -> bool:
    """Return whether a test does more under TRILITH_FAULTS=1. `make recipes` runs those of tests/deploy."""
    is_marked = any(item.get_closest_marker(name) for name in ("hypothesis", "more"))
    return item.nodeid.startswith(_WHOLE) or (
        is_marked and not item.nodeid.startswith("tests/deploy/")
    )


def _file(nodeid: str) -> str:
    return nodeid.partition("::")[0]
