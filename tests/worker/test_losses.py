"""What is predicted by each loss, learned from batches and by example: the mean of what it says it is."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pytest

from tests.model.pipelines import pipeline_of
from tests.worker.learning import learn
from trilith.base.clock import ManualClock
from trilith.model.assembly.assemble import ExampleSpec
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.features import Categorical, FeatureSpec
from trilith.model.labeling.labels import LabelSpec
from trilith.model.loss import LOSSES
from trilith.model.models import build_model
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import GAINS, AdaGrad, Kalman, Sgd
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.table import TableSpec
from trilith.worker.learning.example_learners import create_example_learner
from trilith.worker.learning.learners import BatchLearner
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.preparation import prepare_batches

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64

RATES = np.array([0.05, 0.2, 0.4])
FEATURES = FeatureSpec((Categorical("item", "item", 1),))
IMPRESSIONS, BATCH = 12_000, 64


def stream_of(items: I64, labels: F64) -> MicroBatch:
    offsets = np.arange(len(items))
    columns = pa.record_batch({"item": pa.array(items), "label": pa.array(labels)})
    return MicroBatch(0, len(items), ("p",), (0,), None, offsets, columns, offsets)


def with_fake_negatives(seed: int) -> MicroBatch:
    """Each impression as a negative at once; those that are clicked once more, as a positive."""
    rng = np.random.default_rng(seed)
    items = rng.integers(0, len(RATES), IMPRESSIONS)
    clicked = np.flatnonzero(rng.random(IMPRESSIONS) < RATES[items])
    shown = np.concatenate([np.arange(IMPRESSIONS), clicked])
    labels = np.repeat([0.0, 1.0], [IMPRESSIONS, len(clicked)])
    # A click comes a few impressions later.
    order = np.argsort(shown + 20.5 * labels, kind="stable")
    return stream_of(items[shown][order], labels[order])


def predicted(loss: str, grain: str, whole: MicroBatch) -> F64:
    """What is predicted of each item, on the average over the latter half of the stream."""
    layout = FEATURES.layout
    model = pipeline_of(build_model("logistic", layout), layout, None, LOSSES[loss])
    dense = [
        DenseSpec(name, shape.shape, shape.optimizer or AdaGrad())
        for name, shape in model.dense_shapes().items()
    ]
    table = TableSpec("embedding", 1, Kalman(fields=1))
    shard = Shard(ShardSpec("m", (table,), (*dense, DenseSpec(GAINS, (2, 2), Sgd()))))
    client, stages = RoutingClient([shard]), StageTimer(ManualClock())
    learner = (
        BatchLearner(model, client, 0, stages)
        if grain == "batch"
        else create_example_learner(model, layout, client, 0, stages)
    )
    examples = ExampleSpec(
        FEATURES, LabelSpec("label", loss=LOSSES[loss]), EventTimeSpec("ts", "us")
    )
    sums = np.zeros((2, 3))
    for batch in prepare_batches([whole], examples, lambda _: BATCH):
        found = learn(learner, batch, layout).probabilities
        assert found is not None
        if batch.records.begin > whole.end // 2:
            items = batch.records.columns.column("item").to_numpy()
            sums[0] += np.bincount(items, found, 3)
            sums[1] += np.bincount(items, minlength=3)
    means: F64 = sums[0] / sums[1]
    return means


@pytest.mark.parametrize("grain", ["batch", "example"])
@pytest.mark.parametrize("loss", ["fake_negative_weighted", "fake_negative_calibration"])
def test_fake_negative_losses_recover_the_true_rate(loss: str, grain: str) -> None:
    np.testing.assert_allclose(predicted(loss, grain, with_fake_negatives(5)), RATES, rtol=0.15)


@pytest.mark.parametrize("grain", ["batch", "example"])
def test_plain_loss_recovers_the_observed_rate(grain: str) -> None:
    """So the test above tests something."""
    np.testing.assert_allclose(
        predicted("logistic", grain, with_fake_negatives(5)), RATES / (1 + RATES), rtol=0.15
    )


def numeric_label_stream(seed: int, scale: float) -> tuple[MicroBatch, F64]:
    """Items with means that differ by a factor of 8; a third of the labels are 0, and some ten times the mean."""
    rng = np.random.default_rng(seed)
    means = scale * np.array([0.5, 1.0, 4.0])
    items = rng.integers(0, 3, 20_000)
    labels = np.where(rng.random(len(items)) < 2 / 3, rng.exponential(1.5 * means[items]), 0.0)
    return stream_of(items, labels), means


@pytest.mark.parametrize(
    ("loss", "scale", "grain"),
    [
        (loss, scale, ("batch", "example")[(i + j) % 2])
        for i, loss in enumerate(["weighted_logistic", "poisson", "squared"])
        for j, scale in enumerate([0.01, 1.0, 1e5])
    ],
)
def test_expected_label_values_are_learned_at_any_scale(
    loss: str, scale: float, grain: str
) -> None:
    stream, means = numeric_label_stream(7, scale)
    found = predicted(loss, grain, stream)
    np.testing.assert_allclose(found, means, rtol=0.2, atol=0.1 * scale)


@pytest.mark.parametrize("grain", ["batch", "example"])
def test_regression_learns_labels_of_any_magnitude_and_sign(grain: str) -> None:
    rng = np.random.default_rng(3)
    items = rng.integers(0, 3, 12_000)
    means = np.array([-2e6, -1e6, 3e6]) - 7e8
    stream = stream_of(items, means[items] + 1e6 * rng.standard_normal(len(items)))
    np.testing.assert_allclose(predicted("squared", grain, stream), means, atol=2e5)
