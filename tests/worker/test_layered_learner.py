"""Layers over a factorisation machine that learns by example: one push, and never behind the machine."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.model.pipelines import pipeline_of
from tests.worker.learning import FEATURES, TABLE, learn, prepared, records, reject_all
from trilith.base.clock import ManualClock
from trilith.base.errors import SpecError
from trilith.model.features.flatten import Flattener
from trilith.model.models import build_model
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import RowGradients
from trilith.ps.optimizers import GAINS, AdaGrad, Kalman, Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.table import TableSpec
from trilith.worker.learning.example_learners import ExampleLearner, create_example_learner
from trilith.worker.metrics.stages import StageTimer

OPTIONS: dict[str, dict[str, object]] = {"fm": {"dim": 4}, "deepfm": {"dim": 4, "hidden": (8,)}}
FIELDS = len(FEATURES.layout.fields)
FIRST, NEXT = prepared(records(0, 60), records(60, 120))


def learner_of(kind: str, seed: int = 3) -> tuple[ExampleLearner, Shard]:
    """A learner by example of a model, and the shard that it fills."""
    model = pipeline_of(build_model(kind, FEATURES.layout, OPTIONS[kind]), FEATURES.layout, None)
    dense = [
        DenseSpec(name, shape.shape, shape.optimizer or AdaGrad(0.05, 1e-8), shape.init_scale)
        for name, shape in model.dense_shapes().items()
    ]
    dense.append(DenseSpec(GAINS, (1 + FIELDS, 2), Sgd()))
    rows = Initializer("normal", 0.05, leading_zeros=1)
    table = TableSpec(TABLE, model.row_width, Kalman(fields=FIELDS + 1), rows)
    shard = Shard(ShardSpec("m", (table,), tuple(dense), seed=seed))
    stages = StageTimer(ManualClock())
    return create_example_learner(model, FEATURES.layout, RoutingClient([shard]), 0, stages), shard


def test_deepfm_needs_embedding_lookups_but_fm_does_not() -> None:
    assert learner_of("deepfm")[0].needs_lookups
    assert not learner_of("fm")[0].needs_lookups


def test_first_batch_predictions_equal_the_factorization_machine_alone() -> None:
    """By example, so the second half of the batch knows of the first; only then do the layers have a say."""
    (deep, deep_shard), (machine, _) = learner_of("deepfm"), learner_of("fm")
    for batch, same in ((FIRST, True), (NEXT, False)):
        left, right = learn(deep, batch).probabilities, learn(machine, batch).probabilities
        assert left is not None
        assert right is not None
        assert np.array_equal(left, right) is same
        assert np.unique(left).size > batch.batch.size // 2
    assert deep_shard.pull_dense()["mlp.out.weight"].any()


def test_deepfm_learns_patterns_that_fm_cannot() -> None:
    """Whether a number lies within bounds: linear in nothing that the machine is given."""
    losses = {}
    for kind in ("fm", "deepfm"):
        learner, _ = learner_of(kind)
        loss = []
        for begin in range(0, 6_400, 64):
            [batch] = prepared(records(begin, begin + 64))
            labels = (np.abs(batch.batch.dense[:, 0]) < 0.7).astype(np.float32)
            found = learn(learner, replace(batch, batch=replace(batch.batch, labels=labels)))
            assert found.probabilities is not None
            loss.append(-np.log(np.abs(1 - labels - found.probabilities)).mean())
        losses[kind] = float(np.mean(loss[50:]))
    assert losses["deepfm"] < 0.7 * losses["fm"], losses


def test_duplicate_and_empty_batches_cause_no_update() -> None:
    learner, shard = learner_of("deepfm")
    assert learn(learner, FIRST).probabilities is not None
    before = shard.digest()
    again = learn(learner, FIRST)
    assert (again.probabilities, again.dropped) == (None, None)
    assert shard.digest() == before
    nothing = learn(learner, prepared(reject_all(records(60, 70)))[0])
    assert nothing.probabilities is not None
    assert nothing.probabilities.size == 0
    assert shard.positions() == {"p": 70}


@pytest.mark.parametrize("value", [1e20, 1e30])
def test_non_finite_values_drop_the_whole_batch(value: float) -> None:
    learner, shard = learner_of("deepfm")
    learn(learner, FIRST)
    rows, dense = shard.table(TABLE).export(), shard.pull_dense()
    inputs = np.full_like(NEXT.batch.dense, value)
    found = learn(learner, replace(NEXT, batch=replace(NEXT.batch, dense=inputs)))
    assert found.probabilities is None
    assert found.dropped is not None
    assert "finite" in found.dropped
    assert shard.positions() == {"p": 120}
    np.testing.assert_array_equal(shard.table(TABLE).export().weights, rows.weights)
    for name, weights in shard.pull_dense().items():
        np.testing.assert_array_equal(weights, dense[name], err_msg=name)


def test_deepfm_requires_the_kalman_optimizer() -> None:
    learner, _ = learner_of("deepfm")
    table = TableSpec(TABLE, 1, AdaGrad())
    shard = Shard(ShardSpec("m", (table,), (DenseSpec("linear", (2,), AdaGrad()),)))
    flat = Flattener(FEATURES.layout.fields).flatten(FIRST.batch)
    examples = learner.build_push(FIRST.batch, flat, inputs=FIRST.batch.dense)
    nothing = RowGradients(
        np.empty(0, np.uint64), np.empty((0, 1), np.float32), np.empty(0, np.uint32)
    )
    with pytest.raises(SpecError, match="needs kalman"):
        shard.train_examples(replace(examples, vectors=nothing))
