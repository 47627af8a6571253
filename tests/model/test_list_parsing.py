"""Lists that programs write into a single cell mean the values that they hold, in training and in requests."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilith.model.assembly.explode import ExplodeSpec
from trilith.model.columns.list_parsing import parse_bracketed_list
from trilith.model.features import FeatureSpec, MultiValued

if TYPE_CHECKING:
    from trilith.model.features.spec import Extracted

TAGS = ["light", "on sale"]


def extracted(column: Any, separator: str | None = ",") -> Extracted:
    """The ids of a column of tags."""
    spec = FeatureSpec((MultiValued("tags", "tags", 1, separator),))
    batch = pa.RecordBatch.from_pydict({"tags": column})
    return spec.extract(batch, np.zeros(len(column), np.int64))


def ids(column: Any, separator: str | None = ",") -> list[int]:
    """The ids of a column of which no row is rejected."""
    found = extracted(column, separator)
    assert not found.rejections
    fids: list[int] = found.columns["tags"].fids.tolist()
    return fids


@pytest.mark.parametrize(
    "text",
    [
        *(str(TAGS), json.dumps(TAGS), str(tuple(TAGS)), str(np.array(TAGS)), repr(np.array(TAGS))),
        *(str(list(np.array(TAGS))), str(dict.fromkeys(TAGS).keys())[10:-1]),
        *(
            '{light,"on sale"}',
            "{light,on sale}",
            "[light, on sale]",
            "light, on sale",
            " light ,on sale",
        ),
    ],
)
def test_list_in_a_cell_and_list_in_a_request_give_the_same_ids(text: str) -> None:
    assert ids(pa.array([text])) == ids(pa.array([TAGS]), None)


@pytest.mark.parametrize(
    "text", ["[1, 2]", "[1 2]", "[1. 2.]", "{1,2}", "(1, 2)", "[np.int64(1), 2.0]"]
)
def test_numbers_in_a_list_get_the_same_ids_as_scalar_numbers(text: str) -> None:
    assert ids(pa.array([text])) == ids(pa.array([[1, 2]]), None)


@pytest.mark.parametrize(
    "text", ["[]", "{}", "()", "set()", "[None]", "[nan]", "array([], dtype=object)"]
)
def test_an_empty_list_has_no_ids(text: str) -> None:
    assert ids(pa.array([text])) == []


@pytest.mark.parametrize(
    "text", ["[HD] film", "(none)", "(5)", "[sale]|[new]", "a [b]", "{x} of {y}", "5", "New York"]
)
def test_non_list_string_is_left_unchanged(text: str) -> None:
    assert parse_bracketed_list(text, None) == (text,)
    assert ids(pa.array([text]), None) == ids(pa.array([text, "x"]), None)[:1]


@pytest.mark.parametrize(
    "text", ["['light', 'on sa", "['a' 'b' ... 'z']", "[1, 2, ..., 9]", '{"a": 1, "b": 2}']
)
def test_truncated_list_rejects_its_record(text: str) -> None:
    found = extracted(pa.array(["light", text, None]))
    [(row, rejection)] = found.rejections.items()
    assert (row, rejection.problem) == (1, "is a list that was cut short, or an object")


@given(
    st.lists(
        st.text(st.characters(codec="utf-8"), min_size=1).filter(lambda text: text != "..."),
        min_size=1,
    )
)
def test_json_and_python_string_lists_round_trip(texts: list[str]) -> None:
    for written in (json.dumps(texts), json.dumps(texts, ensure_ascii=False), str(texts)):
        assert parse_bracketed_list(written, None) == texts


def test_explode_accepts_lists_encoded_as_strings() -> None:
    spec = ExplodeSpec({"item": "shown"}, separator=",", positive_in="clicked")
    shown = [str(TAGS), json.dumps(TAGS), "{light,on sale}", "light, on sale"]
    batch = pa.RecordBatch.from_pydict(
        {"shown": shown, "clicked": ["['light']", "light", "{light}", " light"]}
    )
    found = spec.explode(batch)
    assert not found.rejections
    assert found.columns.to_pydict() == {"item": TAGS * 4, "label": [1, 0] * 4}


@pytest.mark.parametrize(
    "text",
    ["{[1]}", "[[1j]]", "[[b'\\xff']]", "[datetime.date(2024, 13, 1)]", "[datetime.date(,)]"],
)
def test_brackets_around_invalid_values_are_one_value(text: str) -> None:
    assert parse_bracketed_list(text, None) == (text,)


def test_a_truncated_nested_list_is_malformed() -> None:
    assert parse_bracketed_list("[[1, ..., 9]]", None) is None


def test_only_unquoted_null_words_in_a_nested_list_are_missing() -> None:
    assert parse_bracketed_list("[['nan bread', nan], [null]]", None) == ["nan bread", None, None]
