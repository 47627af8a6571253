"""Texts that are almost numbers, and long: they take as long as they are, not the square of it, which would be for ever."""

from __future__ import annotations

import pyarrow as pa
import pytest

from trilith.model.columns.formatted_numbers import is_ambiguous_number, parse_formatted_number
from trilith.model.columns.list_parsing import split_values

LONG = 300_000


@pytest.mark.parametrize("text", ["9" * LONG + "x", "1" + ",234" * LONG + "x", "٣" * LONG + "x"])
def test_long_non_numeric_string_is_not_parsed_as_a_number(text: str) -> None:
    assert parse_formatted_number(text) is None
    assert not is_ambiguous_number(text)


def test_long_digit_string_is_parsed_as_a_number() -> None:
    assert parse_formatted_number("1" + "٠" * 300) == 1e300
    assert parse_formatted_number("9" * LONG + ".0") == float("inf")


def test_list_with_a_long_malformed_number_is_not_parsed_as_numeric() -> None:
    found = split_values(pa.array([f"[{'9' * LONG}x]"]), None)
    assert found is None or found.lists.values.to_pylist() != [float("inf")]
