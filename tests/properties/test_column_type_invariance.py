"""Laws of values: CSV, JSON, Parquet, Arrow and requests of both forms give one id, number, time, label."""

from __future__ import annotations

import csv
import io
import json
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
from hypothesis import given
from hypothesis import strategies as st

from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.columns.values import unify_types
from trilith.model.features import Bucketised, Categorical, FeatureSpec, MultiValued, Numeric
from trilith.model.features.rows import InputRows
from trilith.model.labeling.labels import LabelSpec
from trilith.serving.predict.inputs import input_fields
from trilith.serving.predict.query import QueryRules, read_query
from trilith.serving.requests import packed_request, row_wise_request

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.model.columns.arrow import Column

    Carrier = Callable[[Sequence[Any]], Column]

SPEC = FeatureSpec(
    (
        Categorical("id", "x", 1),
        MultiValued("ids", "x", 2, separator="|"),
        Bucketised("bucket", "x", 3, buckets="log2"),
        Numeric("number", "x", missing=0.5),
    )
)
IDS = FeatureSpec(SPEC.features[:2])


class Meaning(NamedTuple):
    """What features make of a column; None where they reject a row."""

    ids: list[int | None]
    lists: list[list[int] | None]
    buckets: list[int | None]
    numbers: list[float | None]


def extracted_values(column: Column) -> Meaning:
    """The meaning of a column, each feature by itself."""
    batch = pa.record_batch({"x": column})
    parts: list[list[Any]] = []
    for feature in SPEC.features:
        found = FeatureSpec((feature,)).extract(batch, np.zeros(len(batch), np.int64))
        if isinstance(feature, Numeric):
            values: list[Any] = found.dense[:, 0].tolist()
        else:
            fids = found.columns[feature.name]
            values = fids.fids.tolist()
            if fids.offsets is not None:
                ends = fids.offsets.tolist()
                values = [values[b:e] for b, e in pairwise(ends)]
        parts.append([None if i in found.rejections else v for i, v in enumerate(values)])
    return Meaning(*parts)


def _table(column: Any) -> pa.Table:
    return pa.table({"x": column, "y": pa.array([0] * len(column))})


def _read_csv(text: str) -> Column:
    kinds = pyarrow.csv.ConvertOptions(
        column_types={"x": pa.string()}, strings_can_be_null=False, include_columns=["x"]
    )
    table = pyarrow.csv.read_csv(io.BytesIO(text.encode()), convert_options=kinds)
    return _concat_chunks(table["x"])


def _concat_chunks(chunked: Any) -> Column:
    column: Column = pa.concat_arrays(chunked.chunks)
    return column


def csv_by_python(values: Sequence[Any]) -> Column:
    """A CSV as Python's csv module writes it: True, 12.0, and nothing for None."""
    out = io.StringIO()
    csv.writer(out, lineterminator="\n").writerows([("x", "y"), *((v, 0) for v in values)])
    return _read_csv(out.getvalue())


def csv_by_arrow(values: Sequence[Any]) -> Column:
    """A CSV as Arrow writes it: true, 12."""
    out = io.BytesIO()
    pyarrow.csv.write_csv(_table(typed(values)), out)
    return _read_csv(out.getvalue().decode())


def json_lines(values: Sequence[Any]) -> Column:
    """JSON, one value after another, joined as a reader joins chunks of different types."""
    read = [json.loads(json.dumps(v, default=str)) for v in values]
    joined: Column = pa.concat_arrays(unify_types([_one(v) for v in read]))
    return joined


def _one(value: Any) -> Column:
    if isinstance(value, int) and not isinstance(value, bool) and not -(2**63) <= value < 2**63:
        value = str(value)
    return typed([value])


def typed(values: Sequence[Any]) -> Column:
    """An Arrow column of the type that Arrow finds."""
    column: Column = pa.array(values)
    return column


def parquet(values: Sequence[Any]) -> Column:
    """A column that was in a Parquet file."""
    out = io.BytesIO()
    pq.write_table(_table(typed(values)), out)
    return _concat_chunks(pq.read_table(io.BytesIO(out.getvalue()))["x"])


def dictionary(values: Sequence[Any]) -> Column:
    """A dictionary-encoded column."""
    column: Column = typed(values).dictionary_encode()
    return column


def as_text_and_bytes(values: Sequence[Any]) -> Column:
    """The texts of a CSV as bytes."""
    column: Column = csv_by_python(values).cast(pa.binary())
    return column


CARRIERS: tuple[Carrier, ...] = (
    csv_by_python,
    csv_by_arrow,
    json_lines,
    parquet,
    dictionary,
    as_text_and_bytes,
)
RULES = QueryRules(input_fields(SPEC), 1_000)


def requests(values: Sequence[Any]) -> list[Column]:
    """The column in a packed request, and in one by name."""
    found: list[Column] = []
    for request in (
        packed_request({}, {"x": list(values)}),
        row_wise_request({}, [{"x": value} for value in values]),
    ):
        query = read_query(request, RULES, 0)
        sent = "x" in query.candidates.schema.names  # what no candidate has is not sent
        found.append(query.candidates.column("x") if sent else pa.nulls(len(values)))
    return found


