"""The features that trilith.Model infers, and its warnings about them."""

from operator import itemgetter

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


def varied_columns():
    """Return a table's label, and the values and expected kinds of its other columns."""
    rng = np.random.default_rng(2)
    shop, level, age = rng.integers(40, size=(3, ROWS))
    count = rng.lognormal(2, 1.5, ROWS).astype(int)
    logits = rng.normal(size=40)[shop] + age / 10 - 2
    columns = {
        "shop": (shop, ["categorical"]),
        "whole_floats": (1.0 * shop, ["categorical"]),
        "noise": (level, ["categorical"]),
        "age": (age, ["numeric"]),
        "count": (count, ["numeric"]),
        "hashed": (rng.integers(2**40, size=40)[shop], ["categorical"]),
        "seller_id": (1.0 * age, ["categorical"]),
        "flag": (1.0 * (shop % 2), ["categorical"]),
        "price": (rng.lognormal(2, 2, ROWS), ["numeric"]),
        "quoted": ((level / 7).astype(str), ["numeric"]),
        "power": ([f"{value} kW" for value in age], ["numeric"]),
        "gaps": (np.where(shop == 0, "?", age.astype(str)), ["numeric"]),
        "rooms": (np.where(age > 30, "many", (age % 5).astype(str)), ["categorical"]),
        "genres": ([f"g{value % 3}|g{value % 7}" for value in shop], ["multi_valued"]),
        "title": ([f"a w{a} w{b}" for a, b in zip(shop, level, strict=True)], ["multi_valued"]),
        "printed": ([f"[{value:.3f}, 0.5]" for value in rng.random(ROWS)], ["vector"]),
    }
    return 1 * (rng.logistic(size=ROWS) < logits), columns


def write(table, path):
    (pq.write_table if path.suffix == ".parquet" else pyarrow.csv.write_csv)(table, path)
    return str(path)


def features_of(model):
    return model.settings["features"]


def drafted_features(file, **options):
    return [feature.entry for feature in draft_job(file, Options(label="y", **options)).features]


def comparable(features):
    """Sort features, and hide `ignore_invalid`, which only Model sets for a column's single feature."""
    return sorted((entry | {"ignore_invalid": None} for entry in features), key=itemgetter("name"))


def kinds_of_column(features, name):
    return [entry["kind"] for entry in features if entry.get("column", entry["name"]) == name]


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["parquet", "csv"])
@pytest.mark.parametrize("label", ["binary", "threshold", "amount"])
def test_tables_files_and_init_infer_the_same_features(label, suffix, tmp_path):
    clicked, columns = varied_columns()
    ratings = 3 * clicked + NOISE % 3
    labels, options = {
        "binary": (clicked, {}),
        "threshold": (ratings, {"positive_if": ">= 3"}),
        "amount": (ratings + NOISE / 100, {"loss": "squared"}),
    }[label]
    table = pa.table({name: values for name, (values, _) in columns.items()} | {"y": labels})
    file = write(table, tmp_path / f"a.{suffix}")

    drafted = drafted_features(file, **options)
    for name, (_, expected) in columns.items():
        assert kinds_of_column(drafted, name) == expected, name
    for data in (table, file):
        features = features_of(trilith.Model(label="y", **options).fit(data))
        assert comparable(features) == comparable(drafted)


@pytest.mark.parametrize(("suffix", "kind"), [("parquet", "categorical"), ("csv", "numeric")])
def test_strings_of_digits_are_ids_if_the_format_can_store_numbers(suffix, kind, tmp_path):
    labels, columns = varied_columns()
    table = pa.table({"x": columns["age"][0].astype(str), "y": labels})
    file = write(table, tmp_path / f"a.{suffix}")
    assert drafted_features(file)[0] == {"name": "x", "kind": kind}
    assert kinds(trilith.Model(label="y").fit(file))["x"] == kind


def test_numbers_of_a_dictionary_column_are_ids():
    table = pa.table(LOG | {"x": pa.array(NOISE / 7).dictionary_encode()})
    assert kinds(model_of(features=None).fit(table))["x"] == "categorical"


def test_fit_and_init_leave_out_a_row_id_but_a_first_batch_keeps_it(tmp_path):
    table = pa.table({"row": [f"r{row}" for row in range(ROWS)], "x": ITEM, "y": LOG["click"]})
    assert not kinds_of_column(drafted_features(write(table, tmp_path / "a.csv")), "row")
    with warns("row is not used.*row ID"):
        assert "row" not in kinds(trilith.Model(label="y").fit(table))
    assert "row" in kinds(trilith.Model(label="y").partial_fit(table))


