"""Features: the fids and floats of good values, the reasons of bad ones, and what is refused."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest

from trilith.model.columns.computed import ComputedColumn, add_computed_columns
from trilith.model.columns.missing import MissingStrings
from trilith.model.errors import FeatureError
from trilith.model.features import (
    Bucketised,
    Categorical,
    Cross,
    DayOfWeek,
    Feature,
    FeatureSpec,
    HourOfDay,
    MultiValued,
    Numeric,
)
from trilith.model.fids import make_fid

if TYPE_CHECKING:
    from trilith.model.features.numeric import Transform
    from trilith.model.features.spec import Extracted


def extract(feature: Feature, column: Any, ts_us: int = 0) -> Extracted:
    batch = pa.record_batch({"x": column})
    return FeatureSpec((feature,)).extract(batch, np.full(len(batch), ts_us, np.int64))


def reasons(extracted: Extracted) -> dict[int, str]:
    return {row: rejection.reason for row, rejection in extracted.rejections.items()}


def fids(feature: Feature, column: Any, ts_us: int = 0) -> list[int]:
    extracted = extract(feature, column, ts_us)
    assert not extracted.rejections
    found: list[int] = extracted.columns[feature.name].fids.tolist()
    return found


def test_numeric_feature_is_transformed_and_standardized() -> None:
    column = pa.array([0, 3, None])
    plain = extract(Numeric("n", "x", mean=1.0, scale=2.0, missing=1.0), column)
    assert plain.dense[:, 0].tolist() == [-0.5, 1.0, 0.0]
    logged = extract(Numeric("n", "x", "log1p", missing=0.0), column)
    np.testing.assert_allclose(logged.dense[:, 0], [0, math.log(4), 0], rtol=1e-6)
    signed = extract(Numeric("n", "x", "signed_log1p"), pa.array([-3.0]))
    np.testing.assert_allclose(signed.dense[:, 0], [-math.log(4)], rtol=1e-6)
    root = extract(Numeric("n", "x", "sqrt"), pa.array(["9"]))
    assert root.dense[:, 0].tolist() == [3.0]


def test_numeric_feature_reports_why_a_row_is_invalid() -> None:
    column = pa.array(["1", "abc", "nan", "-inf", "", " 2 ", "-1", "1e300", "NA"])
    extracted = extract(Numeric("n", "x", "log1p"), column)
    missing = "feature 'n': 'x' is missing and has no default"
    assert reasons(extracted) == {
        1: "feature 'n': 'x' is not a number",
        2: missing,
        3: "feature 'n': 'x' is infinite",
        4: missing,
        6: "feature 'n': 'x' is a number that the transform cannot take; signed_log1p takes it",
        8: missing,
    }
    assert not extracted.dense[list(extracted.rejections)].any()


def test_number_that_would_corrupt_gradients_rejects_its_row() -> None:
    extracted = extract(Numeric("n", "x"), pa.array([1e38, 1.0, -1e13, 1e12, 1e300]))
    large = "feature 'n': 'x' is beyond 1e+12; scale it, or use log1p"
    assert reasons(extracted) == dict.fromkeys([0, 2, 4], large)
    assert not extract(Numeric("n", "x", scale=1e30), pa.array([1e38])).rejections


@pytest.mark.parametrize("transform", ["log1p", "sqrt"])
def test_learned_scale_preserves_the_order_of_all_finite_numbers(transform: Transform) -> None:
    column = pa.array([-1e300, -3.0, -2.0, -1.0, -0.9995, -0.9, -0.5, 0.0, 3.0, 1e300])
    extracted = extract(Numeric("n", "x", transform, normalised=True), column)
    found = extracted.dense[:, 0]
    assert not extracted.rejections
    assert np.isfinite(found).all()
    assert (np.diff(found) > 0).all()
    assert found[8] == np.float32(math.log(4) if transform == "log1p" else math.sqrt(3))


def test_nan_and_null_are_missing() -> None:
    for column in (pa.array([math.nan, None, 1.0]), pa.array(["NaN", None, "1"])):
        extracted = extract(Numeric("n", "x", missing=5.0), column)
        assert not extracted.rejections
        assert extracted.dense[:, 0].tolist() == [5.0, 5.0, 1.0]


@pytest.mark.parametrize(
    ("text", "number"),
    [
        *[
            (" 12 ", 12),
            ("1e3", 1_000),
            ("+5", 5),
            ("\u0663", 3),
            ("\uff11\uff12", 12),
            ("\u22125", -5),
        ],
        *[
            ("1,234.5", 1_234.5),
            ("1.234,5", 1_234.5),
            ("$3.50", 3.5),
            ("-$5", -5),
            ("3.50 \u20ac", 3.5),
        ],
        *[("12%", 0.12), ("-3.5 %", -0.035)],
    ],
)
def test_human_formatted_numbers_are_parsed(text: str, number: float) -> None:
    column = pa.array(["7", text, "8"])
    extracted = extract(Numeric("n", "x"), column)
    assert not extracted.rejections
    assert extracted.dense[:, 0].tolist() == [7, np.float32(number), 8]


@pytest.mark.parametrize("text", ["1,234", "12,5", "(5)", "1 234", "1,234,567", "5-"])
def test_ambiguous_number_rejects_its_row_with_a_format_hint(text: str) -> None:
    found = reasons(extract(Numeric("n", "x"), pa.array(["7", text])))
    assert found.keys() == {1}
    assert "is a number with two readings, such as 1,234 or (5); write 1234" in found[1]


@pytest.mark.parametrize(
    "text", ["5\u00b2", "\u00bd", "5-10", "2026-03-02", "0x1F", "<5", "$", "%", "1e"]
)
def test_non_numeric_string_is_rejected(text: str) -> None:
    found = reasons(extract(Numeric("n", "x"), pa.array(["7", text])))
    assert found == {1: "feature 'n': 'x' is not a number"}


def test_boolean_in_any_spelling_is_parsed_as_a_number() -> None:
    for column in (pa.array([True, False]), pa.array(["True", "false"])):
        assert extract(Numeric("n", "x"), column).dense[:, 0].tolist() == [1.0, 0.0]


def test_buckets_include_their_lower_boundary() -> None:
    feature = Bucketised("b", "x", 3, boundaries=(0.0, 10.0))
    column = pa.array([-1.0, 0.0, 9.9, 10.0, None])
    assert fids(feature, column) == [make_fid(3, i) for i in (0, 1, 1, 2, None)]


def test_criteo_buckets_of_small_and_large_numbers_do_not_collide() -> None:
    feature = Bucketised("b", "x", 3, buckets="criteo")
    values = [-2, 0, 1, 2, 3, 100]
    expected = [-2, 0, 1, 2, 4, int(math.log(100) ** 2) + 3]
    assert fids(feature, pa.array(values)) == [make_fid(3, i) for i in expected]


def test_log2_buckets_keep_the_sign() -> None:
    feature = Bucketised("b", "x", 3, buckets="log2")
    values = [0, 1, 2, 3, 7, -3, 1e18]
    assert fids(feature, pa.array(values)) == [make_fid(3, i) for i in (0, 1, 1, 2, 3, -2, 59)]


def test_bucketized_feature_rejects_non_numeric_values() -> None:
    feature = Bucketised("b", "x", 3, buckets="log2")
    extracted = extract(feature, pa.array(["x", "inf", "", "4"]))
    assert sorted(extracted.rejections) == [0, 1]
    assert extracted.columns["b"].fids[2:].tolist() == [make_fid(3, None), make_fid(3, 2)]


def test_multi_valued_feature_drops_empty_values_and_keeps_duplicates() -> None:
    split = MultiValued("m", "x", 2, separator="|")
    from_text = extract(split, pa.array(["a|b", "", None, "|b||b"])).columns["m"]
    lists = pa.array([["a", "b"], [], None, [None, "b", "", "b"]])
    from_lists = extract(split, lists).columns["m"]
    fixed = extract(split, pa.array([["a", "b"], None], pa.list_(pa.string(), 2))).columns["m"]
    expected = [make_fid(2, t) for t in ("a", "b", "b", "b")]
    for column in (from_text, from_lists):
        assert column.fids.tolist() == expected
        assert column.offsets is not None
        assert column.offsets.tolist() == [0, 2, 2, 2, 4]
    assert fixed.offsets is not None
    assert fixed.offsets.tolist() == [0, 2, 2]
    integers = extract(split, pa.array([[1, None], [2]])).columns["m"]
    assert integers.fids.tolist() == [make_fid(2, 1), make_fid(2, 2)]
    nothing = extract(split, pa.nulls(3)).columns["m"]
    assert nothing.offsets is not None
    assert nothing.offsets.tolist() == [0, 0, 0, 0]


def test_multi_valued_feature_wraps_scalars_and_splits_strings_in_lists() -> None:
    for column in (
        pa.array(["a|b", "c"]),
        pa.array([["a", "b"], ["c"]]),
        pa.array([["a|b"], ["c"]]),
    ):
        found = extract(MultiValued("m", "x", 2, separator="|"), column).columns["m"]
        assert found.fids.tolist() == [make_fid(2, t) for t in ("a", "b", "c")]
        assert found.offsets is not None
        assert found.offsets.tolist() == [0, 2, 3]
    assert fids(MultiValued("m", "x", 2), pa.array([7, None])) == [make_fid(2, 7)]
    assert fids(MultiValued("m", "x", 2), pa.array(["a|b"])) == [make_fid(2, "a|b")]


def test_single_valued_feature_unwraps_one_value_and_rejects_several() -> None:
    several = pa.array([["a"], ["a", "b"], [], None])
    extracted = extract(Categorical("c", "x", 1), several)
    assert reasons(extracted) == {
        1: "feature 'c': 'x' holds several values where one is needed; a multi_valued feature takes them"
    }
    expected = [make_fid(1, "a"), make_fid(1, None), make_fid(1, None)]
    assert extracted.columns["c"].fids[[0, 2, 3]].tolist() == expected
    assert extract(Numeric("n", "x"), pa.array([[2.5]])).dense.tolist() == [[2.5]]


def test_key_value_list_error_suggests_selecting_a_key() -> None:
    entries = [{"key": "page", "value": "/a"}, {"key": "price", "value": "3"}]
    for column in (pa.array([entries]), pa.array([[str(entry) for entry in entries]])):
        found = reasons(extract(Categorical("c", "x", 1), column))
        assert (
            "several objects where one value is needed; name a key or member of theirs, as x.NAME"
            in found[0]
        )
    batch = pa.record_batch({"sent.value": [["/a", "3"]]})
    spec = FeatureSpec((Categorical("c", "sent.value", 1),))
    found = reasons(spec.extract(batch, np.zeros(1, np.int64)))
    assert "of a list of key and value name the key, as sent.KEY" in found[0]


def test_undecodable_bytes_reject_their_row() -> None:
    column = pa.array([b"a", b"\xff", None])
    for feature in (Categorical("c", "x", 1), MultiValued("c", "x", 1)):
        extracted = extract(feature, column)
        assert reasons(extracted) == {
            1: "feature 'c': 'x' is bytes that are not UTF-8, an object, or a date beyond the year 9999"
        }
        assert extracted.columns["c"].fids[0] == make_fid(1, "a")


def test_missing_value_markers_are_configurable() -> None:
    column = pa.array(["NA", "null", "-1", "7", "-1.0"])
    numbers = pa.array([-1, 7])
    features = (Categorical("c", "x", 1), Numeric("n", "x", missing=0.5))
    usual = FeatureSpec(features[:1]).extract(pa.record_batch({"x": column}), np.zeros(5, np.int64))
    assert usual.columns["c"].fids.tolist() == [make_fid(1, v) for v in ("NA", None, -1, 7, -1)]
    chosen = FeatureSpec(features, MissingStrings(("NA", "-1", "null"), ()))
    for given, expected in (
        (column, [None, None, None, 7, None]),
        (numbers, [None, 7]),
        (numbers.cast(pa.float64()), [None, 7]),
    ):
        found = chosen.extract(pa.record_batch({"x": given}), np.zeros(len(given), np.int64))
        assert not found.rejections
        assert found.columns["c"].fids.tolist() == [make_fid(1, value) for value in expected]
        assert found.dense[:, 0].tolist() == [0.5 if v is None else v for v in expected]
    assert chosen.fingerprint() != FeatureSpec(features).fingerprint()


def test_time_features_start_the_week_on_monday_and_apply_the_offset() -> None:
    monday_23h = 1_704_150_000_000_000  # 2024-01-01 23:00 UTC
    assert fids(HourOfDay("h", 1), pa.array([1]), monday_23h) == [make_fid(1, 23)]
    assert fids(DayOfWeek("d", 1), pa.array([1]), monday_23h) == [make_fid(1, 0)]
    assert fids(HourOfDay("h", 1, 2.0), pa.array([1]), monday_23h) == [make_fid(1, 1)]
    assert fids(DayOfWeek("d", 1, 2.0), pa.array([1]), monday_23h) == [make_fid(1, 1)]


def test_crosses_depend_on_the_order_and_on_every_member() -> None:
    a, b = Categorical("a", "a", 1), Categorical("b", "b", 2)
    spec = FeatureSpec((a, b, Cross("ab", ("a", "b"), 3), Cross("ba", ("b", "a"), 3)))
    batch = pa.record_batch({"a": [1, 1, 2, 1], "b": [1, 2, 1, 1]})
    columns = spec.extract(batch, np.zeros(4, np.int64)).columns
    ab, ba = columns["ab"].fids.tolist(), columns["ba"].fids.tolist()
    assert len(set(ab)) == 3
    assert ab[0] == ab[3]
    assert not set(ab) & set(ba)
    assert {f >> 48 for f in ab} == {3}


def test_a_cross_has_an_id_for_each_value_of_a_multi_valued_member() -> None:
    spec = FeatureSpec(
        (
            Categorical("u", "u", 1),
            MultiValued("g", "g", 2, separator="|"),
            Cross("ug", ("g", "u"), 3, pooling="mean"),
        )
    )
    batch = pa.record_batch({"u": [1, 2, 3], "g": ["a|b", "", "a"]})
    column = spec.extract(batch, np.zeros(3, np.int64)).columns["ug"]
    assert column.offsets is not None
    assert column.offsets.tolist() == [0, 2, 2, 3]
    assert len(set(column.fids.tolist())) == 3
    assert [f.pooling for f in spec.layout.fields] == [None, "sqrtn", "mean"]


def test_missing_column_is_reported_by_name() -> None:
    with pytest.raises(FeatureError, match=r"feature 'c': column 'y' is missing; the data has x"):
        extract(Categorical("c", "y", 1), pa.array([1]))


def test_invalid_feature_specs_are_rejected() -> None:
    a = Categorical("a", "x", 1)
    rejected: list[tuple[str, Any]] = [
        ("two features", lambda: FeatureSpec((a, Categorical("a", "y", 2)))),
        ("belongs to one table", lambda: FeatureSpec((a, Categorical("b", "y", 1, "other")))),
        ("unknown feature 'b'", lambda: FeatureSpec((a, Cross("c", ("a", "b"), 3)))),
        (
            "which is a numeric feature",
            lambda: FeatureSpec((a, Numeric("n", "n"), Cross("c", ("a", "n"), 3))),
        ),
        ("at least one feature", lambda: FeatureSpec(())),
        ("two or more", lambda: Cross("c", ("a", "a"), 3)),
        ("outside 0..65535", lambda: Categorical("a", "x", 65536)),
        ("unknown transform 'log'", lambda: Numeric("n", "x", "log")),  # type: ignore[arg-type]
        ("scale 0.0", lambda: Numeric("n", "x", scale=0.0)),
        ("out of range after the log1p", lambda: Numeric("n", "x", "log1p", missing=-1.0)),
        ("exactly one of boundaries and buckets", lambda: Bucketised("b", "x", 1)),
        ("strictly increasing", lambda: Bucketised("b", "x", 1, boundaries=(1.0, 1.0))),
        ("separator is empty", lambda: MultiValued("m", "x", 1, separator="")),
        ("between -24 and 24", lambda: HourOfDay("h", 1, 30.0)),
    ]
    for message, make in rejected:
        with pytest.raises(FeatureError, match=message):
            make()


def test_the_fingerprint_changes_with_any_setting_and_only_then() -> None:
    def spec(slot: int = 1, scale: float = 1.0) -> FeatureSpec:
        return FeatureSpec((Categorical("a", "x", slot), Numeric("n", "y", scale=scale)))

    assert spec().fingerprint() == spec().fingerprint()
    assert len({spec().fingerprint(), spec(2).fingerprint(), spec(1, 2.0).fingerprint()}) == 3


def test_feature_spec_lists_its_columns_tables_and_slots() -> None:
    spec = FeatureSpec(
        (
            Categorical("a", "x", 1, "small"),
            Numeric("n", "y"),
            Bucketised("b", "y", 2, buckets="log2"),
            HourOfDay("h", 3, table="small"),
        )
    )
    assert spec.columns == ("x", "y")
    assert spec.tables == {"small": ("a", "h"), "embedding": ("b",)}
    assert spec.slots == {1: "small", 2: "embedding", 3: "small"}
    assert spec.dense_width == 1


def test_computed_column_gets_a_shared_string_per_row_without_copies() -> None:
    given: list[list[str]] = []

    def joined(prices: np.ndarray, texts: list[str]) -> list[float]:
        given.append(texts)
        return [price + len(text) for price, text in zip(prices, texts, strict=True)]

    column = ComputedColumn("joined", joined, {"price": "number", "text": "text"})
    batch = pa.RecordBatch.from_pydict({"price": [1.0, 2.0, 3.0]})
    shared = pa.RecordBatch.from_pydict({"text": ["x" * 1_000]})
    found, _ = add_computed_columns([column], batch, shared)
    assert found.column("joined").to_pylist() == [1_001.0, 1_002.0, 1_003.0]
    assert len({id(text) for text in given[0]}) == 1
