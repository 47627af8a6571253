"""The scikit-learn estimators: scikit-learn's own checks, and use in pipelines and searches."""

from __future__ import annotations

import doctest
import os

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from sklearn.compose import make_column_transformer
from sklearn.datasets import load_breast_cancer, load_diabetes, load_iris
from sklearn.metrics import roc_auc_score
from sklearn.model_selection import GridSearchCV, cross_val_score
from sklearn.multiclass import OneVsRestClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.utils.estimator_checks import check_dataframe_column_names_consistency, check_estimator

import trilith
import trilith.sklearn
from trilith.sklearn import Classifier, Regressor

pytestmark = pytest.mark.system

EXPECTED_FAILURES = {
    "check_sample_weight_equivalence_on_dense_data": (
        "Online training depends on the order and number of updates, so one update with weight 2 "
        "differs from two updates. scikit-learn's SGD estimators fail this check too."
    ),
}


def clicks(rows=3_000):
    """Return features and labels in which a user likes an item if their parities are equal."""
    random = np.random.default_rng(0)
    user, item = random.integers(0, 10, (2, rows))
    price = np.where(random.random(rows) < 0.1, np.nan, random.random(rows))
    X = pd.DataFrame({"user": user, "item": [f"i{i}" for i in item], "price": price})
    return X, np.where(user % 2 == item % 2, "yes", "no")


@pytest.mark.slow
@pytest.mark.parametrize("estimator", [Classifier(), Regressor()], ids=repr)
def test_sklearn_estimator_checks_pass(estimator, monkeypatch):
    if "TRILITH_FAULTS" not in os.environ:
        # The checks fit many tiny tables, and every pass after the second runs the same code again.
        monkeypatch.setattr(trilith.sklearn, "_MAX_PASSES", 2)
    results = check_estimator(
        estimator, expected_failed_checks=EXPECTED_FAILURES, on_skip=None, on_fail=None
    )
    assert {r["check_name"]: r["exception"] for r in results if r["status"] == "failed"} == {}
    assert {r["check_name"] for r in results if r["status"] == "xfail"} == set(EXPECTED_FAILURES)
    # scikit-learn runs this one only if SCIPY_ARRAY_API is set.
    assert {r["check_name"] for r in results if r["status"] == "skipped"} <= {
        "check_array_api_input"
    }
    check_dataframe_column_names_consistency(type(estimator).__name__, estimator)


def test_a_grid_search_over_a_pipeline_finds_the_model_with_interactions():
    X, y = clicks()
    scale = make_column_transformer((StandardScaler(), ["price"]), remainder="passthrough")
    grid = {
        "classifier__kind": ["logistic", "fm"],
        "classifier__settings": [None, {"batch_size": 64}],
    }
    search = GridSearchCV(make_pipeline(scale, Classifier()), grid, cv=2, scoring="roc_auc")
    search.fit(X, y)
    assert search.best_params_["classifier__kind"] == "fm"
    assert search.best_score_ > 0.95
    assert search.cv_results_["mean_test_score"].min() < 0.6


def test_classifier_matches_a_model_with_the_same_settings():
    X, y = clicks()
    X["item"] = X["item"].astype("category")
    classifier = Classifier(dim=4, passes=2, shuffle=False, random_state=7).fit(X, y)
    model = trilith.Model(label="y", dim=4, passes=2, seed=7)
    model.fit(X.assign(y=y == "yes"), shuffle=False)
    assert classifier.classes_.tolist() == ["no", "yes"]
    assert classifier.feature_names_in_.tolist() == ["user", "item", "price"]
    assert classifier.predict_proba(X)[:, 1].tolist() == model.predict(X).tolist()


@pytest.mark.parametrize(
    "convert",
    [pl.from_pandas, pa.Table.from_pandas, pd.DataFrame.to_numpy, lambda X: X.to_numpy().tolist()],
)
def test_all_input_data_types_give_the_same_predictions(convert):
    X, y = clicks(300)
    X = X.rename(columns={"user": "zone"})  # arrays have no names that could mark integers as IDs
    expected = Classifier().fit(X, y).predict_proba(X)
    assert np.array_equal(Classifier().fit(convert(X), y).predict_proba(convert(X)), expected)


def test_the_defaults_learn_from_small_data_sets():
    assert cross_val_score(Classifier(), *load_breast_cancer(return_X_y=True), cv=2).mean() > 0.93
    assert cross_val_score(Regressor(), *load_diabetes(return_X_y=True), cv=2).mean() > 0.4
    X, y = load_iris(return_X_y=True)  # sorted by class
    assert OneVsRestClassifier(Classifier()).fit(X, y).score(X, y) > 0.8


def test_partial_fit_continues_and_keeps_its_classes():
    X, y = clicks()
    classifier = Classifier()
    with pytest.raises(ValueError, match="only one class"):
        classifier.partial_fit(X[:1], y[:1])
    classifier.partial_fit(X[:1], y[:1], classes=["yes", "no"])
    classifier.partial_fit(X[1:-1], y[1:-1]).partial_fit(X[-1:], y[-1:])
    assert roc_auc_score(y, classifier.predict_proba(X)[:, 1]) > 0.95
    with pytest.raises(ValueError, match="'maybe' is not one of"):
        classifier.partial_fit(X[:1], ["maybe"])
    with pytest.raises(ValueError, match="first trained without sample_weight"):
        classifier.partial_fit(X[:1], y[:1], sample_weight=[2])


@pytest.mark.parametrize(
    ("parameters", "examples"),
    [({}, 1_100), ({"passes": 2}, 400), ({"time": "ts", "settings": {"statistics": "auto"}}, 200)],
)
def test_only_plain_fit_makes_several_passes_over_a_small_dataset(parameters, examples):
    X, y = clicks(200)
    if "time" in parameters:
        X["ts"] = 1_700_000_000 + X.index
    classifier = Classifier(**parameters).fit(X[:100], y[:100]).partial_fit(X[100:], y[100:])
    assert classifier.model_.metrics["examples"] == examples


def test_a_row_that_cannot_be_predicted_gets_no_class():
    X, y = clicks(100)
    classifier = Classifier().fit(X, y)
    X.loc[3, "price"] = np.inf
    with pytest.warns(trilith.DataWarning), pytest.raises(ValueError, match="row 3 of X"):
        classifier.predict(X)


def test_settings_declare_whether_sample_weights_are_counts():
    classifier = Classifier(settings={"weight": {"counts": True}})
    classifier.fit([["a"], ["a"]], [0, 1], sample_weight=[300, 100])
    assert classifier.predict_proba([["a"]])[0, 1] == pytest.approx(0.25, abs=0.02)


def test_sample_weights_move_the_prediction():
    X, y = [["a"]] * 1_000, np.arange(1_000) % 2
    classifier = Classifier("logistic").fit(X, y, sample_weight=1 + 3 * y)
    assert classifier.predict_proba(X[:1])[0, 1] == pytest.approx(0.8, abs=0.07)
    classifier.partial_fit(X, y).partial_fit(X, y)
    assert classifier.predict_proba(X[:1])[0, 1] < 0.7


def test_the_examples_in_the_docstrings_run():
    failed, attempted = doctest.testmod(trilith.sklearn, verbose=False)
    assert attempted
    assert not failed


def test_the_passes_over_a_tiny_table_score_each_row_once():
    X, y = [["ann"], ["bob"]] * 4, [0, 1] * 4
    once, often = (Classifier(passes=passes).fit(X, y).model_.metrics for passes in (1, None))
    assert (often["examples"], often["log_loss"]) == (80, once["log_loss"])
