"""JSON lines: every value comes out as it is, whatever a member mixes, and every bad line is named."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.ingest.sources.reading import files, flatten_chunks, read
from trilith.ingest.sources.formats.jsonl import JsonLinesReader

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ingest.stream.source import Source


def jsonl_of(tmp_path: Path, *lines: object, **options: object) -> Source:
    path = tmp_path / "x.jsonl"
    texts = [line if isinstance(line, bytes) else json.dumps(line).encode() for line in lines]
    path.write_bytes(b"\n".join(texts) + b"\n")
    return files(path, JsonLinesReader(**options))  # type: ignore[arg-type]


def column(tmp_path: Path, *values: object) -> Any:
    (chunk,) = read(jsonl_of(tmp_path, *[{"a": value} for value in values], select=["a"]))
    assert chunk.rejected == []
    return chunk.columns["a"]


@pytest.mark.parametrize("select", [None, ["a"]])
def test_bad_line_is_reported_and_the_rest_are_kept(
    tmp_path: Path, select: list[str] | None
) -> None:
    deep = b"[" * 100_000
    good = {"a": 1}
    source = jsonl_of(
        tmp_path, good, b"{", [1], b'{"a": "\xff"}', deep, b'{"a": "x\\ud83d"}', b'{"a": "\\ude00"}',
        b'{"a": ' + b"9" * 5_000 + b"}", b"true", b'{"a": 1} {"a": 2}', b'{"a":', b"1}", good, select=select,
    )  # fmt: skip
    (chunk,) = read(source)
    assert [(r.offset, r.reason) for r in chunk.rejected] == [
        (1, "not JSON"),
        (2, "not a JSON object"),
        (3, "not UTF-8 text"),
        (4, "JSON that is nested too deeply (over 500 levels)"),
        (5, "half of a surrogate pair, which is no text"),
        (6, "half of a surrogate pair, which is no text"),
        (7, "a number of too many digits"),
        (8, "not a JSON object"),
        (9, "not JSON"),
        (10, "not JSON"),
        (11, "not JSON"),
    ]
    assert chunk.columns["a"].to_pylist() == [1, 1]


@pytest.mark.parametrize(
    ("values", "kind", "found"),
    [
        ([1, None, 2], pa.int64(), [1, None, 2]),
        ([1, 2.5], pa.float64(), [1.0, 2.5]),
        ([True, None], pa.bool_(), [True, None]),
        ([2**64 - 1, 1], pa.uint64(), [2**64 - 1, 1]),
        ([2**63, -1], pa.string(), [str(2**63), "-1"]),
        ([10**30, 1], pa.string(), [str(10**30), "1"]),
        ([2**53 + 1, 0.5, 3.0], pa.string(), [str(2**53 + 1), "0.5", "3"]),
        ([1, "A7", 2.0, True], pa.string(), ["1", "A7", "2", "true"]),
        ([[1, 2], None, [], [3]], pa.list_(pa.int64()), [[1, 2], None, [], [3]]),
        ([0.5, True], pa.string(), ["0.5", "true"]),
        ([[0.5], [True]], pa.list_(pa.string()), [["0.5"], ["true"]]),
        ([[1, "x", None], 7, None], pa.list_(pa.string()), [["1", "x", None], ["7"], None]),
        ([{"b": 1}, 7], pa.string(), ['{"b": 1}', "7"]),
        ([[[1], [2]]], pa.list_(pa.string()), [["[1]", "[2]"]]),
        ([None, None], pa.null(), [None, None]),
        (["2024-01-01", "2024-01-01T00:00:00Z"], pa.string(), None),
    ],
)
def test_member_with_mixed_types_loses_no_values(
    tmp_path: Path, values: list[object], kind: pa.DataType, found: list[object] | None
) -> None:
    made = column(tmp_path, *values)
    assert (made.type, made.to_pylist()) == (kind, values if found is None else found)


def test_python_style_nan_is_parsed_as_a_number(tmp_path: Path) -> None:
    found = column(tmp_path, float("nan"), 1.5, float("inf")).to_pylist()
    assert [str(value) for value in found] == ["nan", "1.5", "inf"]


def test_missing_selected_member_is_null(tmp_path: Path) -> None:
    records = [*[{"a": i} for i in range(5)], {"a": 5, "coupon": "c1"}]
    chunks = read(jsonl_of(tmp_path, *records, select=["a", "coupon"], chunk_rows=4))
    assert [c.columns["coupon"].to_pylist() for c in chunks] == [[None] * 4, [None, "c1"]]


def test_nested_members_have_dotted_names(tmp_path: Path) -> None:
    records = [
        {"user": {"id": 7, "home": {"city": "Ulm"}}},
        {"user": 8},
        {"user.id": 9},
        {"user": {"home.city": "Bonn"}},
        {"user": [{"id": 1}, {"id": 2}, {}]},
        {"user": {"id": None}},
    ]
    names = ["user.id", "user.home.city"]
    (chunk,) = read(jsonl_of(tmp_path, *records, select=names))
    assert chunk.columns["user.id"].to_pylist() == [[7], None, [9], None, [1, 2, None], None]
    assert chunk.columns["user.home.city"].to_pylist()[:4] == [["Ulm"], None, None, ["Bonn"]]
    (chunk,) = read(jsonl_of(tmp_path, *records[:4]))
    assert chunk.columns.schema.names == ["user.id", "user.home.city", "user"]


def test_values_that_do_not_match_the_declared_type_are_rejected(tmp_path: Path) -> None:
    types = {"i": "int", "n": "number", "b": "bool", "s": "string", "l": "ints"}
    good: list[object] = [
        {"i": 1, "n": 1, "b": True, "s": 1, "l": [1, "2"]},
        {"i": "-7", "n": "1e5", "b": "false", "s": "x", "l": 3},
        {"i": 2**64 - 1, "n": 0.5, "b": 0},
        {},
    ]
    bad: list[object] = [{"i": "x"}, {"i": 1.5}, {"n": "x"}, {"b": 2}, {"l": [1, "x"]}]
    (chunk,) = read(jsonl_of(tmp_path, *good, *bad, types=types))
    assert [(r.offset, r.reason) for r in chunk.rejected] == [
        (4, "i is not int, as source.columns says"),
        (5, "i is not int, as source.columns says"),
        (6, "n is not number, as source.columns says"),
        (7, "b is not bool, as source.columns says"),
        (8, "l is not ints, as source.columns says"),
    ]


_SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**70), 2**70),
    st.floats(allow_nan=False),
    st.text(max_size=4),
)
_VALUES = st.recursive(
    _SCALARS,
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=2), inner, max_size=3)
    ),
    max_leaves=6,
)


@given(st.lists(st.dictionaries(st.sampled_from("abc"), _VALUES), max_size=8), st.integers(1, 9))
@settings(
    max_examples=200,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
def test_values_do_not_depend_on_chunk_boundaries(
    tmp_path: Path, records: list[dict[str, object]], chunk_rows: int
) -> None:
    names = ["a", "b", "c.a"]
    whole, rejected = flatten_chunks(read(jsonl_of(tmp_path, *records, select=names)))
    parts, _ = flatten_chunks(
        read(jsonl_of(tmp_path, *records, select=names, chunk_rows=chunk_rows))
    )
    assert rejected == []
    assert len(whole) == len(records)
    for (_, first), (_, other) in zip(whole, parts, strict=True):
        assert {name: texts(value) for name, value in first.items()} == {
            name: texts(value) for name, value in other.items()
        }


def texts(value: object) -> list[str]:
    """The values that a member holds, as a CSV file would have them."""
    if value is None:
        return []
    if isinstance(value, list):
        return [text for item in value for text in texts(item)]
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return [str(value).lower() if isinstance(value, bool) else str(value)]
