"""A weight counts as if its example had come so many times."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.worker.learning import (
    TABLE,
    batch_learner,
    example_learner,
    learn,
    make_model,
    make_ready,
    make_shard,
    prepared,
    records,
)
from trilith.model.assembly.assemble import select_rows
from trilith.model.batch import Inputs
from trilith.ps.client import RoutingClient
from trilith.ps.optimizers import BASE_RATE
from trilith.worker.learning.step import compute_step

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64
    from trilith.worker.learning.step import TrainingStep
    from trilith.worker.stream.preparation import PreparedBatch

LOG, NEXT = prepared(records(0, 60), records(60, 120))
WEIGHTS = np.array([0, 1, 3, 2] * 15, np.float32)


def with_weights(weights: F32, log: PreparedBatch = LOG) -> PreparedBatch:
    return replace(log, batch=replace(log.batch, weights=weights))


def repeated(weights: F32) -> PreparedBatch:
    """The log with each example as often as its whole weight says."""
    rows = np.repeat(np.arange(len(weights)), weights.astype(np.int64))
    return replace(LOG, batch=select_rows(LOG.batch, rows))


def step(kind: str, log: PreparedBatch) -> TrainingStep:
    batch, shard = make_ready(log), make_shard(kind)
    client = RoutingClient([shard])
    pulled = client.begin_pull({TABLE: batch.lookups[TABLE].fids}, dense=True).result()
    return compute_step(
        make_model(kind), Inputs(batch.prepared.batch, batch.lookups, pulled.rows, pulled.dense)
    )


@pytest.mark.parametrize("kind", ["logistic", "fm"])
def test_batch_sample_weight_is_equivalent_to_repeated_examples(kind: str) -> None:
    found, expected = step(kind, with_weights(WEIGHTS)), step(kind, repeated(WEIGHTS))
    by_fid = dict(zip(expected.rows[TABLE].fids.tolist(), expected.rows[TABLE].grads, strict=True))
    for fid, gradient in zip(found.rows[TABLE].fids.tolist(), found.rows[TABLE].grads, strict=True):
        assert gradient == pytest.approx(by_fid.get(fid, np.zeros_like(gradient)), abs=1e-5)
    sizes = len(WEIGHTS), WEIGHTS.sum()
    for name, mean in found.dense.items():
        if name == BASE_RATE:
            assert mean == pytest.approx(expected.dense[name])
        elif name == "linear":  # a mean over the batch, however its examples weigh
            assert mean * sizes[0] == pytest.approx(expected.dense[name] * sizes[1], abs=1e-4)


def state(grain: str, *logs: PreparedBatch) -> dict[int, F64]:
    """What is learned: the rows by fid, and the bias and dense weights under -1."""
    shard = make_shard()
    learner = example_learner(shard) if grain == "example" else batch_learner(make_model(), [shard])
    for log in logs:
        assert learn(learner, log).probabilities is not None
    rows = shard.table(TABLE).export()
    found = {
        fid: np.concatenate([weights, state]).astype(np.float64)
        for fid, weights, state in zip(rows.fids.tolist(), rows.weights, rows.state, strict=True)
    }
    dense = shard.pull_dense()
    return found | {-1: np.concatenate([dense[name].ravel() for name in sorted(dense)])}


@pytest.mark.parametrize("grain", ["batch", "example"])
def test_weights_of_one_change_nothing(grain: str) -> None:
    found, expected = state(grain, with_weights(np.ones(60, np.float32))), state(grain, LOG)
    assert found.keys() == expected.keys()
    assert all(np.array_equal(found[fid], expected[fid]) for fid in expected)


@pytest.mark.parametrize("grain", ["batch", "example"])
def test_zero_weight_causes_no_update(grain: str) -> None:
    nothing = with_weights(np.zeros(60, np.float32), NEXT)
    before, after = state(grain, LOG), state(grain, LOG, nothing)
    assert all(np.array_equal(after[fid], before[fid]) for fid in before)
    assert not any(after[fid][0] for fid in after.keys() - before.keys())


def test_per_example_sample_weight_approximates_repeated_steps() -> None:
    """One step of three times the error, where three smaller ones would each see the one before."""
    found, expected = state("example", with_weights(WEIGHTS)), state("example", repeated(WEIGHTS))
    plain = state("example", LOG)
    fids = [fid for fid in expected if fid >= 0]
    learned = [np.array([rows[fid][0] for fid in fids]) for rows in (found, expected, plain)]
    likeness = np.corrcoef(learned)[1]
    assert likeness[0] > 0.95
    assert likeness[0] > likeness[2], "nearer than without weights"
