"""`make faults` selects the tests that fit into its time."""

from __future__ import annotations

from collections import Counter

from tests.faults.budget import Case, Selection

CASES = [
    *(Case(f"many.py::test[{number}]", "unit", 5.0) for number in range(2_000)),
    *(Case(f"file{number}.py::test", "unit", 5.0) for number in range(20)),
    *(Case(f"kills.py::test[{number}]", "system", 30.0) for number in range(100)),
    *(Case(f"ray.py::test[{number}]", "ray", 90.0) for number in range(10)),
    Case("hour.py::test", "ray", 720.0),
]
# The Ray tests take longer than is assumed.
TAKES_S = {"unit": 1.0, "system": 20.0, "ray": 130.0}


def run(budget_s: float, seconds: dict[str, float]) -> tuple[list[Case], float]:
    selection, selected, left_s = Selection(CASES, 1, seconds, budget_s), [], budget_s
    while case := selection.take(left_s):
        selection.record(case, TAKES_S[case.kind])
        selected.append(case)
        left_s -= TAKES_S[case.kind]
    return selected, left_s


def test_the_selected_tests_fill_the_budget_and_cover_each_file_that_fits() -> None:
    selected, left_s = run(900.0, {})
    assert 0 <= left_s < 2
    assert len({case.name.partition("::")[0] for case in selected}) == 23
    assert len(set(selected)) == len(selected)
    for kind, count in Counter(case.kind for case in selected).items():
        assert 250 <= count * TAKES_S[kind] <= 400


def test_long_test_is_selected_with_a_large_budget_or_once_measured_as_short() -> None:
    assert CASES[-1] not in run(900.0, {})[0]
    assert CASES[-1] in run(2_700.0, {})[0]
    assert CASES[-1] in run(900.0, {"hour.py::test": 130.0})[0]
