"""Order the affected tests so that the most telling ones run first."""

from __future__ import annotations

import heapq
import os
from collections import Counter, defaultdict
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from tests.changed.impact import imports
from tests.changed.repository import file_of, function_of, is_test_file

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

# The estimate for a test that the map does not know.
_NEW_TEST_S = 1.0
# The time to collect a file and to load its kernels, which both test processes spend.
_FILE_S = 0.3
# Pytest's own time for a test. It also keeps the quickest tests from all seeming free.
_OVERHEAD_S = 0.01


class Ranking:
    """Share the time equally among the changes, and spend each share on near, quick and varied tests."""

    def __init__(self, seconds: Mapping[str, float], sources: Mapping[str, str]) -> None:
        self._seconds: dict[str, float] = defaultdict(float, seconds)
        for test, took_s in seconds.items():
            if function_of(test) != test:
                self._seconds[function_of(test)] += took_s
        self._sources = sources
        self._distance = cache(self._distance)

    def seconds_of(self, test: str) -> float:
        return self._seconds.get(test, _NEW_TEST_S) + _OVERHEAD_S

    def select(self, affected: Mapping[str, Collection[str]], budget_s: float) -> list[str]:
        """Return the tests that fit into `budget_s` of one process, with the most telling first.

        affected: The tests of each change, as from Impact.of().
        """
        # Each entry holds the time spent on a change so far. The edited tests themselves come first.
        queues = [
            (-budget_s * is_test_file(file_of(change)), change, iter(self._order(change, tests)))
            for change, tests in affected.items()
        ]
        heapq.heapify(queues)
        selected: dict[str, None] = {}
        files = set()
        while queues:
            spent_s, change, tests = heapq.heappop(queues)
            test = next((test for test in tests if test not in selected), None)
            if test is None:
                continue
            cost_s = self.seconds_of(test) + _FILE_S * (file_of(test) not in files)
            if cost_s <= budget_s:
                selected[test] = None
                files.add(file_of(test))
                budget_s -= cost_s
                spent_s += cost_s
            heapq.heappush(queues, (spent_s, change, tests))
        return [*selected]

    def _order(self, change: str, tests: Collection[str]) -> list[str]:
        """Sort by the time that a test's function has used up to that case, times the test's distance from the change."""
        used_s: Counter[str] = Counter()
        costs = {}
        for test in sorted(tests, key=lambda test: (self.seconds_of(test), test)):
            used_s[function_of(test)] += self.seconds_of(test)
            is_named = file_of(change) in test
            distance = 0 if is_named else self._distance(file_of(test), file_of(change))
            costs[test] = (used_s[function_of(test)] + _FILE_S) * distance
        return sorted(costs, key=costs.__getitem__)

    def _distance(self, test_file: str, path: str) -> float:
        """Return a factor that is small if a test file is about the file at `path`, and only 1 if it merely runs it."""
        tested = test_file.removeprefix("tests/")
        folder = os.path.commonpath([tested, path.removeprefix("trilith/").removeprefix("tests/")])
        signs = (
            bool(folder),
            folder == str(Path(tested).parent),
            Path(path).stem in Path(tested).stem,
            imports(self._sources[test_file], path),
        )
        return 3.0 ** -sum(signs)
