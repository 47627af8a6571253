"""The scikit-learn and River estimators that a release pickled still work. See tests/released."""

import json

import pytest
from sklearn.base import clone

from tests.released.archives import assert_matches, assert_resumed, extract_release, unpickled
from tests.released.models import ESTIMATORS, TRAINED, estimator_results, train_estimator

pytestmark = pytest.mark.system


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.InconsistentVersionWarning")
@pytest.mark.parametrize("name", ESTIMATORS)
def test_estimator_from_an_earlier_release_loads_resumes_and_clones(name, tmp_path):
    expected = extract_release("cf08d55", tmp_path)["estimators"][name]
    records = json.loads((tmp_path / "records.json").read_text())
    estimator = unpickled(tmp_path, name)
    assert_matches(estimator_results(name, estimator, records), expected["saved"], name)

    train_estimator(name, estimator, records[TRAINED:])
    assert_resumed(estimator_results(name, estimator, records), expected)
    # Cloning reads every parameter, including any that was added after the release.
    cloned = estimator.clone() if name.startswith("river") else clone(estimator)
    assert repr(cloned) == repr(estimator)
