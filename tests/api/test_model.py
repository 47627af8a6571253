"""trilith.Model on tables and files."""

import copy
import doctest
import json
import pickle
import socket
import threading
import warnings

import numpy as np
import polars as pl
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

import trilith
from tests.api.clicks import BEGIN_S, IDS, SETTINGS, clicks, model_of
from trilith.api import model as model_module

pytestmark = pytest.mark.system


def test_the_example_in_the_docstring_runs():
    assert doctest.testmod(model_module) == (0, 19)


def test_held_out_predictions_beat_the_base_rate():
    test = clicks(seed=1)
    predicted = model_of(features=[*IDS, "price"]).fit(clicks()).predict(test)
    labels = test["click"].to_numpy()
    loss = -np.log(np.where(labels, predicted, 1 - predicted)).mean()
    assert predicted.shape == (6_000,)
    assert loss < 0.8 * -np.log(np.where(labels, labels.mean(), 1 - labels.mean())).mean()


def test_a_model_opens_no_port_and_leaves_no_thread(monkeypatch):
    monkeypatch.setattr(socket, "socket", None)
    before = set(threading.enumerate())
    model_of().fit(clicks()).predict(clicks())
    assert set(threading.enumerate()) <= before


def test_every_input_data_type_gives_the_same_model(tmp_path):
    table = clicks(2_500).drop_columns("tags")
    pq.write_table(table, tmp_path / "a.parquet")
    pyarrow.csv.write_csv(table, tmp_path / "a.csv", pyarrow.csv.WriteOptions(delimiter=";"))
    frame = pl.from_arrow(table)
    containers = [
        *(frame, frame.lazy(), frame.with_columns(pl.col("item").cast(pl.Categorical))),
        *(table.to_pydict(), table.to_pylist(), table.to_batches()[0], table.to_reader()),
        pa.concat_tables([table.slice(0, 7), table.slice(7)]),
        *(tmp_path / "a.parquet", str(tmp_path / "a.csv")),
    ]
    first = model_of(features=[*IDS, "price"]).fit(table)
    for data in containers:
        assert model_of(features=[*IDS, "price"]).fit(data).digest() == first.digest(), type(data)
    for data in (frame, tmp_path / "a.parquet", tmp_path / "a.csv"):
        np.testing.assert_array_equal(first.predict(data), first.predict(table))


def test_feature_kinds_are_inferred_from_column_types():
    table = clicks(80).append_column("image", [[[0.5, 1.0, 2.0]] * 80])
    model = trilith.Model("deepfm", label="click", time="ts").partial_fit(table)
    assert {feature["name"]: feature["kind"] for feature in model.settings["features"]} == {
        **dict.fromkeys(["user", "item", "slate"], "categorical"),
        "slate_number": "numeric",
        "price": "numeric",
        "tags": "multi_valued",
        "image": "vector",
    }


def test_numeric_only_model_learns_and_hides_its_constant_id():
    x = np.random.default_rng(0).normal(size=2_000)
    model = trilith.Model("logistic", label="y", loss="squared").fit({"x": x, "y": 100 + 20 * x})
    assert model.metrics["rmse"] < 10
    assert "on x (numeric);" in repr(model)


def test_range_in_a_feature_name_expands_to_several_columns():
    data = {"C1": [1, 2] * 50, "C2": [3, 4] * 50, "click": [0, 1] * 50}
    model = trilith.Model(label="click", features=["C{1..2}"]).fit(data)
    assert model.embeddings("C2")["id"].to_pylist() == [3, 4]


def test_fit_resets_the_model_and_partial_fit_continues():
    table = clicks(4_096)
    whole = model_of().fit(table)
    assert model_of().fit(clicks(seed=1)).fit(table).digest() == whole.digest()
    parts = model_of().partial_fit(table.slice(0, 2_048)).partial_fit(table.slice(2_048))
    assert parts.digest() == whole.digest()
    assert parts.metrics["log_loss"] == whole.metrics["log_loss"]


def test_labels_can_be_passed_separately_from_the_data():
    table = clicks()
    model = trilith.Model("fm", time="ts").fit(
        table.select([*IDS, "ts"]), table["click"].to_numpy()
    )
    assert model.digest() == model_of().fit(table).digest()


def test_an_unsorted_table_is_sorted_and_predicted_in_its_own_order():
    table = clicks().set_column(5, "ts", [BEGIN_S + np.arange(6_000)])
    order = np.random.default_rng(0).permutation(6_000)
    model = model_of().fit(table.take(order))
    assert model.digest() == model_of().fit(table).digest()
    np.testing.assert_array_equal(model.predict(table.take(order)), model.predict(table)[order])


def test_an_unsorted_file_and_older_data_are_reported(tmp_path):
    pq.write_table(clicks().sort_by("user"), tmp_path / "a.parquet")
    with pytest.warns(trilith.DataWarning, match="order_by"):
        model_of().fit(tmp_path / "a.parquet")
    with pytest.warns(trilith.DataWarning, match="6,000 examples are older") as caught:
        model_of().fit(clicks(seed=1)).partial_fit(clicks())
    assert caught[0].filename == __file__


