"""The features that trilith.Model infers, and its warnings about them."""

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

import trilith
from tests.api.clicks import BEGIN_S, IDS, clicks, model_of
from trilith.tools.init.draft import draft_job
from trilith.tools.init.drafter import Options

pytestmark = pytest.mark.system

ROWS = 2_000
LOG = clicks(ROWS).drop_columns(["tags", "slate"]).to_pydict()
USUAL = {"user": "categorical", "item": "categorical", "price": "numeric"}
ITEM = np.array([int(item[5:]) for item in LOG["item"]])
NOISE = np.random.default_rng(1).integers(0, 90, ROWS)
TIMES = np.array(LOG["ts"], "M8[s]")


def kinds(model):
    return {feature["name"]: feature["kind"] for feature in model.settings["features"]}


def warns(pattern):
    return pytest.warns(trilith.DataWarning, match=pattern)


def test_tables_files_and_init_infer_the_same_feature_kinds(tmp_path):
    genres = [f"g{item % 3}|g{item % 7}" for item in ITEM]
    table = pa.table(LOG | {"x1": 1.0 * ITEM, "age": NOISE, "genres": genres})
    expected = USUAL | {"x1": "categorical", "age": "categorical", "genres": "multi_valued"}
    expected |= {"x1_number": "numeric", "age_number": "numeric"}
    files = [str(tmp_path / "a.parquet"), str(tmp_path / "a.csv")]
    pq.write_table(table, files[0])
    pyarrow.csv.write_csv(table, files[1])
    for data in (table, *files):
        with warns("inferred as"):
            assert kinds(model_of(features=None).fit(data)) == expected
    # The data of a Model may be the start of a stream, but init needs evidence for a quantity.
    del expected["x1_number"], expected["age_number"]
    for file in files:
        drafted = draft_job(file, Options(label="click")).features
        assert {feature.entry["name"]: feature.entry["kind"] for feature in drafted} == expected


def test_numbers_stored_as_strings_are_ids_with_a_warning():
    with warns("x: treated as categorical, but.*`features`"):
        model = model_of(features=None).fit(LOG | {"x": (NOISE / 7).astype(str)})
    assert kinds(model)["x"] == "categorical"


def test_all_null_float_column_stays_numeric():
    assert kinds(model_of(features=None).fit(LOG | {"x": np.nan * NOISE}))["x"] == "numeric"


@pytest.mark.parametrize("features", [None, {"user": "categorical", "x": "numeric"}])
def test_a_warm_start_reads_integers_as_the_earlier_model_did(features, tmp_path):
    data = {"user": LOG["user"], "x": 1.0 * NOISE, "y": LOG["click"]}
    earlier = trilith.Model(label="y", features=features).fit(data)
    earlier.save(tmp_path / "a")
    model = trilith.Model(label="y", init_from={"store": str(tmp_path / "a/store")}).fit(data)
    assert kinds(model) == kinds(earlier)


def test_feature_without_an_explicit_kind_gets_it_from_the_column_type():
    with warns("age: treated as categorical"):
        model = model_of(features={"item": {}, "age": {"ttl": "1d"}}).fit(LOG | {"age": NOISE})
    assert kinds(model)["age"] == "categorical"


@pytest.mark.parametrize("keys", [{"known_at": "x"}, {"statistics": {"mean": ["x"]}}], ids=str)
def test_column_used_by_another_setting_is_not_a_feature(keys):
    assert kinds(model_of(features=None, **keys).fit(LOG | {"x": LOG["ts"]})) == USUAL


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("__index_level_0__", np.arange(ROWS)),
        ("Unnamed: 0", np.arange(ROWS)),
        ("propensity", NOISE / 100),
        ("x", TIMES.astype(str)),
        ("x", TIMES.astype("M8[D]")),
        ("created_at", LOG["ts"]),
    ],
)
def test_index_propensity_and_time_columns_are_not_features(name, values):
    with warns(f"{name} is not used"):
        assert kinds(model_of(features=None).fit(LOG | {name: values})) == USUAL


def test_ids_in_the_timestamp_range_are_kept():
    assert "author" in kinds(model_of(features=None).fit(LOG | {"author": BEGIN_S + ITEM}))


def train_on_records(records, features=None):
    model = model_of(features=features)
    for record in records:
        model.learn_one(record)
    return model


@pytest.mark.parametrize("price", [{"price": 20}, {"price": None}, {}], ids=str)
def test_first_record_does_not_freeze_the_features(price):
    first = {"user": 1, "item": "a", "ts": BEGIN_S, "click": 0} | price
    records = [first, first, *pa.table(LOG)[:50].to_pylist()]
    assert train_on_records(records).digest() == train_on_records(records, USUAL).digest()


def test_data_that_contradicts_frozen_features_is_reported_once():
    record = {"user": 1, "x": 2, "ts": BEGIN_S, "click": 0}
    model = train_on_records([record] * 1_000)
    with warns("x has fractions"):
        model.partial_fit([record | {"x": 2.5}])
    with warns("ignored, such as 'z'"):
        model.learn_one(record | {"z": 1})
    model.learn_one(record | {"x": 2.5, "z": 1})
    assert model.metrics["examples"] == 1_003


@pytest.mark.parametrize("ids", [ITEM + 2.0**60, (ITEM + 2**25).astype(np.float32)])
def test_ids_rounded_by_float_conversion_are_reported(ids, tmp_path):
    table, model = (
        pa.table(LOG | {"item": ids}),
        model_of(features=dict.fromkeys(IDS, "categorical")),
    )
    pq.write_table(table, tmp_path / "a.parquet")
    for call, data in (
        (model.fit, tmp_path / "a.parquet"),
        (model.fit, table),
        (model.predict, table),
        (model.learn_one, table.to_pylist()[0] | {"item": 2.0**60}),
    ):
        with warns("item has floats too large"):
            call(data)


def test_a_recommender_takes_its_catalog_and_its_events_as_separate_tables():
    model = trilith.Model("recommender", features=["price"])
    model.fit({"item": [1, 2, 3], "price": [1.5, 2.5, 99.5], "title": ["a", "b", "c"]})
    model.partial_fit({"user": [1, 1, 2], "item": [1, 3, 2]})
    found = model.recommend(k=5, where={"price": trilith.Between(at_least=50)})
    assert [*map(str, found.items)] == ["3"]
    with pytest.raises(trilith.SourceSpecError, match="no column user"):
        model.partial_fit({"visitor": [1, 2], "item": [1, 1], "price": [1.5, 1.5]})
    with pytest.raises(trilith.SourceSpecError, match="no column price"):
        model.partial_fit({"user": [1], "item": [1], "prices": [1.5]})
