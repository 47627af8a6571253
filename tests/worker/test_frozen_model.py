"""The frozen model is the live one of a while ago, and asking it changes nothing."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.worker.learning import (
    FEATURES,
    SECOND_US,
    LonelyWorker,
    batch_learner,
    example_learner,
    learn,
    make_model,
    make_shard,
    prepared,
    records,
)
from trilith.model.batch import Inputs
from trilith.model.features.lookup import LookupBuilder
from trilith.model.loss import sigmoid
from trilith.serving.replica.row_store import make_store_factories
from trilith.serving.replica.shard_tables import ShardTables
from trilith.worker.learning.frozen_model import FrozenModel
from trilith.worker.metrics.progressive import MetricsSpec

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.batch import Batch
    from trilith.ps.block.block import Block
    from trilith.ps.shard.shard import Shard

FROZEN_S = 300.0
STEP = 64


def replica_predictions(kind: str, shard: Shard, base: Block, batch: Batch) -> F32:
    """What a replica predicts that was restored from a base."""
    tables = ShardTables(make_store_factories([shard.spec]))
    tables.apply(base)
    lookups = LookupBuilder(FEATURES.layout.tables).build(batch)
    rows = {name: tables.read(name, lookup.fids)[0] for name, lookup in lookups.items()}
    dense = {name: delta.weights for name, delta in base.dense.items()}
    return sigmoid(make_model(kind).forward(Inputs(batch, lookups, rows, dense)))


@pytest.mark.parametrize(
    ("kind", "by_example"), [("logistic", True), ("logistic", False), ("fm", False)]
)
def test_frozen_model_predicts_like_a_replica_restored_at_the_same_epoch(
    kind: str, by_example: bool
) -> None:
    shard = make_shard(kind)
    learner = example_learner(shard) if by_example else batch_learner(make_model(kind), [shard])
    for begin in range(0, 640, STEP):
        [batch] = prepared(records(begin, begin + STEP))
        learn(learner, batch)
    frozen = FrozenModel(FROZEN_S, make_model(kind), FEATURES.layout)
    frozen.reset([shard])
    frozen.freeze()
    shard.seal(0)
    base = shard.export(0)
    [later] = prepared(records(640, 1_000))
    learn(learner, later)
    expected = replica_predictions(kind, shard, base, later.batch)
    np.testing.assert_array_equal(frozen.predict(later.batch), expected)
    assert not np.array_equal(
        expected, replica_predictions(kind, shard, shard.export(0), later.batch)
    )


def test_frozen_model_has_the_configured_age_and_scores_a_small_sample() -> None:
    shard = make_shard()
    learner = example_learner(shard)
    frozen = FrozenModel(FROZEN_S, make_model(), FEATURES.layout)
    frozen.reset([shard])
    bases: dict[int, Block] = {}
    requested, end = 0, 12_800
    for begin in range(0, end, STEP):
        [batch] = prepared(records(begin, begin + STEP))
        learn(learner, batch)
        found = frozen.predict_sample(batch.batch)
        bases[begin + STEP - 1] = shard.export(0)  # one record a second
        if found is None:
            continue
        requested += len(found.rows)
        times_s = batch.batch.event_ts_us[found.rows] / SECOND_US
        old_enough = [
            base
            for at, base in bases.items()
            if (times_s - at >= FROZEN_S).all() and (times_s - at < 1.5 * FROZEN_S).all()
        ]
        assert any(
            np.array_equal(
                replica_predictions("logistic", shard, base, batch.batch)[found.rows],
                found.probabilities,
            )
            for base in old_enough
        )
    assert 0.01 * end < requested <= 0.02 * end


def test_frozen_copy_from_before_a_rollback_is_not_used_afterward() -> None:
    shard = make_shard()
    learner = example_learner(shard)
    frozen = FrozenModel(FROZEN_S, make_model(), FEATURES.layout)
    frozen.reset([shard])
    [batch] = prepared(records(0, 6_000))
    learn(learner, batch)
    assert frozen.predict_sample(batch.batch) is None
    [later] = prepared(records(6_300, 6_400))
    frozen.reset([shard])
    assert frozen.predict_sample(later.batch) is None


@pytest.mark.system
def test_frozen_model_comparison_does_not_affect_training() -> None:
    batches = prepared(*(records(begin, begin + STEP) for begin in range(0, 9_600, STEP)))
    digests, summaries = [], []
    for frozen_s in (None, FROZEN_S):
        shard, spec = make_shard("fm"), MetricsSpec(window_s=1_000.0, frozen_s=frozen_s)
        model = (
            None if frozen_s is None else FrozenModel(frozen_s, make_model("fm"), FEATURES.layout)
        )
        worker = LonelyWorker([shard], model=make_model("fm"), metrics=spec, frozen=model)
        worker.learn(*batches)
        digests.append(shard.digest())
        summaries.append(worker.ledger.metrics.totals())
        found = worker.ledger.metrics.freshness()
        assert (found is None) == (frozen_s is None)
    assert digests[0] == digests[1]
    assert summaries[0] == summaries[1]
    assert found is not None
    assert found.live.examples == found.frozen.examples > 0
    assert found.live.positives == found.frozen.positives
    assert found.live.log_loss != found.frozen.log_loss
    assert sum(live.metrics.examples for live, _ in found.windows) == found.live.examples
