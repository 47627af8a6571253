"""trilith.Model with the column types, indexes and rows of pandas."""

from __future__ import annotations

import datetime as dt
import uuid

import joblib
import numpy as np
import pandas as pd
import polars as pl
import pytest

import trilith
from trilith import Model

pytestmark = pytest.mark.system

ROWS = 600
ITEM = pd.Series(np.random.default_rng(0).integers(0, 6, ROWS))
CLICKS = pd.DataFrame({"user": np.arange(ROWS) % 7, "item": ITEM, "y": ITEM % 2 == 0})
TIMES = pd.date_range("2024-01-01", periods=ROWS, freq="min", tz="Europe/Berlin")
# Each of these columns determines the label.
COLUMNS = {
    "nullable": ("categorical", ITEM.astype("Int64")),
    "string": ("categorical", ITEM.astype("string")),
    "category": ("categorical", ITEM.astype("category")),
    "float category": ("categorical", (ITEM + 0.5).astype("category")),
    "cut": ("categorical", pd.cut(ITEM, 6)),
    "period": ("categorical", pd.Series(pd.PeriodIndex.from_ordinals(ITEM, freq="M"))),
    "mixed": ("categorical", ITEM.map(lambda item: item if item % 3 else f"s{item}")),
    "huge": ("categorical", ITEM.map(lambda item: int(item) - 2**70)),
    "uuid": ("categorical", ITEM.map(lambda item: uuid.UUID(int=int(item)))),
    "time of day": ("categorical", ITEM.map(dt.time)),
    "duration": ("numeric", pd.to_timedelta(ITEM % 2, "ms")),
    "list": ("multi_valued", ITEM.map(lambda item: [item, item + 2])),
    "set": ("multi_valued", ITEM.map(lambda item: {item, item + 2})),
    "vector": ("vector", ITEM.map(lambda item: np.array([item % 2, 0.1], np.float32))),
}


def kinds(model):
    return {feature["name"]: feature["kind"] for feature in model.settings["features"]}


@pytest.mark.parametrize("name", COLUMNS)
def test_column_with_nulls_is_read_the_same_from_tables_and_rows(name):
    kind, column = COLUMNS[name]
    data = CLICKS.assign(item=column.mask(column.index % 20 == 1))
    model = Model(label="y", passes=3).fit(data)
    predictions = model.predict(data)
    assert kinds(model)["item"] == kind
    assert np.mean((predictions > 0.5) == data.y) > 0.9
    for rows in (data[:4].to_dict("records"), [row for _, row in data[:4].iterrows()]):
        assert [model.predict_one(row) for row in rows] == pytest.approx(predictions[:4], abs=1e-6)


def test_uuids_are_listed_as_strings():
    items = COLUMNS["uuid"][1]
    ids = Model(label="y").fit(CLICKS.assign(item=items)).embeddings("item")["id"]
    assert ids.to_pylist() == sorted(map(str, set(items)))


def test_empty_input_gives_empty_predictions():
    model = Model(label="y").fit(CLICKS)
    assert model.predict(CLICKS[:0]).shape == model.predict([]).shape == (0,)


def test_128_bit_integers_of_polars_are_ids():
    data = pl.from_pandas(CLICKS).with_columns(pl.col("item").cast(pl.Int128))
    assert Model(label="y").fit(data).digest() == Model(label="y").fit(CLICKS).digest()


def test_integer_column_names_also_work_in_records():
    data = CLICKS.set_axis([0, 1, 2], axis=1)
    model = Model(label=2).fit(data)
    assert model.predict_one(data.iloc[0]) == pytest.approx(model.predict(data)[0], abs=1e-6)


def test_the_index_can_hold_the_time_in_any_order():
    expected = Model(label="y", time="ts").fit(CLICKS.assign(ts=TIMES))
    data = CLICKS.set_index(TIMES.rename("ts")).sample(frac=1, random_state=0)
    assert Model(label="y", time="ts").fit(data).digest() == expected.digest()


def test_ids_that_pandas_converted_to_floats_stay_ids():
    data = CLICKS.assign(item=ITEM.mask(ITEM == 5))
    assert kinds(Model(label="y").fit(data))["item"] == "categorical"
    model = Model(label="y", features={"item": "categorical"}).fit(data)
    assert model.embeddings("item")["id"].to_pylist() == [0, 1, 2, 3, 4]


def test_timestamp_is_not_a_feature_by_default():
    with pytest.warns(trilith.DataWarning, match="pass time='ts'"):
        model = Model(label="y").fit(CLICKS.assign(ts=TIMES))
    assert list(kinds(model)) == ["user", "item"]


def test_y_may_be_a_column_of_the_data_or_a_frame():
    expected = Model(label="y").fit(CLICKS).digest()
    assert Model().fit(CLICKS[["user", "item"]], CLICKS[["y"]]).digest() == expected
    assert Model().fit(CLICKS, CLICKS.y).digest() == expected
    with pytest.raises(trilith.SpecError, match="pass label='y' to Model"):
        Model().fit(CLICKS, "y")


def test_weight_accepts_a_plain_column_name():
    data = CLICKS.assign(w=1 + ITEM)
    expected = Model(label="y", weight={"column": "w"}).fit(data).digest()
    assert Model(label="y", weight="w").fit(data).digest() == expected


def test_model_learns_from_a_small_numeric_table():
    x = np.random.default_rng(0).normal(size=2_000)
    data = pd.DataFrame({"x": x, "y": 100 + 30 * x})
    for kind in ("logistic", "fm"):
        errors = Model(kind, label="y", loss="squared").fit(data).predict(data) - data.y
        assert np.sqrt(np.mean(errors**2)) < 10  # predicting the mean gives 30


def test_table_without_features_is_reported():
    with pytest.raises(trilith.SpecError, match="no column to use as a feature"):
        Model(label="y").fit(CLICKS.set_index(["user", "item"]))


def half(price):
    return price / 2


def test_the_kind_of_a_computed_column_is_not_guessed():
    computed = {"half": {"function": half, "of": {"item": "number"}}}
    with pytest.raises(trilith.SpecError, match="half is computed"):
        Model(label="y", features=["user", "half"], computed=computed).fit(CLICKS)


def test_model_saved_with_joblib_can_resume_training(tmp_path):
    model = Model(label="y").fit(CLICKS[:300])
    joblib.dump(model, tmp_path / "model")
    loaded = joblib.load(tmp_path / "model", mmap_mode="r")
    assert loaded.partial_fit(CLICKS[300:]).digest() == model.partial_fit(CLICKS[300:]).digest()


def test_a_job_trains_on_a_data_frame_as_a_model_does():
    data = CLICKS.assign(ts=TIMES)[::-1]
    model = Model(label="y", time="ts").fit(data)
    job = trilith.Job(model.settings)
    job.train(data)
    assert job.model.digest() == model.digest()
