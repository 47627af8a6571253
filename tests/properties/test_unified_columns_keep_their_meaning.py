"""Laws of unified columns: one type, the same lengths, the same canonical texts."""

from __future__ import annotations

from datetime import UTC, date, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from hypothesis import given
from hypothesis import strategies as st

from trilith.model.columns.arrow import as_lists, is_list
from trilith.model.columns.values import as_strings, unify_types

if TYPE_CHECKING:
    from trilith.model.columns.arrow import Column

_TIMES = st.integers(0, 2**32 * 10**6).map(lambda us: datetime.fromtimestamp(us / 1e6, UTC))


def _columns(values: st.SearchStrategy[Any], *kinds: pa.DataType) -> st.SearchStrategy[Column]:
    lists = st.lists(st.one_of(st.none(), values), max_size=5)
    return st.builds(lambda found, kind: pa.array(found, kind), lists, st.sampled_from(kinds))


_SCALARS = st.one_of(
    _columns(st.integers(-100, 100), pa.int8(), pa.int64(), pa.float32(), pa.float64()),
    _columns(st.integers(-(2**63), 2**63 - 1), pa.int64()),
    _columns(st.integers(0, 2**64 - 1), pa.uint64()),
    _columns(st.floats(), pa.float64()),
    _columns(st.booleans(), pa.bool_()),
    _columns(st.text(max_size=5), pa.string(), pa.large_string(), pa.string_view()),
    _columns(st.binary(max_size=3), pa.binary(), pa.large_binary()),
    _columns(st.decimals(-999, 999, places=2), pa.decimal128(6, 2)),
    _columns(st.integers(0, 2**90).map(Decimal), pa.decimal128(38, 0)),
    _columns(st.dates(date(1971, 1, 1), date(2100, 1, 1)), pa.date32(), pa.date64()),
    _columns(_TIMES, pa.timestamp("us"), pa.timestamp("us", "Europe/Paris")),
    _columns(_TIMES.map(lambda t: t.replace(microsecond=0)), pa.timestamp("s"), pa.timestamp("ns")),
    _columns(st.integers(-(2**63), 2**63 - 1), pa.int64()).map(
        lambda c: c.cast(pa.timestamp("us"))
    ),
    _columns(st.text(max_size=3), pa.string()).map(lambda c: c.dictionary_encode()),
    st.integers(0, 3).map(pa.nulls),
)
_COLUMNS = st.one_of(
    _SCALARS,
    _columns(st.lists(st.integers(0, 5)), pa.list_(pa.int64()), pa.large_list(pa.int8())),
    _columns(st.lists(st.text(max_size=3)), pa.list_(pa.string())),
)


def value_texts(column: Column) -> list[list[str]]:
    """By row, the texts of its values, without null and the empty text."""
    lists = as_lists(column)
    found, _ = as_strings(lists.values)
    whole: list[str | None] = found.to_pylist()
    return [
        [text for text in whole[begin:end] if text]
        for begin, end in zip(lists.offsets, lists.offsets[1:], strict=False)
    ]


@given(st.lists(_COLUMNS, max_size=4))
def test_unifying_column_types_preserves_values(columns: list[Column]) -> None:
    joined = unify_types(columns)
    assert len({column.type for column in joined}) <= 1
    assert [len(column) for column in joined] == [len(column) for column in columns]
    for before, after in zip(columns, joined, strict=True):
        assert value_texts(after) == value_texts(before)


@given(st.lists(_SCALARS, min_size=1, max_size=4))
def test_values_without_a_string_form_stay_invalid_after_unification(columns: list[Column]) -> None:
    def unusable(column: Column) -> list[bool]:
        mask = as_strings(column)[1]
        return [False] * len(column) if mask is None else mask.tolist()

    joined = unify_types(columns)
    assert [unusable(column) for column in joined] == [unusable(column) for column in columns]


def test_columns_of_one_type_are_not_copied() -> None:
    columns: list[Column] = [pa.array(np.arange(3)), pa.array(np.arange(2))]
    assert all(a is b for a, b in zip(unify_types(columns), columns, strict=True))


def test_scalar_among_lists_becomes_a_single_element_list() -> None:
    joined = unify_types([pa.array([["a", "b"], None]), pa.array(["c", None]), pa.array([7])])
    assert [column.to_pylist() for column in joined] == [[["a", "b"], []], [["c"], []], [["7"]]]
    assert all(is_list(column.type) for column in joined)