def test_an_unsorted_file_gets_its_advice_after_a_warning_about_a_table(tmp_path):
    pq.write_table(clicks(seed=2).sort_by("user"), tmp_path / "a.parquet")
    with pytest.warns(trilith.DataWarning, match="examples are older"):
        model = model_of().fit(clicks(seed=1)).partial_fit(clicks())
    with pytest.warns(trilith.DataWarning, match="order_by"):
        model.partial_fit(tmp_path / "a.parquet")


@pytest.mark.parametrize(("count", "subject"), [(1, "1 record is"), (2, "2 records are")])
def test_records_far_ahead_in_time_are_reported(tmp_path, count, subject):
    times = BEGIN_S + np.arange(6_000)
    times[3_000 : 3_000 + count] += 365 * 86_400
    pq.write_table(clicks().set_column(5, "ts", [times]), tmp_path / "a.parquet")
    with pytest.warns(trilith.DataWarning, match=f"^{subject} far ahead in time.*max_jump"):
        model_of().fit(tmp_path / "a.parquet")

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        model_of(train={"max_jump": None}).fit(tmp_path / "a.parquet")
    assert not any("far ahead" in str(warning.message) for warning in caught)


@pytest.mark.parametrize(("shift_days", "problem"), [(365, "far ahead"), (-2, "older than")])
def test_wrong_times_in_several_calls_get_one_warning(tmp_path, shift_days, problem):
    model = model_of()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for call in range(3):
            times = BEGIN_S + 6_000 * call + np.arange(6_000)
            # Each call has another count, so the texts of the warnings would differ.
            times[3_000 : 3_002 + call] += shift_days * 86_400
            path = tmp_path / f"{call}.parquet"
            pq.write_table(clicks(seed=call).set_column(5, "ts", [times]), path)
            model.partial_fit(path)
    assert sum(problem in str(warning.message) for warning in caught) == 1


def test_repeated_table_is_trained_on_but_excluded_from_the_log_loss():
    table = clicks(600).drop_columns("ts")
    model = model_of(time=None).fit(table)
    before, digest = model.metrics, model.digest()
    for again in (2, 3):
        model = copy.deepcopy(model).partial_fit(table)
        assert model.metrics["examples"] == again * 600
    assert model.digest() != digest
    assert model.metrics["log_loss"] == before["log_loss"]


def test_only_the_new_records_of_a_file_are_read(tmp_path):
    table, file = clicks(4_096).drop_columns("tags"), tmp_path / "a.csv"
    pyarrow.csv.write_csv(table.slice(0, 2_048), file)
    model = model_of().fit(file)
    with pytest.warns(trilith.DataWarning, match="nothing was trained"):
        model.partial_fit(file)
    pyarrow.csv.write_csv(table, file)
    assert model.partial_fit(file).digest() == model_of().fit(table).digest()


def test_invalid_rows_are_counted_in_training_and_get_nan_in_prediction():
    table = clicks().set_column(2, "price", [[np.inf, *clicks()["price"].to_pylist()[1:]]])
    with pytest.warns(trilith.DataWarning, match="1 record was skipped: .*price"):
        model = model_of(features=[*IDS, "price"]).fit(table)
    assert (model.metrics["examples"], model.metrics["quarantined"]) == (5_999, 1)
    with pytest.warns(trilith.DataWarning, match="row 0: .*price"):
        assert np.flatnonzero(np.isnan(model.predict(table))).tolist() == [0]


def test_a_failed_fit_keeps_the_previous_model():
    model = model_of().fit(clicks())
    digest = model.digest()
    with pytest.raises(trilith.UnusableDataError, match="positive_if"):
        model.fit(clicks().set_column(6, "click", [[4] * 6_000]))
    assert model.digest() == digest


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda: trilith.Model("fn"), trilith.SpecError, "no model kind fn.*fm"),
        (lambda: trilith.Model(dimm=3), trilith.SpecError, "no setting dimm.*dim"),
        (lambda: trilith.Model(dim=0), trilith.JobFileError, "model.dim"),
        (lambda: trilith.Model(store={"url": "x"}), trilith.SpecError, r"save\(\)"),
        (lambda: model_of().predict(clicks(9)), trilith.NotFittedError, "call fit"),
        (lambda: model_of(label="clik").fit(clicks(9)), trilith.SourceSpecError, "clik.*click"),
        (lambda: model_of().fit(clicks(0)), trilith.RecordsError, "no rows"),
        (lambda: model_of().fit(np.zeros((3, 3))), trilith.RecordsError, "no named columns"),
        (lambda: model_of().fit({"user": 1}), trilith.RecordsError, "learn_one"),
        (lambda: model_of().fit("absent.csv"), trilith.SourceError, "no such file"),
        (
            lambda: model_of().fit(clicks(99)).predict({"user": [1]}),
            trilith.SourceSpecError,
            "no column item",
        ),
    ],
)
def test_usage_errors_suggest_a_fix(call, error, message):
    with pytest.raises(error, match=message) as caught:
        call()
    assert isinstance(caught.value, trilith.TrilithError)


