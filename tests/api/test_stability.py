"""Any example weights train stably, a regression fits a line, and a diverged model is not saved."""

from __future__ import annotations

import json
import pickle

import numpy as np
import pyarrow as pa
import pytest
from typer.testing import CliRunner

import trilith
from trilith.base.errors import NonFiniteWeightsError
from trilith.cli.app import app
from trilith.job.recipe import examples as resolve_examples
from trilith.ps.shard.shard import Shard
from trilith.serving.errors import ServingError

pytestmark = pytest.mark.system

N = 6_000
RNG = np.random.default_rng(1)
ITEM, USER, X = RNG.integers(4, size=N), RNG.integers(30, size=N), RNG.uniform(0, 100, N)
Y = (RNG.random(N) < np.array([0.02, 0.04, 0.1, 0.2])[ITEM]).astype(int)
IDS = {"item": "categorical", "user": "categorical"}
MODELS = [
    {"kind": "logistic"},
    {"kind": "fm"},
    {"kind": "fm", "shards": 2, "batch_size": 256},
    {"kind": "fm", "loss": "squared"},
    {"kind": "fm", "calibration": {"memory": 500}},
    {"kind": "deepfm"},
    {"kind": "dcn"},
    {"bandit": {"item": "item"}},
]


def clicks(weights=1.0):
    return pa.table({"item": ITEM, "user": USER, "y": Y, "w": np.ones(N) * weights})


def fitted(weights, **keys):
    return trilith.Model(label="y", features=IDS, weight="w", **keys).fit(clicks(weights))


def by_item(values, weights=1.0):
    return np.bincount(ITEM, values * weights) / np.bincount(ITEM, np.ones(N) * weights)


@pytest.mark.parametrize("keys", MODELS, ids=str)
def test_class_weights_give_the_weighted_rates(keys):
    weights = np.where(Y, 1e6, 5e4)
    found = fitted(weights, **keys).predict(clicks())
    np.testing.assert_allclose(by_item(found), by_item(Y, weights), atol=0.12)


@pytest.mark.parametrize("shards", [1, 2])
def test_weight_scale_changes_neither_predictions_nor_metrics(shards):
    usual, *others = (fitted((1 + 7 * Y) * 2.0**power, shards=shards) for power in (0, -30, 100))
    for model in others:
        np.testing.assert_array_equal(model.predict(clicks()), usual.predict(clicks()))
        assert model.metrics["log_loss"] == pytest.approx(usual.metrics["log_loss"])


@pytest.mark.parametrize("shards", [1, 2])
def test_unit_weights_have_no_effect_and_outlier_weights_have_little(shards):
    plain = (
        trilith.Model("fm", label="y", features=IDS, shards=shards).fit(clicks()).predict(clicks())
    )
    np.testing.assert_allclose(fitted(1, shards=shards).predict(clicks()), plain, rtol=1e-5)
    weights = np.ones(N)
    weights[::1000], weights[1::1000], weights[2::1000] = 1e300, 1e-300, 0
    found = fitted(weights, shards=shards).predict(clicks())
    assert np.mean((found - Y) ** 2) < min(1.02 * np.mean((plain - Y) ** 2), Y.var())


def fit_regression(x, y, **keys):
    table = pa.table({"x": x, "y": y})
    return trilith.Model(label="y", loss="squared", **keys).fit(table), table


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"shards": 2}, {"grain": "batch"}], ids=str)
@pytest.mark.parametrize("x", [X, -X, X * 1e9, X + 1e6], ids=["plain", "minus", "large", "offset"])
def test_a_regression_fits_a_straight_line(x, keys):
    model, table = fit_regression(x, 3 * X, **keys)
    np.testing.assert_allclose(model.predict(table), 3 * X, atol=10)


def test_a_regression_extrapolates():
    assert fit_regression(X, 3 * X)[0].predict_one({"x": 200.0}) == pytest.approx(600, rel=0.03)


def test_huge_sentinel_value_does_not_mask_a_numeric_feature():
    model, _ = fit_regression(np.where(USER == 0, 999_999, X), 3 * X)
    assert model.predict_one({"x": 90.0}) - model.predict_one({"x": 10.0}) > 150


def test_loaded_regression_keeps_its_original_feature_normalization(monkeypatch, tmp_path):
    with monkeypatch.context() as patch:
        patch.setattr(resolve_examples, "replace", lambda feature, **_: feature)
        model, table = fit_regression(X, 3 * X, kind="fm")
        model.save(tmp_path / "model")
    assert abs(model.predict(table) - 3 * X).max() > 30
    found = trilith.load(tmp_path / "model").predict(table)
    np.testing.assert_array_equal(found, model.predict(table))


def diverge(monkeypatch, where):
    """Make every batch end with NaNs in the rows or in a dense variable."""
    learn = Shard.train_examples

    def diverging(shard, examples):
        found, table = learn(shard, examples), shard.table(examples.table)
        if examples.labels.size < 500:  # a warm-up
            return found
        if where == "dense":
            shard._dense.kernel_args(examples.dense)[1][0] = np.nan
        else:
            rows = table.export()
            table.upsert(rows.fids, rows.weights * np.nan, rows.state, rows.last_seen_s)
        return found

    monkeypatch.setattr(Shard, "train_examples", diverging)


@pytest.mark.parametrize("where", ["rows", "dense"])
def test_a_diverged_model_is_neither_saved_nor_served(where, monkeypatch, tmp_path):
    model = trilith.Model(label="y", features=IDS).fit(clicks())
    before = model.predict(clicks())
    model.save(tmp_path / "model")
    diverge(monkeypatch, where)
    model.partial_fit(clicks()[:1000])
    with pytest.raises(NonFiniteWeightsError):
        model.save(tmp_path / "model")
    with pytest.raises(NonFiniteWeightsError):
        pickle.dumps(model)
    with pytest.raises(ServingError, match="NaN"):
        model.predict(clicks())
    with pytest.raises(ServingError, match="NaN"):
        model.predict_one({"item": 1, "user": 1})
    np.testing.assert_array_equal(trilith.load(tmp_path / "model").predict(clicks()), before)


@pytest.mark.slow
@pytest.mark.parametrize(("records", "has_store"), [(9_000, False), (9_000, True), (10**8, True)])
def test_a_diverged_job_fails_and_can_resume(records, has_store, monkeypatch, tmp_path):
    job = {
        "job": "diverging",
        "source": {"format": "synthetic", "records": records},
        "features": [{"name": "item_id", "kind": "categorical"}],
        "model": {"kind": "fm"},
        "admin": None,
        **({"store": {"url": str(tmp_path / "store")}} if has_store else {}),
    }
    (tmp_path / "job.yaml").write_text(json.dumps(job), encoding="utf-8")

    def train(*options):
        return CliRunner().invoke(app, ["train", str(tmp_path / "job.yaml"), *options])

    assert train("--max-examples", "2048").exit_code == 0
    with monkeypatch.context() as patch:
        diverge(patch, "rows")
        failed = train()
    assert failed.exit_code == 1
    assert "NaN" in failed.output
    assert train("--max-examples", "4096").exit_code == 0