def _nullable_lists(values: st.SearchStrategy[Any]) -> st.SearchStrategy[list[Any]]:
    """Lists of values of one type, some of them missing, and one that is not."""
    some = st.lists(st.one_of(values, st.none()), min_size=1, max_size=8)
    return st.tuples(some, values).map(lambda both: [*both[0], both[1]])


WORDS = st.text(st.characters(codec="utf-8", exclude_characters="\r\n\0"), min_size=1, max_size=8)
# Not so small or large that programs differ in whether they print an exponent.
PLAIN_FLOATS = st.floats(1e-3, 1e15) | st.floats(-1e15, -1e-3)
COLUMNS = st.one_of(
    _nullable_lists(st.integers(-(2**63), 2**63 - 1)),
    _nullable_lists(st.integers(0, 100)),
    _nullable_lists(st.integers(-100, 100).map(float)),
    _nullable_lists(PLAIN_FLOATS),
    _nullable_lists(st.booleans()),
    _nullable_lists(WORDS),
    _nullable_lists(st.dates(date(1971, 1, 1), date(2100, 1, 1))),
    _nullable_lists(st.integers(-999, 999).map(Decimal)),
)


@given(COLUMNS)
def test_ids_and_numbers_are_the_same_for_every_column_type(values: list[Any]) -> None:
    expected = extracted_values(typed(values))
    for carrier in CARRIERS:
        assert extracted_values(carrier(values)) == expected, carrier.__name__
    for column in requests(values):
        assert extracted_values(column) == expected


@given(st.lists(st.floats(), min_size=1))
def test_number_is_parsed_identically_in_any_notation(values: list[float]) -> None:
    expected = extracted_values(typed(values))
    for column in (*(carrier(values) for carrier in CARRIERS), *requests(values)):
        assert extracted_values(column)[2:] == expected[2:]


@given(st.lists(st.one_of(st.none(), st.integers(), st.floats(), st.booleans(), WORDS), min_size=1))
def test_values_in_a_mixed_type_column_are_parsed_as_if_alone(values: list[Any]) -> None:
    alone = [extracted_values(_one(value)) for value in values]
    expected = Meaning(*([part[0] for part in parts] for parts in zip(*alone, strict=True)))
    for column in (csv_by_python(values), json_lines(values), *requests(values)):
        assert extracted_values(column) == expected


@given(st.lists(st.one_of(st.none(), st.lists(st.sampled_from(["a", "b", "7", "é"]))), min_size=1))
def test_list_is_equivalent_to_a_delimited_string(values: list[list[str] | None]) -> None:
    texts = [None if value is None else "|".join(value) for value in values]
    expected = extracted_values(pa.array(values, pa.list_(pa.string()))).lists
    for column in (csv_by_python(texts), pa.array(texts, pa.string()), *requests(values)):
        assert extracted_values(column).lists == expected


def _times(column: Column) -> list[int]:
    rows = InputRows(pa.record_batch({"x": column}), np.zeros(0, np.int64))
    found: list[int] = EventTimeSpec("x").extract(rows).tolist()
    assert not rows.rejections
    return found


@given(st.lists(st.integers(10**8, 4 * 10**9), min_size=1), st.sampled_from([0, 123_000, 123_456]))
def test_time_is_parsed_identically_in_every_format(seconds: list[int], part_us: int) -> None:
    expected = [second * 1_000_000 + part_us for second in seconds]
    times = [datetime.fromtimestamp(second, UTC).replace(microsecond=part_us) for second in seconds]
    naive = [moment.replace(tzinfo=None) for moment in times]
    exact: list[Column] = [
        pa.array(times),
        pa.array(naive),
        pa.array([moment.isoformat() for moment in times]),
        pa.array([str(moment) for moment in naive]),
        pa.array([f"{moment} UTC" for moment in naive]),
        csv_by_python(times),
        csv_by_arrow(naive),
        json_lines(times),
        parquet(times),
        dictionary(naive),
        pa.array([time_us * 1_000 for time_us in expected]),
        pa.array([str(time_us * 1_000) for time_us in expected]),
        pa.array([time_us / 1e6 for time_us in expected]),
        pa.array([str(time_us / 1e6) for time_us in expected]),
    ]
    if min(seconds) > 10**8:  # in 1973 microseconds begin to have 15 digits
        exact += [pa.array(expected), pa.array([str(time_us) for time_us in expected])]
    for column in exact:
        assert _times(column) == expected, column.type


@given(st.lists(st.booleans(), min_size=1))
def test_label_is_parsed_identically_in_every_format(clicked: list[bool]) -> None:
    expected = [float(click) for click in clicked]
    for yes, no in ((1, 0), (1, -1), (1.0, 0.0), (True, False), ("1", "-1"), ("TRUE", "False")):
        values = [yes if click else no for click in clicked]
        for carrier in CARRIERS:
            rows = InputRows(pa.record_batch({"x": carrier(values)}), np.zeros(0, np.int64))
            assert LabelSpec("x").extract(rows).tolist() == expected
            assert not rows.rejections