def test_fit_keeps_row_ids_if_no_other_feature_remains():
    x = np.arange(200)
    with warns("propensity is not used"):
        model = trilith.Model(label="y", loss="squared")
        model.fit({"x": x, "z": 2.0 * x, "propensity": x / 200, "y": 3.0 * x})
    assert kinds(model)["x"] == kinds(model)["z"] == "numeric"


@pytest.mark.parametrize("values", [np.arange(ROWS) * 7 % 499, (NOISE / 10).astype(str)])
def test_a_later_word_counts_as_missing_if_the_numbers_could_have_been_ids(values):
    model = model_of(features=None).fit(LOG | {"x": values})
    assert kinds(model)["x"] == "numeric"

    words = LOG | {"x": ["new"] * ROWS, "ts": [LOG["ts"][-1]] * ROWS}
    assert np.array_equal(model.predict(words), model.predict(words | {"x": [None] * ROWS}))
    with warns("x was inferred as numeric, so values such as 'new' count as missing"):
        assert model.partial_fit(words).metrics["examples"] == 2 * ROWS


def test_learn_one_warns_once_of_a_word_but_not_of_a_quoted_or_missing_number():
    model = model_of(features=None).fit(LOG | {"x": np.arange(ROWS) * 7 % 499})
    record = {name: values[-1] for name, values in LOG.items()}
    for value in ("7", "NA", ""):
        model.learn_one(record | {"x": value})
    with warns("x was inferred as numeric"):
        model.learn_one(record | {"x": "new"})
    model.learn_one(record | {"x": "other"})


OBJECT_STRINGS = [f'{{"a": "b c {row}"}}' for row in range(ROWS)]


@pytest.mark.parametrize(
    "values",
    [[{"a": "b"}] * ROWS, OBJECT_STRINGS, [b"\xff"] * ROWS],
    ids=["structs", "strings", "bytes"],
)
def test_objects_and_bytes_are_left_out_as_by_init(values):
    with warns("x is not used.*it holds (objects|bytes)"):
        assert kinds(model_of(features=None).fit(pa.table(LOG | {"x": values}))) == USUAL


def test_listed_strings_of_objects_are_not_split_into_words():
    model = model_of(features=["item", "x"]).fit(LOG | {"x": OBJECT_STRINGS[:500] * 4})
    assert kinds(model)["x"] == "categorical"


def test_maps_of_weights_are_a_feature():
    maps = pa.array(
        [[("a", 0.5), (f"b{n}", 0.25)] for n in NOISE], pa.map_(pa.string(), pa.float64())
    )
    assert kinds(model_of(features=None).fit(pa.table(LOG | {"x": maps})))["x"] == "multi_valued"


def test_a_first_batch_rules_out_no_kind():
    features = features_of(model_of(features=None).partial_fit(LOG | {"x": NOISE, "z": 0.0 * ITEM}))
    assert kinds_of_column(features, "x") == ["categorical", "numeric"]
    assert kinds_of_column(features, "z") == ["numeric"]


def test_fit_keeps_a_constant_column_for_later_data():
    assert "month" in kinds(model_of(features=None).fit(LOG | {"month": ["may"] * ROWS}))


@pytest.mark.parametrize(("shape", "transform"), [(np.abs, None), (np.log, "signed_log1p")])
def test_a_long_tail_is_compressed_unless_the_label_follows_it(shape, transform, tmp_path):
    x = np.random.default_rng(3).lognormal(3, 1, ROWS)
    table = pa.table({"x": x, "y": shape(x) * (1 + NOISE / 90)})
    drafted = drafted_features(write(table, tmp_path / "a.csv"), loss="squared", keep=["x"])
    fitted = features_of(trilith.Model(label="y", loss="squared").fit(table))
    assert drafted[0].get("transform") == fitted[0].get("transform") == transform


def test_floats_with_many_infinities_are_no_row_id():
    ratios = np.where(NOISE < 5, np.inf, np.random.default_rng(4).random(ROWS))
    with warns("x"):
        assert kinds(model_of(features=None).fit(LOG | {"x": ratios}))["x"] == "numeric"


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
