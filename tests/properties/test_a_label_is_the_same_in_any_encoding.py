"""Re-encoding a binary label changes no prediction, for any kind of model. The tolerance is 0."""

import warnings

import numpy as np
import pytest

import trilith
from tests.seeds import seed_of

pytestmark = pytest.mark.system

ROWS = 300
ENCODINGS = [
    (-1, 1),
    (-1.0, 1.0),
    (False, True),
    ("0", "1"),
    ("FALSE", "True"),
    ("No", "yes"),
    (1, 2),
]
KINDS = {
    "default": {},
    **{kind: {"kind": kind} for kind in ("logistic", "fm", "deepfm", "dcn")},
    "bandit": {"bandit": {"item": "item"}},
    "two labels": {"kind": "deepfm", "label": ["other", "click"]},
    "feed": {"kind": "recommender", "features": []},
}


def predictions(keys, log):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "the label 2 is read as positive")
        model = trilith.Model(**{"label": "click", "features": ["user", "item"], **keys}).fit(log)
    if keys.get("kind") != "recommender":
        return model.predict(log)
    best = model.recommend(3, k=5, include_had=True, request_id=1)
    return np.array([[int(item) for item in best.items], best.probabilities])


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_reencoding_a_binary_label_changes_no_prediction(kind):
    seed = seed_of()
    random = np.random.default_rng(seed)
    user, item, other = random.integers(0, [[20], [8], [2]], (3, ROWS))
    clicks = (random.random(ROWS) < 0.1 + 0.1 * item).astype(int)
    log = {"user": user, "item": item} | ({"other": other} if kind == "two labels" else {})
    expected = predictions(KINDS[kind], log | {"click": clicks})
    assert not np.array_equal(predictions(KINDS[kind], log | {"click": 1 - clicks}), expected)
    for values in ENCODINGS:
        found = predictions(KINDS[kind], log | {"click": np.array(values)[clicks]})
        assert np.array_equal(found, expected), f"{values}, seed {seed}"
