"""A Model without a given kind counts selected pairs, unless its other settings rule them out."""

import pickle

import numpy as np
import pyarrow as pa
import pytest

import trilith

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def table():
    """The label is the XOR of the last two of 12 features."""
    rng = np.random.default_rng(1)
    columns = {f"c{at}": rng.integers(2, size=1_500) for at in range(11)} | {"x": rng.random(1_500)}
    return pa.table(columns | {"label": columns["c10"] ^ (columns["x"] > 0.5)})


def test_default_model_finds_a_feature_interaction_that_survives_pickling(table):
    words = table.set_column(12, "label", pa.array(np.where(table["label"], "yes", "no")))
    model = trilith.Model(positive_if="== yes", dim=4).fit(words[:1_200])
    assert {*model.settings["pairs"]["of"][0]} == {"c10", "x"}
    found = model.predict(table[1_200:])
    assert (found.round() == table["label"][1_200:].to_numpy()).mean() > 0.9
    assert np.array_equal(pickle.loads(pickle.dumps(model)).predict(table[1_200:]), found)  # noqa: S301


def test_learn_one_selects_feature_pairs_from_its_first_records(table, monkeypatch):
    monkeypatch.setattr("trilith.api.fitted._FIRST_RECORDS", 150)
    model = trilith.Model()
    for record in table[:160].to_pylist():
        model.learn_one(record)
    assert {*model.settings["pairs"]["of"][0]} == {"c10", "x"}
    assert model.metrics["examples"] == 160


@pytest.mark.parametrize(
    "settings",
    [
        {"kind": "fm"},
        {"model": {"kind": "logistic"}},
        {"loss": "fake_negative_weighted"},
        {"weight": "w"},
        {"bandit": {"item": "item"}},
        {"negatives": {"draw": {"columns": ["item"]}}},
        {"statistics": {"stacking": False}},
        {"max_drift": "1h"},
    ],
    ids=str,
)
def test_some_settings_disable_feature_pair_counts(settings):
    assert "pairs" not in trilith.Model(**settings).settings


def test_warm_start_keeps_the_feature_pairs_of_the_earlier_model(table, tmp_path):
    first = trilith.Model().fit(table)
    first.save(tmp_path)
    second = trilith.Model(init_from={"store": tmp_path / "store"}).fit(table[:100])
    assert second.settings["pairs"] == first.settings["pairs"]
    assert second.metrics["auc"] > 0.95


def test_feature_pair_counts_are_off_with_only_list_features():
    model = trilith.Model().fit({"tags": [["a"], ["b", "c"]] * 50}, [0, 1] * 50)
    assert model.settings["pairs"] == "off"
