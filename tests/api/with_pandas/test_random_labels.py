"""The null test of the scikit-learn and River estimators."""

import pytest

import trilith.river
import trilith.sklearn
from tests.properties.test_no_interface_succeeds_on_random_labels import (
    ORDERS,
    assert_no_success,
    noise,
)

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::trilith.DataWarning")]


@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize("order", ORDERS)
def test_weighted_sklearn_classifier_shows_no_skill_on_random_labels(order, shuffle):
    frame = noise(order).to_pandas()
    labels, weights = frame.pop("click"), frame.pop("w")
    classifier = trilith.sklearn.Classifier(shuffle=shuffle).fit(frame, labels, weights)
    assert_no_success(classifier.model_.metrics, order, shuffle)


@pytest.mark.parametrize("order", ORDERS)
def test_river_classifier_shows_no_skill_on_random_labels(order):
    classifier = trilith.river.Classifier()
    for record in noise(order).drop_columns("w").to_pylist():
        label = record.pop("click")
        classifier.learn_one(record, label)
    assert_no_success(classifier.model.metrics, order, shuffles=False)
