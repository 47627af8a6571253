"""A pairwise subset is much smaller than its matrix, and still has every pair of values."""

from itertools import combinations, product
from types import SimpleNamespace

import pytest

from tests.pairwise import covering_cases, redundant_cases


@pytest.mark.parametrize(("sizes", "most"), [((2, 2, 2), 4), ((5, 3, 2), 15), ((3, 3, 3, 3), 9)])
def test_subset_contains_every_pair_of_values(sizes, most):
    cases = [*product(*map(range, sizes))]
    kept = [cases[number] for number in covering_cases(cases)]
    assert len(kept) <= most
    for first, second in combinations(range(len(sizes)), 2):
        assert len({(case[first], case[second]) for case in kept}) == sizes[first] * sizes[second]


def matrix(name, parameters, *, is_marked):
    return [
        SimpleNamespace(
            nodeid=f"{name}[{values}]",
            callspec=SimpleNamespace(params=dict(enumerate(values))),
            get_closest_marker=lambda _: is_marked,
        )
        for values in product([[], {}], repeat=parameters)
    ]


def test_only_marked_tests_lose_cases():
    items = [*matrix("marked", 3, is_marked=True), *matrix("plain", 3, is_marked=False)]
    assert [item.nodeid[:6] for item in redundant_cases(items)] == ["marked"] * 4


def test_marker_that_cannot_save_a_case_is_rejected():
    with pytest.raises(ValueError, match="fewer than three parameters"):
        redundant_cases(matrix("marked", 2, is_marked=True))
