"""The River estimators: River's own checks, and its progressive validation."""

from __future__ import annotations

import doctest
import pickle

import pytest
from river import checks, compose, datasets, evaluate, metrics

import trilith
import trilith.river
from trilith.river import Classifier, Regressor

pytestmark = pytest.mark.system


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::trilith.DataWarning")  # the checks give no kinds
@pytest.mark.parametrize("estimator", [Classifier, Regressor])
def test_river_estimator_checks_pass(estimator):
    assert not estimator()._unit_test_skips()
    checks.check_estimator(estimator())


def test_progressive_validation_of_a_pipeline():
    pipeline = compose.Discard("ip_in_url") | Classifier(dim=4)
    assert evaluate.progressive_val_score(datasets.Phishing(), pipeline, metrics.F1()).get() > 0.85


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:the metrics are unreliable")  # the last label predicts better
def test_progressive_validation_of_a_regressor():
    pipeline = compose.Discard("ordinal_date") | Regressor()
    error = evaluate.progressive_val_score(datasets.TrumpApproval(), pipeline, metrics.MAE())
    assert error.get() < 1


def test_a_clone_keeps_the_settings_and_forgets_the_training():
    classifier = Classifier(dim=4, features=["user"])
    classifier.learn_one({"user": 1}, True)
    clone = classifier.clone()
    assert clone.predict_proba_one({"user": 1}) != classifier.predict_proba_one({"user": 1})
    clone.learn_one({"user": 1}, True)
    assert clone.model.digest() == classifier.model.digest()


def test_feature_missing_from_the_first_record_is_added_later():
    classifier = Classifier()
    classifier.learn_one({0: "a"}, True)
    classifier.learn_one({0: "a", "price": 1.5}, False)
    assert "on 0 (categorical), price (numeric); 2 examples" in repr(classifier.model)


def test_reported_memory_grows_with_the_ids_also_in_a_pipeline():
    pipeline = compose.Discard("other") | Classifier(dim=16)
    for user in range(2_000):
        pipeline.learn_one({"user": user, "item": 1}, True)
    for variant in (pipeline, pickle.loads(pickle.dumps(pipeline))):  # noqa: S301
        assert 2_000 * 16 * 4 < variant._raw_memory_usage < 2**21


def test_a_label_that_is_not_binary_is_rejected():
    with pytest.raises(ValueError, match="must be True or False, not 'cat'"):
        Classifier().learn_one({"user": 1}, "cat")


def test_the_examples_in_the_docstrings_run():
    failed, attempted = doctest.testmod(trilith.river, verbose=False)
    assert attempted
    assert not failed
