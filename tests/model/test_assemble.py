"""Labels, weights, event times, and batches of them; rejected rows."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from trilith.model.assembly.assemble import BadRow, ExampleSpec, select_rows
from trilith.model.assembly.event_time import EventTimeSpec, OffsetClock
from trilith.model.errors import FeatureError
from trilith.model.features import Categorical, FeatureSpec, MultiValued, Numeric
from trilith.model.features.rows import InputRows
from trilith.model.labeling.labels import LabelSpec
from trilith.model.labeling.sample_weights import WeightSpec
from trilith.model.loss import LOSSES
from trilith.ps.stream import Span

HOUR_2014_10_21_00 = 1_413_849_600_000_000


def rows_of(column: Any) -> InputRows:
    return InputRows(pa.record_batch({"x": column}), np.empty(0, np.int64))


def labels(column: Any, rule: str | None = None) -> tuple[list[float], dict[int, str]]:
    rows = rows_of(column)
    found = LabelSpec("x", rule).extract(rows)
    assert found.dtype == np.float32
    return found.tolist(), {row: bad.reason for row, bad in rows.rejections.items()}


def test_plain_labels_are_zero_one_true_or_false() -> None:
    for column in (
        pa.array([1, -1]),
        pa.array(["+1", "-1"]),
        pa.array([b"1", b"0"]),
        pa.array([1, 0]),
        pa.array([1.0, 0.0]),
        pa.array([True, False]),
        pa.array(["1", "0"]),
        pa.array(["1.0", "false"]),
        pa.array([" True ", "FALSE"]),
    ):
        assert labels(column) == ([1.0, 0.0], {})


def test_invalid_labels_are_rejected_with_a_specific_reason() -> None:
    found, reasons = labels(pa.array(["1", "2", "yes", None, "nan", "", "NA"]))
    assert found == [1.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0]
    unknown = "label 'x' is not 0 and 1, -1 and 1, or true and false"
    missing = "label 'x' is missing"
    assert reasons == {1: unknown, 2: unknown, **dict.fromkeys([3, 4, 5, 6], missing)}
    assert sorted(labels(pa.array([0.5, float("nan"), -2.0]))[1]) == [0, 1, 2]


def test_label_rules_convert_values_to_labels() -> None:
    events = pa.array(["view", "purchase", " purchase ", "", None, "a, b", "Purchase"])
    for rule, expected in (
        ("== purchase", [0, 1, 1, 0, 0, 0, 0]),
        ('== "purchase"', [0, 1, 1, 0, 0, 0, 0]),
        ("!= view", [0, 1, 1, 0, 0, 1, 1]),
        ("in [purchase, 'a, b']", [0, 1, 1, 0, 0, 1, 0]),
        ("not  in [purchase, Purchase]", [1, 0, 0, 0, 0, 1, 0]),
    ):
        found, reasons = labels(events, rule)
        assert found == expected, rule
        assert reasons == dict.fromkeys([3, 4], "label 'x' is missing")
    # A missing value is one that a rule may name: who bought has a time of purchase.
    assert labels(events, '!= ""') == ([1, 1, 1, 0, 0, 1, 1], {})


def test_label_rules_compare_values_as_ids_in_any_column_type() -> None:
    for column in (pa.array(["True", "false"]), pa.array([True, False])):
        assert labels(column, "== true") == ([1.0, 0.0], {})
    mixed = pa.array(["3", "3.0", "x"])
    assert labels(mixed, "in [3, x]") == ([1.0, 1.0, 1.0], {})
    assert labels(mixed, "in [3, 4]")[0] == [1.0, 1.0, 0.0]
    assert labels(pa.array([b"x", b"\xff"]), "== x") == (
        [1.0, 0.0],
        {1: "label 'x' is bytes that are not UTF-8, an object, or a date beyond the year 9999"},
    )


def test_label_rules_convert_numbers_to_labels() -> None:
    ratings = pa.array(["3", "4", "5", "x", ""])
    assert labels(ratings, ">= 4")[0] == [0.0, 1.0, 1.0, 0.0, 0.0]
    assert sorted(labels(ratings, ">= 4")[1]) == [3, 4]
    integers = pa.array([1, 2, 3])
    for rule, expected in (
        ("> 2", [0, 0, 1]),
        ("<2", [1, 0, 0]),
        ("<= 2.0", [1, 1, 0]),
        ("==2e0", [0, 1, 0]),
        ("!= 2", [1, 0, 1]),
    ):
        assert labels(integers, rule) == (expected, {})


@pytest.mark.parametrize(
    "rule",
    [
        "four or more",
        "",
        "==",
        ">= x",
        "> [1, 2]",
        "in 3",
        "in []",
        "== a, b",
        "in [a,, b]",
        'in ["a]',
    ],
)
def test_invalid_label_rule_is_rejected_with_an_example(rule: str) -> None:
    with pytest.raises(FeatureError, match="is not a valid rule; use >=, <=, > or <"):
        LabelSpec("x", rule)


def event_times(column: Any, form: str = "auto") -> tuple[list[int], list[int]]:
    rows = rows_of(column)
    return EventTimeSpec("x", form).extract(rows).tolist(), sorted(rows.rejections)


def test_unix_timestamps_are_parsed_in_every_unit() -> None:
    for form, value in (
        ("s", 1_413_849_600),
        ("ms", 1_413_849_600_000),
        ("us", HOUR_2014_10_21_00),
        ("ns", HOUR_2014_10_21_00 * 1_000),
    ):
        for column in (
            pa.array([value]),
            pa.array([value], pa.uint64()),
            pa.array([str(value)]),
            pa.array([float(value)]),
            pa.array([str(float(value))]),
            pa.array([str(value).encode()]),
        ):
            assert event_times(column, form) == ([HOUR_2014_10_21_00], [])
            assert event_times(column) == ([HOUR_2014_10_21_00], [])
    assert event_times(pa.array(["1.5"]), "s") == ([1_500_000], [])
    assert event_times(pa.array([1_413_849_600_000.25])) == ([HOUR_2014_10_21_00 + 250], [])
    mixed = pa.array(["1", "x", None, "-1", "", "1e30", "nan", "9999999999999999999"])
    assert event_times(mixed, "s") == ([1_000_000, 0, 0, 0, 0, 0, 0, 0], [1, 2, 3, 4, 5, 6, 7])
    assert event_times(pa.array([1, 2**62, None, -1]), "s") == ([1_000_000, 0, 0, 0], [1, 2, 3])


def test_digit_strings_can_be_parsed_as_dates() -> None:
    assert event_times(pa.array([20141021, 20141021000000])) == ([HOUR_2014_10_21_00] * 2, [])
    assert event_times(pa.array(["20141021"])) == ([HOUR_2014_10_21_00], [])
    no_date = pa.array([20141321, 20140230])
    assert event_times(no_date) == ([20141321_000_000, 20140230_000_000], [])
    assert event_times(pa.array([20141021]), "s") == ([20141021_000_000], [])


def test_iso_times_default_to_utc() -> None:
    same = ["2014-10-21", "2014-10-21 00:00", "2014-10-21T00:00:00Z", "2014-10-21T02:00:00+02:00"]
    more = ["2014-10-21T00:00:00.000000", "2014-10-20T19:00:00-0500", "20141021T000000"]
    also = [
        "2014/10/21",
        "2014/10/21 00:00:00",
        "2014-10-21 0:00",
        "2014-10-21 00:00:00 UTC",
        "2014-10-21 00:00:00,000",
    ]
    mail = ["Tue, 21 Oct 2014 00:00:00 GMT", "21 Oct 2014 02:00:00 +0200", " 2014-10-21 "]
    texts = [*same, *more, *also, *mail]
    for form in ("iso", "auto", "s"):
        assert event_times(pa.array(texts), form) == ([HOUR_2014_10_21_00] * len(texts), [])
    fine = pa.array(["1970-01-01T00:00:01.123456789Z", "soon", None, "1969-01-01"])
    assert event_times(fine, "iso") == ([1_123_456, 0, 0, 0], [1, 2, 3])


def test_time_patterns_parse_strings_and_integers() -> None:
    for column in (pa.array([14102100]), pa.array(["14102100"]), pa.array([14102100.0])):
        assert event_times(column, "%y%m%d%H") == ([HOUR_2014_10_21_00], [])
    assert event_times(pa.array(["14102100", "141021001", "x", None]), "%y%m%d%H")[1] == [1, 2, 3]
    zoned = pa.array(["21/10/2014 02 +0200"])
    assert event_times(zoned, "%d/%m/%Y %H %z") == ([HOUR_2014_10_21_00], [])


def test_arrow_times_need_no_format() -> None:
    for kind in (pa.timestamp("s"), pa.timestamp("ns", "Europe/Paris"), pa.date32(), pa.date64()):
        column: Any = pa.array([HOUR_2014_10_21_00, None], pa.timestamp("us")).cast(kind)
        assert event_times(column, "s") == ([HOUR_2014_10_21_00, 0], [1])


@pytest.mark.parametrize("unit", ["s", "ms", "us", "ns"])
def test_out_of_range_timestamp_invalidates_only_its_record(unit: Any) -> None:
    words = pa.array([2**62, -(2**62), 2**63 - 1, 1])
    found, bad = event_times(words.cast(pa.timestamp(unit)))
    assert bad == [0, 1, 2]
    assert found[3] == {"s": 1_000_000, "ms": 1_000, "us": 1, "ns": 0}[unit]


def test_unknown_time_formats_and_non_time_columns_are_rejected() -> None:
    with pytest.raises(FeatureError, match="use auto, s, ms, us, ns, min, d, excel, iso"):
        EventTimeSpec("x", "minutes")
    for column in (pa.array([1.5]), pa.array([True]), pa.array([[1, 2]]), pa.array([{"a": 1}])):
        assert event_times(column, "iso") == ([0], [0])


SPEC = ExampleSpec(
    FeatureSpec(
        (Categorical("u", "u", 1), MultiValued("g", "g", 2, separator="|"), Numeric("n", "n"))
    ),
    LabelSpec("y"),
    EventTimeSpec("t"),
)
SPANS = (Span("p", 10, 20), Span("q", 0, 3))


def test_invalid_rows_are_reported_and_excluded_from_the_batch() -> None:
    columns = pa.record_batch(
        {
            "u": ["a", "b", "c", "d", "e"],
            "g": ["x", "x|y", "", "y|z|x", "z"],
            "n": ["1", "?", "3", "4", "5"],
            "y": ["0", "1", "1", "1", "maybe"],
        }
    )
    times = np.array([1, 2, 3, 4, 5], np.int64)
    assembled = SPEC.assemble(columns, times, SPANS)
    assert [(bad.row, bad.value) for bad in assembled.bad_rows] == [(1, "?"), (4, "maybe")]
    assert assembled.bad_rows[0] == BadRow(1, "feature 'n': 'n' is not a number", "?")
    batch = assembled.batch
    assert (batch.size, batch.spans) == (3, SPANS)
    assert batch.labels is not None
    assert batch.labels.tolist() == [0.0, 1.0, 1.0]
    assert batch.event_ts_us.tolist() == [1, 3, 4]
    assert batch.dense[:, 0].tolist() == [1.0, 3.0, 4.0]
    clean = SPEC.assemble(columns.take(pa.array([0, 2, 3])), batch.event_ts_us)
    assert not clean.bad_rows
    for name, column in clean.batch.columns.items():
        found = batch.columns[name]
        assert found.fids.tolist() == column.fids.tolist()
        assert (found.offsets is None) == (column.offsets is None)
        if found.offsets is not None and column.offsets is not None:
            assert found.offsets.tolist() == column.offsets.tolist()


def test_all_invalid_batch_is_empty_but_keeps_its_spans() -> None:
    columns = pa.record_batch({"u": ["a"], "g": [None], "n": ["x"], "y": ["1"]})
    assembled = SPEC.assemble(columns, np.zeros(1, np.int64), SPANS)
    assert assembled.batch.size == 0
    assert assembled.batch.spans == SPANS
    assert len(assembled.bad_rows) == 1


def test_stream_without_event_time_needs_no_time_column() -> None:
    assert SPEC.columns == ("u", "g", "n", "y", "t")
    untimed = ExampleSpec(SPEC.features, SPEC.label, OffsetClock(start_us=7, step_us=10))
    assert untimed.columns == ("u", "g", "n", "y")
    assert OffsetClock(start_us=7, step_us=10).event_times_us(np.array([3])).tolist() == [37]


def test_select_keeps_the_requested_order() -> None:
    columns = pa.record_batch(
        {"u": [1, 2, 3], "g": ["a|b", "", "c"], "n": [1, 2, 3], "y": [0, 1, 0], "t": [1, 2, 3]}
    )
    batch = SPEC.assemble(columns, np.arange(3, dtype=np.int64)).batch
    picked = select_rows(batch, np.array([2, 0], np.int64))
    assert picked.dense[:, 0].tolist() == [3.0, 1.0]
    assert picked.columns["g"].offsets is not None
    assert picked.columns["g"].offsets.tolist() == [0, 1, 3]
    everything = batch.columns["g"].fids.tolist()
    assert picked.columns["g"].fids.tolist() == [everything[2], everything[0], everything[1]]


def test_weights_are_parsed_like_other_numbers() -> None:
    for column in (pa.array([2, 0]), pa.array(["2.0", " 0 "]), pa.array([2.0, 0.0])):
        rows = rows_of(column)
        assert WeightSpec("x").extract(rows).tolist() == [2.0, 0.0]
        assert not rows.rejections
    rows = rows_of(pa.array(["1.5", "", "-1", "inf", "heavy", "1000001", "true"]))
    assert WeightSpec("x").extract(rows).tolist() == [1.5, 0, 0, 0, 0, 1_000_001, 1]
    unusable = "weight 'x' is not a finite, non-negative number"
    assert {row: bad.reason for row, bad in rows.rejections.items()} == {
        1: "weight 'x' is missing",
        **dict.fromkeys([2, 3, 4], unusable),
    }


def test_weights_stay_with_their_examples() -> None:
    spec = replace(SPEC, weight=WeightSpec("w"))
    assert spec.columns == ("u", "g", "n", "y", "w", "t")
    columns = pa.record_batch(
        {"u": [1, 2, 3], "g": ["a", "", "c"], "n": [1, 2, 3], "y": [0, 1, 0], "w": [5, None, 7]}
    )
    assembled = spec.assemble(columns, np.arange(3, dtype=np.int64))
    assert [bad.row for bad in assembled.bad_rows] == [1]
    batch = assembled.batch
    assert batch.weights is not None
    assert batch.weights.tolist() == [5.0, 7.0]
    part = batch.slice(slice(1, 2), ())
    assert part.weights is not None
    assert part.weights.tolist() == [7.0]


def numbers(column: Any, loss: str) -> tuple[list[float], dict[int, str]]:
    rows = rows_of(column)
    found = LabelSpec("x", loss=LOSSES[loss]).extract(rows)
    assert found.dtype == np.float32
    return found.tolist(), {row: bad.reason for row, bad in rows.rejections.items()}


def test_numeric_labels_are_validated_against_the_loss() -> None:
    column = pa.array(["2.5", "-1", "two", "", None, "nan", "inf", "1e16", "0"])
    reasons = {
        2: "label 'x' is not a finite number",
        **dict.fromkeys([3, 4, 5], "label 'x' is missing"),
        6: "label 'x' is not a finite number",
        7: "label 'x' is beyond 1e+15",
    }
    assert numbers(column, "squared") == ([2.5, -1.0, *[0.0] * 7], reasons)
    for loss in ("poisson", "weighted_logistic"):
        negative = {
            1: f"label 'x' is negative, which {loss} loss cannot use",
            7: "label 'x' is beyond 1e+12",
        }
        assert numbers(column, loss) == ([2.5, *[0.0] * 8], reasons | negative)


def test_positive_label_rule_and_regression_loss_are_mutually_exclusive() -> None:
    with pytest.raises(FeatureError, match="poisson loss needs numeric labels; remove positive_if"):
        LabelSpec("x", "> 3", LOSSES["poisson"])
