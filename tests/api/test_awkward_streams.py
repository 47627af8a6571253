"""No order or shape of a stream makes a default model diverge."""

import itertools
from copy import deepcopy

import numpy as np
import pytest

import trilith
from tests.api.awkward_streams import SHAPES, awkward_stream
from tests.more import extra_cases

pytestmark = [
    pytest.mark.system,
    pytest.mark.filterwarnings("ignore::trilith.DataWarning"),
]

KINDS = (None, "logistic", "fm", "deepfm", "dcn")
NUMERIC = ("squared", "poisson", "weighted_logistic")
LOSSES = (*NUMERIC, "logistic", "fake_negative_weighted", "fake_negative_calibration")
CASES = [
    (seed, *case) for seed, case in enumerate(itertools.product(LOSSES, SHAPES, KINDS), start=100)
]
# Every pair of a loss and a shape, with the model in turn.
USUAL = [CASES[at * len(KINDS) + at % len(KINDS)] for at in range(len(LOSSES) * len(SHAPES))]
# The manual promises a lower limit only with pair counts. This is the only model without them that predicts less.
BELOW_LIMIT = (159, "poisson", "abrupt change", "dcn")
EXTRA = [
    *extra_cases(case for case in CASES if case not in (*USUAL, BELOW_LIMIT)),
    pytest.param(
        *BELOW_LIMIT,
        marks=[
            pytest.mark.more,
            pytest.mark.xfail(reason="it predicts 0.22 for labels of at least 1", strict=True),
        ],
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "loss", "shape", "kind"), [*USUAL, *EXTRA])
def test_predictions_stay_near_the_labels_seen(seed, loss, shape, kind, caplog):
    """The limits are those of docs/reference/modeling.md#labels. The test rows come from the same table."""
    table = awkward_stream(shape, loss, seed, rows=8_000)
    labels = table.pop("y")
    features = {name: "categorical" if name in ("shop", "site") else "numeric" for name in table}
    keys = {"calibration": {}} if loss == "logistic" and seed % 2 else {}
    if kind and "fake" not in loss and seed % 3:  # a named kind has no pair counts by default
        keys["pairs"] = {}
    model = trilith.Model(kind, label="y", loss=loss, features=features, **keys)
    predictions = model.fit({**table, "y": labels}, shuffle=False).predict(table)

    low, high = labels.min(), labels.max()
    margin = 2.001 * (high - low) * (loss in NUMERIC)
    assert predictions.min() >= (low - margin if loss == "squared" else low / 3)
    assert predictions.max() <= high + margin
    assert "could not be solved" not in caplog.text
    if shape in ("rare inputs", "constant and duplicate columns") and "fake" not in loss:
        # These streams are stationary, so the model must also beat a constant.
        assert np.abs(predictions - labels).mean() < np.abs(labels.mean() - labels).mean()


def sales(seed, factor):
    """Return 12,000 sales, of which 2,000 in the middle are `factor` times as large, and their usual means."""
    random, rows = np.random.default_rng(seed), np.arange(12_000)
    store, price = random.integers(0, 20, len(rows)), random.uniform(2, 9, len(rows))
    usual = random.lognormal(4, 0.4, 20)[store] / price**0.5
    sold = random.poisson(usual * np.where((rows > 5_000) & (rows < 7_000), factor, 1))
    return {"store": store.astype(str), "price": price, "sold": sold}, usual


@pytest.mark.parametrize("loss", ["poisson", "weighted_logistic"])
@pytest.mark.parametrize("factor", [30, 1_000])
def test_a_regression_recovers_after_a_rush(loss, factor):
    table, usual = sales(7, factor)
    model = trilith.Model(label="sold", loss=loss).fit(table, shuffle=False)
    assert np.median(abs(model.predict(table) / usual - 1)) < 0.25


@pytest.mark.parametrize("points", [16, 25, 50])
def test_a_few_exact_points_determine_a_line(points):
    x = np.linspace(-3, 12, points)
    model = trilith.Model(label="y", loss="squared").fit({"x": x, "y": 40 - 5 * x})
    np.testing.assert_allclose(model.predict({"x": [-1.0, 10.0]}), [45, -10], atol=4)


def test_a_far_input_is_predicted_at_the_limit_in_every_path():
    x = np.linspace(0, 1, 2_000)
    model = trilith.Model(label="y", loss="squared").fit({"x": x, "y": 10 + 10 * x})
    for copy in (model, deepcopy(model)):
        np.testing.assert_allclose(copy.predict({"x": [-50.0, 50.0]}), [-10, 40], rtol=1e-4)
        assert [copy.predict_one({"x": x}) for x in (-50.0, 50.0)] == pytest.approx([-10, 40], 1e-4)
