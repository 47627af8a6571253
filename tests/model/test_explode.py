"""Lists become examples as a plain loop over records would make them, whatever carries the lists."""

from __future__ import annotations

from collections import Counter
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilith.model.assembly.explode import ExplodeSpec
from trilith.model.errors import FeatureError

SPEC = ExplodeSpec(
    {"item": "shown", "price": "prices"},
    repeated=("user",),
    separator="|",
    position="place",
    max_items=7,
)
LABELS = {
    "positive_in": "clicked",
    "positive_at": "clicked_at",
    "label_after": "-",
}


class Record(NamedTuple):
    user: str
    shown: list[int]
    prices: list[int]
    chosen: list[int]  # places


@st.composite
def records(draw: st.DrawFn) -> Record:
    """Most are well made; in some the lists do not fit together."""
    shown = draw(st.lists(st.integers(0, 30), max_size=8, unique=True))
    prices = [10 * item for item in shown]
    flaw = draw(st.sampled_from(["none"] * 5 + ["no prices", "a price too many", "odd place"]))
    if flaw == "no prices":
        prices = []
    elif flaw == "a price too many":
        prices.append(3)
    chosen = draw(st.lists(st.sampled_from(range(len(shown))), unique=True)) if shown else []
    if flaw == "odd place":
        chosen.append(len(shown) + 2)
    return Record(draw(st.sampled_from("abc")), shown, prices, chosen)


def usable(record: Record) -> bool:
    n = len(record.shown)
    fits = len(record.prices) in (0, n) and all(place < n for place in record.chosen)
    return 0 < n <= SPEC.max_items and fits


def reference(log: list[Record]) -> list[dict[str, Any]]:
    return [
        {
            "item": str(item),
            "price": str(record.prices[place]) if record.prices else None,
            "label": str(int(place in record.chosen)),
            "user": record.user,
            "place": place,
        }
        for record in log
        if usable(record)
        for place, item in enumerate(record.shown)
    ]


def items_at(record: Record, places: list[int]) -> list[int]:
    return [record.shown[place] if place < len(record.shown) else 99 for place in places]


def encode_lists(lists: list[list[Any]], carrier: str) -> pa.Array[Any]:
    if carrier == "text":
        return pa.array(["|".join(map(str, values)) or None for values in lists], pa.string())
    if carrier == "closed text":
        return pa.array(["".join(f"{value}|" for value in values) for values in lists], pa.string())
    if carrier == "texts":
        return pa.array(
            [[str(value) for value in values] for values in lists], pa.list_(pa.string())
        )
    kind = (
        pa.string() if any(isinstance(v, str) for values in lists for v in values) else pa.int64()
    )
    return pa.array([values or None for values in lists], pa.large_list(kind))


@given(
    st.lists(records(), max_size=8),
    st.sampled_from(["text", "closed text", "texts", "lists"]),
    st.sampled_from(["text", "closed text", "texts", "lists"]),
    st.sampled_from([*LABELS]),
)
def test_explode_matches_a_reference_loop_for_every_column_type(
    log: list[Record], items: str, others: str, label: str
) -> None:
    shown: list[list[Any]] = [record.shown for record in log]
    if label == "label_after":
        log = [r._replace(chosen=[p for p in r.chosen if p < len(r.shown)]) for r in log]
        shown = [
            [f"{item}-{int(place in r.chosen)}" for place, item in enumerate(r.shown)] for r in log
        ]
    columns = pa.RecordBatch.from_pydict(
        {
            "user": pa.array([record.user for record in log], pa.string()),
            "shown": encode_lists(shown, items),
            "prices": encode_lists([record.prices for record in log], others),
            "clicked": encode_lists([items_at(record, record.chosen) for record in log], others),
            "clicked_at": encode_lists([record.chosen for record in log], others),
        }
    )
    spec = ExplodeSpec(**{**_fields(SPEC), label: LABELS[label]})
    found = spec.explode(columns)
    rows = [
        {name: row[name] if name == "place" else _text(row[name]) for name in row}
        for row in found.columns.to_pylist()
    ]
    assert rows == reference(log)
    assert set(found.rejections) == {i for i, record in enumerate(log) if not usable(record)}
    sizes = Counter(found.records.tolist())
    assert [sizes[i] for i in range(len(log))] == [
        len(record.shown) if usable(record) else 0 for record in log
    ]
    if items in ("texts", "lists"):
        assert spec.sizes(columns).tolist() == [
            len(record.shown) if 0 < len(record.shown) <= spec.max_items else 1 for record in log
        ]


def _fields(spec: ExplodeSpec) -> dict[str, Any]:
    return {name: getattr(spec, name) for name in spec.__slots__}


def _text(value: Any) -> str | None:
    return None if value is None else str(value)


def exploded(spec: ExplodeSpec, **columns: Any) -> tuple[list[dict[str, Any]], dict[int, str]]:
    found = spec.explode(pa.RecordBatch.from_pydict(columns))
    return found.columns.to_pylist(), {row: why.reason for row, why in found.rejections.items()}


