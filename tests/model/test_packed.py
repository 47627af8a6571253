"""Statistics keep their bits in a packed column, and can be read by name and by other models."""

import numpy as np
import pyarrow as pa
import pytest

from trilith.ingest.arrow import concat_batches
from trilith.ingest.sources.nested.stored_columns import ColumnSelector, column_names
from trilith.model.columns.packed import (
    pack_column,
    packed_column_name,
    packed_statistic_names,
    unpack_column,
    unpack_columns,
)
from trilith.model.features import Categorical, FeatureSpec
from trilith.model.features.statistic import CounterKey, Statistic
from trilith.model.features.statistics import Statistics

KEY = CounterKey(("item",))
A, B, C = (Statistic(KEY, "count", "view", window_s) for window_s in (60, 600, 3_600))
NAN = np.nan


def logged(inputs, values, **others):
    packed = {
        packed_column_name([statistic.name for statistic in inputs]): pack_column(
            np.array(values, np.float32)
        )
    }
    return pa.record_batch({"item": [1] * len(values), **packed, **others})


def extracted(inputs, *batches):
    statistics = Statistics((KEY,), inputs, ("click",), (60, 600, 3_600))
    spec = FeatureSpec((Categorical("item", "item", 1), *inputs), enrichers=(statistics,))
    records = concat_batches(
        list(map(ColumnSelector([*spec.columns, *spec.logged_column_names]), batches))
    )
    return spec.extract(records, np.zeros(records.num_rows, np.int64))


def test_values_keep_their_bits_through_slices_and_nulls():
    values = np.random.default_rng(0).integers(0, 1 << 32, (9, 3), np.uint32).view(np.float32)
    rows = pa.array([8, None, 2, 3, None, 0])
    found, is_valid = unpack_column(pack_column(values).take(rows).slice(1), 3)
    assert is_valid.tolist() == [False, True, True, False, True]
    assert found.tobytes() == values[[2, 3, 0]].tobytes()


def test_model_reads_its_statistics_from_any_packed_layout_or_named_columns():
    released = pa.record_batch({"item": [1], B.name: [7.0], C.name: [8.0]})
    batches = logged([A, B], [[1, 2]]), logged([C, A], [[3, 4]]), released, logged([C], [[5]])
    found = extracted((A, B), *batches)
    assert not found.rejections
    np.testing.assert_array_equal(found.dense, [[1, 2], [4, NAN], [NAN, 7], [NAN, NAN]])


def test_model_reads_its_own_packed_statistics_column_and_not_another_models():
    other = {packed_column_name([B.name, C.name]): pack_column(np.array([[8, 9]], np.float32))}
    assert extracted((A, B), logged([A, B], [[1, 2]], **other)).dense.tolist() == [[1, 2]]


def test_column_selector_maps_all_statistics_to_one_packed_column():
    records = logged([A, B], [[1, 2]], other=[0])
    name = records.schema.names[1]
    assert ColumnSelector(["item", name, A.name, B.name])(records).schema.names == ["item", name]


def test_a_statistic_can_be_selected_and_listed_by_name():
    records = concat_batches([logged([A, B], [[1, 2]]), logged([B], [[3]]), logged([C], [[4]])])
    assert ColumnSelector([B.name])(records).to_pydict() == {B.name: [2, 3, None]}
    assert set(column_names(records.schema)) == {"item", A.name, B.name, C.name}
    assert unpack_columns(records).to_pylist()[1] == {
        "item": 1,
        A.name: None,
        B.name: 3,
        C.name: None,
    }


@pytest.mark.parametrize("value", [b"short", np.float32([1, np.inf]).tobytes(), "eight ch", 3])
def test_a_damaged_value_is_rejected(value):
    found = extracted(
        (A, B),
        pa.record_batch({"item": [1, 1], packed_column_name([A.name, B.name]): [None, value]}),
    )
    assert {row: rejection.reason for row, rejection in found.rejections.items()} == {
        1: "statistics: the packed column lacks a finite number for some statistic"
    }


@pytest.mark.parametrize("name", ["item", "statistics as served ", "statistics as served [1]"])
def test_ordinary_column_names_have_no_packed_members(name):
    assert packed_statistic_names(name) == ()
