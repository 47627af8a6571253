"""A pytest plugin that selects the fault tests that fit into a time budget. tests/faults/__main__.py loads it.

Each test is selected when the previous one has ended, so a wrong estimate changes only how many tests follow.
"""

from __future__ import annotations

import json
import os
import random
import time
from collections import Counter, defaultdict
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

STATE_VARIABLE = "TRILITH_FAULTS_STATE"
NOT_SELECTED, UNFINISHED = "unselected", "unfinished"
_COLUMNS = ("passed", "failed", "skipped", UNFINISHED, NOT_SELECTED)
_WHOLE = (
    "tests/faults/",
    "tests/properties/",
    "tests/e2e/operations/test_guard",
    "tests/e2e/ray_up/test_ray_up",
)
# The kinds of tests, which get equal shares of the time, and the expected seconds of a test that has never run.
_USUAL_S = {"unit": 5.0, "system": 30.0, "ray": 90.0}
# A test with more than the default timeout is expected to take this share of it.
_SHARE_OF_TIMEOUT = 0.2
# A test is selected only if this multiple of its expected time is left.
_MARGIN = 1.5


@dataclass
class Budget:
    """The state of one run, which pytest shares with its parent through a file.

    by_s: The Unix time at which the budget is used up. timeout_s: The Unix time at which the current test times out.
    seconds: How long a case of each test function has taken, also in earlier runs. outcomes: By the ID of each test.
    """

    by_s: float
    seed: int
    seconds: dict[str, float] = field(default_factory=dict)
    outcomes: dict[str, str] = field(default_factory=dict)
    timeout_s: float = 0.0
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
                *(
                    f"{outcome.upper()} {name}"
                    for name, outcome in self.outcomes.items()
                    if outcome in ("failed", UNFINISHED)
                ),
            ]
        )


@dataclass(frozen=True)
class Case:
    """A test's ID, its kind, and its expected seconds until it has been measured."""

    name: str
    kind: str
    assumed_s: float


class Selection:
    """Gives each kind of test the same time, and takes one test of each file in turn, in the seed's order."""

    def __init__(
        self, cases: Sequence[Case], seed: int, seconds: dict[str, float], budget_s: float
    ) -> None:
        shuffled = sorted(cases, key=lambda case: case.name)
        random.Random(seed).shuffle(shuffled)  # noqa: S311
        taken: Counter[str] = Counter()
        turns = {}
        for case in shuffled:
            turns[case] = taken[_file(case.name)]
            taken[_file(case.name)] += 1
        self._left = sorted(shuffled, key=turns.__getitem__)
        self._seconds = seconds
        self._longest_s = budget_s / len(_USUAL_S)
        self._spent_s = dict.fromkeys(_USUAL_S, 0.0)

    def take(self, left_s: float) -> Case | None:
        """Return the next test that fits into the time that is left, or None."""
        most_s = min(self._longest_s, left_s / _MARGIN)
        fitting = (
            case
            for case in self._left
            if self._seconds.get(_function(case.name), case.assumed_s) <= most_s
        )
        case = min(fitting, key=lambda case: self._spent_s[case.kind], default=None)
        if case is not None:
            self._left.remove(case)
        return case

    def record(self, case: Case, took_s: float) -> None:
        self._spent_s[case.kind] += took_s
        function = _function(case.name)
        self._seconds[function] = (self._seconds.get(function, took_s) + took_s) / 2


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Session(Path(os.environ[STATE_VARIABLE])))


class _Session:
    """Runs the selected tests, and saves their outcomes."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._budget = Budget.load(file)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = filter(_is_fault_test, items)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        if session.testsfailed or session.config.option.collectonly:
            return None  # pytest reports the errors of the collection
        budget, items = self._budget, {item.nodeid: item for item in session.items}
        budget.outcomes = dict.fromkeys(items, NOT_SELECTED)
        cases = [_case_of(item) for item in session.items]
        selection = Selection(cases, budget.seed, budget.seconds, budget.by_s - time.time())
        while case := selection.take(budget.by_s - (began_s := time.time())):
            item = items[case.name]
            budget.outcomes[case.name], budget.timeout_s = UNFINISHED, began_s + _timeout_s(item)
            budget.save(self._file)
            # The next test is not known yet. With the session in its place, only the session's fixtures stay.
            item.ihook.pytest_runtest_protocol(item=item, nextitem=session)
            selection.record(case, time.time() - began_s)
        return True

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Iterator[pytest.TestReport]:
        report = yield
        if report.when == "call" or not report.passed:
            self._budget.outcomes[item.nodeid] = report.outcome
            if report.failed:  # the session may not get to its summary
                output = item.config.get_terminal_writer()
                output.line(f"\nFAILED {item.nodeid}\n{report.longreprtext}\n{report.capstdout}")
        return report

    def pytest_unconfigure(self) -> None:
        self._budget.has_ended = True
        self._budget.save(self._file)


def _case_of(item: pytest.Item) -> Case:
    kind = next(filter(item.get_closest_marker, ("ray", "system")), "unit")
    is_long = _timeout_s(item) > float(item.config.getini("timeout"))
    return Case(
        item.nodeid, kind, _SHARE_OF_TIMEOUT * _timeout_s(item) if is_long else _USUAL_S[kind]
    )


def _timeout_s(item: pytest.Item) -> float:
    marker = item.get_closest_marker("timeout")
    return float(marker.args[0] if marker else item.config.getini("timeout"))


def _is_fault_test(item: pytest.Item) -> bool:
    """Return whether a test does more under TRILITH_FAULTS=1. `make recipes` runs those of tests/deploy."""
    is_marked = any(item.get_closest_marker(name) for name in ("hypothesis", "more"))
    return item.nodeid.startswith(_WHOLE) or (
        is_marked and not item.nodeid.startswith("tests/deploy/")
    )


def _file(nodeid: str) -> str:
    return nodeid.partition("::")[0]


def _function(nodeid: str) -> str:
    return nodeid.partition("[")[0]
