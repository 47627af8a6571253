"""Reduce a test with the marker `pairwise` to cases that cover every pair of its arguments' values. `make faults` runs all cases."""

from __future__ import annotations

from collections import defaultdict
from itertools import combinations
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Hashable, Sequence

    import pytest


def covering_cases(cases: Sequence[Sequence[Hashable]]) -> list[int]:
    """Return the numbers of a few cases that together contain every pair of values that any case contains."""
    pairs = [set(combinations(enumerate(case), 2)) for case in cases]
    uncovered = set().union(*pairs)
    chosen = []
    while uncovered:
        best = max(range(len(cases)), key=lambda number: len(pairs[number] & uncovered))
        chosen.append(best)
        uncovered -= pairs[best]
    return sorted(chosen)


def redundant_cases(items: Sequence[pytest.Item]) -> list[pytest.Item]:
    """Return the cases of marked tests whose pairs of values all occur in the remaining cases."""
    by_test = defaultdict(list)
    for item in items:
        if item.get_closest_marker("pairwise"):
            by_test[item.nodeid.partition("[")[0]].append(item)
    redundant = []
    for name, cases in by_test.items():
        values = [[*map(repr, case.callspec.params.values())] for case in cases]
        if len(values[0]) < 3:
            raise ValueError(f"{name} has fewer than three parameters; remove its marker pairwise")
        kept = covering_cases(values)
        redundant += [case for number, case in enumerate(cases) if number not in kept]
    return redundant