def test_news_log_with_label_suffixes_on_items_is_exploded() -> None:
    """As MIND has them: pairs between blanks, of which there may be too many."""
    spec = ExplodeSpec({"news": "impressions"}, separator=" ", label_after="-")
    rows, reasons = exploded(spec, impressions=["N55-0 A-1-1", " N2-0  N3-1 ", "", None, "N9"])
    assert [(row["news"], row["label"]) for row in rows] == [
        ("N55", "0"), ("A-1", "1"), ("N2", "0"), ("N3", "1"), (None, None),
    ]  # fmt: skip
    assert reasons == dict.fromkeys((2, 3), "explode: 'impressions' holds no items")


def test_every_encoding_of_no_click_is_recognized() -> None:
    inside = ExplodeSpec({"item": "shown"}, positive_in="clicked")
    shown = [["a", "b"]] * 3
    rows, reasons = exploded(inside, shown=shown, clicked=pa.array([[], None, [None]]))
    assert [row["label"] for row in rows] == [0] * 6
    at = ExplodeSpec({"item": "shown"}, positive_at="clicked")
    rows, more = exploded(at, shown=shown, clicked=pa.array([None, -1, 1]))
    assert [row["label"] for row in rows] == [0, 0, 0, 0, 0, 1]
    from_one = ExplodeSpec({"item": "shown"}, positive_at="clicked", first_place=1)
    rows, most = exploded(from_one, shown=shown, clicked=pa.array([0.0, 1.0, float("nan")]))
    assert [row["label"] for row in rows] == [0, 0, 1, 0, 0, 0]
    assert reasons == more == most == {}


def test_clicked_item_shown_twice_gives_two_positive_examples() -> None:
    spec = ExplodeSpec({"item": "shown"}, positive_in="clicked")
    rows, _ = exploded(spec, shown=[["a", "b", "a"]], clicked=["a"])
    assert [(row["item"], row["label"]) for row in rows] == [("a", 1), ("b", 0), ("a", 1)]


def test_ids_match_across_column_types() -> None:
    spec = ExplodeSpec({"item": "shown"}, positive_in="clicked", separator=",")
    rows, reasons = exploded(spec, shown=["1,2", "3,x"], clicked=[[2], [3]])
    assert [row["label"] for row in rows] == [0, 1, 1, 0]
    assert not reasons


def test_each_kind_of_invalid_record_has_one_rejection_reason() -> None:
    spec = ExplodeSpec({"item": "shown", "price": "prices"}, positive_in="clicked", max_items=3)
    _, reasons = exploded(
        spec,
        shown=[[], ["a"] * 4, ["a", "b"], ["a", "b"], ["a"]],
        prices=[[1], [1], [1], [1, 2], [1]],
        clicked=[["a"], ["a"], ["a"], ["c", "a"], ["a"]],
    )
    assert reasons == {
        0: "explode: 'shown' holds no items",
        1: "explode: 'shown' holds over 3 items",
        2: "explode: 'prices' has another number of values than 'shown'",
        3: "explode: 'clicked' has an item that 'shown' lacks",
    }


def test_non_text_value_rejects_only_its_record() -> None:
    spec = ExplodeSpec({"item": "shown"}, positive_in="clicked", separator="|")
    shown = pa.array([b"a|b", b"\xff|b", b"a|b", b"c"], pa.binary())
    clicked = pa.array([[b"a"], [b"b"], [b"b", b"\xff"], None], pa.list_(pa.binary()))
    rows, reasons = exploded(spec, shown=shown, clicked=clicked)
    assert [(row["item"], row["label"]) for row in rows] == [("a", 1), ("b", 0), ("c", 0)]
    assert [reasons[row].startswith("explode: ") for row in (1, 2)] == [True, True]
    assert spec.sizes(pa.RecordBatch.from_pydict({"shown": shown})).tolist() == [2, 1, 2, 1]


def test_missing_value_marker_gives_an_empty_list() -> None:
    spec = ExplodeSpec({"item": "shown"}, positive_in="clicked", separator="|")
    rows, reasons = exploded(spec, shown=["a|b", "NULL", " "], clicked=["NULL", "", "a"])
    assert [row["label"] for row in rows] == [0, 0]
    assert set(reasons.values()) == {"explode: 'shown' holds no items"}


def test_record_strings_are_not_copied_per_item() -> None:
    spec = ExplodeSpec({"item": "shown"}, repeated=("page",))
    n = 10_000
    columns = pa.RecordBatch.from_pydict({"shown": [list(range(n))], "page": ["x" * n]})
    found = spec.explode(columns)
    assert found.columns.num_rows == n
    assert found.columns.nbytes < 20 * n
    np.testing.assert_array_equal(found.records, np.zeros(n))


def test_invalid_explode_spec_is_rejected() -> None:
    for fields, words in (
        ({"lists": {}}, "no list"),
        ({"separator": ""}, "empty"),
        ({"positive_in": "a", "positive_at": "b"}, "set only one"),
        ({"lists": {"label": "labels"}, "positive_in": "a"}, "would be created twice"),
        ({"position": "item"}, "would be created twice"),
    ):
        with pytest.raises(FeatureError, match=words):
            ExplodeSpec(**{"lists": {"item": "shown"}, **fields})  # type: ignore[arg-type]
    with pytest.raises(FeatureError, match="'shown' is missing; the data has other"):
        exploded(ExplodeSpec({"item": "shown"}), other=[1])
