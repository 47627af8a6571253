"""A new model that weights its downsampled negatives is calibrated from its first batches."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from experiments.online_model import OnlineModel
from experiments.streams import synthetic
from tests.model.pipelines import pipeline_of
from trilith.ingest.sources.datasets.synthetic import ClickEffects, ClickStreamSpec
from trilith.model.batch import Batch, Inputs
from trilith.model.calibration import NegativeSampling
from trilith.model.features import FeatureLayout
from trilith.model.models import build_model

FEATURES = ["user_id", "item_id", "user_segment", "device", "item_category", "position"]
RECORDS, BATCH = 20_000, 1_000


@pytest.mark.parametrize("kind", ["logistic", "fm"])
@pytest.mark.parametrize("keep", [0.3, 0.1])
def test_newly_started_model_predicts_the_true_click_rate(kind, keep):
    shown = synthetic(ClickStreamSpec(RECORDS, 1, effects=ClickEffects(bias=-4.5, item=0.8)))
    model = OnlineModel(
        model={"kind": kind},
        label={"column": "click"},
        features=[{"name": name, "kind": "categorical"} for name in FEATURES],
        negatives={"keep": keep, "correction": "weight"},
    )
    model.learn(shown.slice(0, BATCH))
    clicks = 0.0
    for begin in range(BATCH, RECORDS, BATCH):
        clicks += model.predict(shown.slice(begin, BATCH)).sum()
        model.learn(shown.slice(begin, BATCH))
    assert clicks == pytest.approx(shown["true_probability"].to_numpy()[BATCH:].sum(), rel=0.2)


def test_first_batch_predictions_do_not_depend_on_current_or_later_labels():
    layout = FeatureLayout((), (), ())
    model = pipeline_of(build_model("logistic", layout, {}), layout, None)
    dense = {name: np.zeros(spec.shape, np.float32) for name, spec in model.dense_shapes().items()}
    sampling = NegativeSampling(0.1, "weight")
    labels = np.array([0, 1, 0, 1], np.float32)
    batch = Batch(4, {}, np.zeros((4, 0), np.float32), np.zeros(4, np.int64), labels)
    batch = replace(batch, weights=sampling.sampling_weights(labels), sampling=sampling)
    odds = np.exp(model.forward(Inputs(batch, {}, {}, dense)))
    np.testing.assert_allclose(odds, [1, 0.5 / 10.5, 1.5 / 10.5, 1.5 / 20.5], rtol=1e-5)
