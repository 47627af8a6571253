"""Computed columns: a function is given the same values from every format, and costs a record where it fails."""

from __future__ import annotations

from collections import Counter
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest

from trilith.model.columns.computed import (
    ComputedColumn,
    add_computed_columns,
    nondeterministic_columns,
)
from trilith.model.features import Categorical, FeatureSpec, Numeric

if TYPE_CHECKING:
    from trilith.model.columns.computed import Kind

AT = datetime(2026, 3, 2, 8, 30, tzinfo=UTC)
AT_S = AT.timestamp()


def function_input(column: Any, kind: Kind) -> Any:
    """What a function is given of a column."""
    seen: list[Any] = []

    def function(values: Any) -> list[int]:
        seen.append(values)
        return [0] * len(values)

    add_computed_columns(
        [ComputedColumn("new", function, {"x": kind})], pa.record_batch({"x": column})
    )
    return seen[0]


@pytest.mark.parametrize(
    "column",
    [
        pa.array([AT, None], pa.timestamp("ns", "Europe/Berlin")),
        pa.array([AT, None], pa.timestamp("s")),
        pa.array(["2026-03-02T08:30:00Z", None]),
        pa.array(["2026-03-02 08:30:00", ""]),
        pa.array([AT_S, None]),
    ],
)
def test_times_of_any_type_are_passed_as_seconds(column: Any) -> None:
    np.testing.assert_array_equal(function_input(column, "number"), [AT_S, np.nan])


@pytest.mark.parametrize(
    ("column", "text", "number"),
    [
        (pa.array([AT], pa.timestamp("us")), "2026-03-02 08:30:00", AT_S),
        (pa.array([date(1969, 12, 31)]), "1969-12-31", -86_400.0),
        (pa.array([Decimal("12.50")]), "12.5", 12.5),
        (pa.array([3_600], pa.time32("s")), "01:00:00", 3_600.0),
        (pa.array([90_000], pa.duration("ms")), "90000", 90.0),
        (pa.array([{"id": 7, "at": date(2026, 3, 2)}]), '{"id": 7, "at": "2026-03-02"}', np.nan),
    ],
)
def test_stored_values_are_passed_as_strings_and_numbers(
    column: Any, text: str, number: float
) -> None:
    assert function_input(column, "text") == [text]
    np.testing.assert_array_equal(function_input(column, "number"), [number])


def test_lists_are_passed_as_lists_and_scalars_are_wrapped_on_request() -> None:
    lists = pa.array([["light", "sale"], [], None])
    assert function_input(lists, "text") == [["light", "sale"], [], None]
    assert function_input(lists, "texts") == [["light", "sale"], [], []]
    assert function_input(pa.array(["light", None]), "texts") == [["light"], []]
    for column in (pa.array([[1, 2], [3]]), pa.array([["1", "2"], ["3"]])):
        for kind in ("number", "numbers"):
            found = function_input(column, "numbers" if kind == "numbers" else "number")
            assert [values.tolist() for values in found] == [[1.0, 2.0], [3.0]]


def test_failing_function_rejects_only_the_affected_records() -> None:
    def share(parts: Any, wholes: Any) -> list[float]:
        return [int(part) / int(whole) for part, whole in zip(parts, wholes, strict=True)]

    computed = ComputedColumn("share", share, {"part": "text", "whole": "number"})
    spec = FeatureSpec(
        (Categorical("part", "part", 1), Numeric("share", "share")), computed=(computed,)
    )
    records = pa.record_batch({"part": ["1", "x", "3", "4", "5"], "whole": [2, 2, 0, 8, 10]})
    columns, _ = spec.with_computed_columns(records)
    found = spec.extract(columns, np.zeros(5, np.int64))
    assert {row: rejection.reason for row, rejection in found.rejections.items()} == {
        1: "computed: 'function of share' raised ValueError",
        2: "computed: 'function of share' raised ZeroDivisionError",
    }
    assert found.dense[[0, 3, 4], 0].tolist() == [0.5, 0.5, 0.5]
    assert "division by zero" in columns.column("function of share")[2].as_py()


def test_functions_that_depend_on_more_than_their_row_are_detected() -> None:
    seen: Counter[str] = Counter()

    def sights(texts: list[str]) -> list[int]:
        seen.update(texts)
        return [seen[text] for text in texts]

    def halves(numbers: Any) -> Any:
        return numbers / 2

    def broken(texts: list[str]) -> list[str]:
        raise ValueError(texts[0])

    def short(texts: list[str]) -> list[str]:
        return texts[1:]

    columns = pa.record_batch({"user": ["ada", "bob"], "price": [1.0, None]})
    computed = [
        ComputedColumn("sights", sights, {"user": "text"}),
        ComputedColumn("halves", halves, {"price": "number"}),
        ComputedColumn("broken", broken, {"user": "text"}),
        ComputedColumn("short", short, {"user": "text"}),
        ComputedColumn("of_sights", halves, {"sights": "number"}),
        ComputedColumn("absent", halves, {"nobody": "number"}),
    ]
    assert nondeterministic_columns(computed, columns) == ["sights"]
    assert nondeterministic_columns(computed, columns.slice(0, 0)) == []