@pytest.mark.parametrize("ids", [["a", "ü", "007"], [3, -1, 2**62], [2**64 - 1, 1, 5], [0, 1, 2]])
def test_embeddings_have_the_original_ids(ids, tmp_path):
    model = trilith.Model(label="y", dim=3).fit({"item": [*ids, None] * 9, "y": [1, 0, 0, 0] * 9})
    model.save(tmp_path)
    for variant in (model, copy.deepcopy(model), trilith.load(tmp_path)):
        found = {row["id"]: row for row in variant.embeddings("item").to_pylist()}
        assert sorted(found) == sorted(ids)
        assert max(found, key=lambda key: found[key]["weight"]) == ids[0]
        assert len(found[ids[0]]["embedding"]) == 3


@pytest.mark.filterwarnings("ignore:A gap of")
def test_embeddings_include_list_values_and_omit_expired_ids():
    table = clicks()
    features = {"item": {"ttl": "1m"}, "tags": {}}
    model = model_of(features=features).fit(table)
    assert model.embeddings("tags")["id"].to_pylist() == [f"t{number}" for number in range(7)]
    model.partial_fit({"item": ["late"], "tags": [[]], "click": [1], "ts": [BEGIN_S + 86_400]})
    assert model.embeddings("item")["id"].to_pylist() == ["late"]


def test_metrics_history_covers_all_examples_and_html_repr_shows_the_loss():
    table = clicks().set_column(5, "ts", [BEGIN_S + 3_600 * np.arange(6_000)])
    for model in (model_of().fit(table), model_of(time=None).fit(table)):
        assert sum(model.history["examples"].to_pylist()) == 6_000
        assert model.history.num_rows > 3
        assert f"{model.metrics['log_loss']:.4f}" in model._repr_html_()
        json.dumps(model.metrics)
    assert model.history["begin"].to_pylist()[:2] == [0, 1_000]


@pytest.mark.parametrize("name", SETTINGS)
@pytest.mark.filterwarnings("ignore:A gap of")
def test_a_copy_trains_and_predicts_like_the_original(name):
    model = model_of(**SETTINGS[name]).fit(clicks(2_000))
    other = pickle.loads(pickle.dumps(model))  # noqa: S301
    later = clicks(500, seed=9)
    np.testing.assert_array_equal(other.predict(later), model.predict(later))
    assert other.partial_fit(later).digest() == model.partial_fit(later).digest()
    assert other.metrics["examples"] == model.metrics["examples"]


def test_lists_of_items_give_one_prediction_for_each_item():
    slates = {"user": [1, 2] * 200, "shown": [["a", "b", "c"]] * 400, "clicked": [["a"]] * 400}
    explode = {"columns": {"item": "shown"}, "positive_in": "clicked"}
    predicted = (
        trilith.Model(explode=explode).fit(slates).predict({"user": [1], "shown": [["b", "a"]]})
    )
    assert predicted.round().tolist() == [0, 1]


def test_model_with_sampled_negatives_trains_and_can_be_warm_started(tmp_path):
    draw = {"draw": {"columns": ["item"], "per_record": 2}}
    model = model_of(label=None, negatives=draw).fit(clicks(1_000))
    assert 2_900 < model.metrics["examples"] <= 3_000
    model.save(tmp_path)
    warm = model_of(label=None, negatives=draw, init_from={"store": tmp_path / "store"})
    assert warm.predict_one({"user": 1, "item": "item-1"}) == pytest.approx(
        model.predict_one({"user": 1, "item": "item-1"})
    )


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"shufle": True}, trilith.SpecError),
        ({"dim": -1}, trilith.JobFileError),
        ({"label": "no such column"}, trilith.SourceSpecError),
    ],
)
def test_a_wrong_argument_is_a_value_error(arguments, error):
    with pytest.raises(error) as caught:
        model_of(**arguments).fit(clicks(100))
    assert isinstance(caught.value, trilith.ArgumentError)
    assert isinstance(caught.value, ValueError)


def test_a_star_import_gives_all_public_names():
    names = {}
    exec("from trilith import *", names)  # noqa: S102
    assert names.keys() - {"__builtins__"} == set(dir(trilith)) - {"__version__"}
    assert {"PredictClient", "EventsClient", "BadRequestError", "replicas_from_store"} <= {*names}


def test_package_exposes_its_public_names_and_version():
    assert {"Model", "load", "JobFileError", "__version__"} <= set(dir(trilith))
    assert "sys" not in dir(trilith)
    assert all(hasattr(trilith, name) for name in dir(trilith))
    assert trilith.__version__.startswith("0.")
