"""Several labels on one model, learned into a shard: what heads share, and what each keeps to itself."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.model.pipelines import pipeline_of
from tests.worker.learning import FEATURES, TABLE, learn, prepared, records
from trilith.base.clock import ManualClock
from trilith.model.labeling.heads import Head, HeadsLoss
from trilith.model.loss import LOSSES
from trilith.model.models import build_model
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import AdaGrad
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.table import TableSpec
from trilith.worker.learning.learners import BatchLearner
from trilith.worker.metrics.stages import StageTimer

if TYPE_CHECKING:
    from trilith.base.arrays import F32

BATCHES = prepared(*(records(at, at + 40) for at in range(0, 200, 40)))
SIZE = 200
CLICK, DWELL = Head("click"), Head("dwell", LOSSES["poisson"])


def train_shard(heads: tuple[Head, ...], labels: F32, experts: int | None = None) -> Shard:
    """A shard that has learned all batches with these labels, float32[SIZE, heads]."""
    layout = FEATURES.layout
    options = {"dim": 4, "hidden": (8,), "experts": experts}
    names = [head.name for head in heads]
    model = pipeline_of(
        build_model("deepfm", layout, options, names), layout, None, HeadsLoss(heads)
    )
    dense = [
        DenseSpec(name, shape.shape, shape.optimizer or AdaGrad(0.05), shape.init_scale)
        for name, shape in model.dense_shapes().items()
    ]
    rows = Initializer("normal", 0.05, leading_zeros=len(heads))
    table = TableSpec(TABLE, model.row_width, AdaGrad(0.1), rows)
    shard = Shard(ShardSpec("m", (table,), tuple(dense), seed=3))
    learner = BatchLearner(model, RoutingClient([shard]), 0, StageTimer(ManualClock()))
    for number, batch in enumerate(BATCHES):
        own = labels[number * 40 : (number + 1) * 40]
        found = learn(learner, replace(batch, batch=replace(batch.batch, labels=own)))
        assert found.probabilities is not None
        assert found.probabilities.shape == own.shape
    return shard


def labels_of(seed: int) -> F32:
    """A click, and a count that is missing here and there."""
    rng = np.random.default_rng(seed)
    counts = np.where(rng.random(SIZE) < 0.3, np.nan, rng.poisson(2.0, SIZE))
    return np.stack([rng.integers(0, 2, SIZE), counts], axis=1).astype(np.float32)


def weights(shard: Shard) -> dict[str, F32]:
    """All that was learned, but what is known of the labels; the rows' columns by number."""
    rows = shard.table(TABLE).export()
    order = np.argsort(rows.fids)
    found = {str(at): column for at, column in enumerate(rows.weights[order].T)}
    dense = {n: v for n, v in shard.pull_dense().items() if not n.startswith("labels.")}
    return found | dense


def assert_same_weights(first: dict[str, F32], other: dict[str, F32]) -> None:
    assert first.keys() == other.keys()
    for name, found in first.items():
        assert found.tobytes() == other[name].tobytes(), name


@pytest.mark.parametrize("experts", [None, 2])
def test_head_whose_label_is_always_missing_is_never_updated(experts: int | None) -> None:
    labels = labels_of(1)
    labels[:, 1] = np.nan
    shard = train_shard((CLICK, DWELL), labels, experts)
    found = weights(shard)
    assert not found["1"].any()
    own = [values for name, values in found.items() if name.startswith("dwell.")]
    assert len(own) == (3 if experts is None else 4)
    assert not any(values.any() for values in own)
    assert found["0"].any()
    assert shard.pull_dense()["labels.click:logistic,dwell:poisson"][1].tolist() == [0, 0, 0]


@settings(deadline=None, max_examples=8)
@given(seed=st.integers(0, 1_000), experts=st.sampled_from([None, 2]))
def test_zero_head_weight_is_equivalent_to_a_missing_label(seed: int, experts: int | None) -> None:
    """To the bit, in everything that is learned: so a missing label has no share in what heads have in common."""
    labels = labels_of(seed)
    none = train_shard((CLICK, DWELL._replace(weight=0.0)), labels, experts)
    labels[:, 1] = np.nan
    assert_same_weights(weights(none), weights(train_shard((CLICK, DWELL), labels, experts)))


@settings(deadline=None, max_examples=8)
@given(seed=st.integers(0, 1_000), experts=st.sampled_from([None, 2]))
def test_heads_with_the_same_label_and_loss_train_identically(
    seed: int, experts: int | None
) -> None:
    labels = np.repeat(labels_of(seed)[:, 1:], 2, axis=1)
    found = weights(train_shard((DWELL, DWELL._replace(name="again")), labels, experts))
    assert found["0"].any()
    np.testing.assert_array_equal(found["0"], found["1"])
    for name in [name for name in found if name.startswith("dwell.")]:
        np.testing.assert_array_equal(found[name], found[name.replace("dwell", "again")])


def test_head_influence_grows_with_its_weight() -> None:
    labels = labels_of(2)
    alone = labels.copy()
    alone[:, 1] = np.nan
    base, little, much = (
        weights(train_shard((CLICK, DWELL._replace(weight=w)), own))["2"]
        for w, own in ((1.0, alone), (0.1, labels), (10.0, labels))
    )
    assert np.abs(little - base).sum() < np.abs(much - base).sum()
