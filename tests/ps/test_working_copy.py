"""A worker's copy turns its trained rows into offsets and retentions."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from trilith.ps.dense.spec import DenseSpec
from trilith.ps.kernels.pull import INITIAL_ROW, STORED_ROW
from trilith.ps.messages import WITH_STATE, ExamplePush, Origin
from trilith.ps.optimizers import GAINS, AdaGrad, Kalman, Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.per_example.working_copy import WorkingCopy
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec

KEY = "t" + WITH_STATE
BATCH = 200
TTL_S = 100


def make_examples(number: int, first_id: int, time_s: int) -> ExamplePush:
    """Return examples whose two fields each have one of 20 IDs, from `first_id` on."""
    rng = np.random.default_rng(number)
    return ExamplePush(
        (Span("p", number, number + 1),),
        event_ts_us=time_s * 1_000_000,
        generation=0,
        table="t",
        dense="linear",
        fids=(first_id + rng.integers(0, 20, (BATCH, 2)) + [0, 1_000]).astype(np.uint64).ravel(),
        offsets=2 * np.arange(BATCH + 1),
        values=None,
        inputs=np.empty((BATCH, 0), np.float32),
        labels=np.float32(rng.random(BATCH) < 0.3),
        fields=2,
    )


@pytest.mark.parametrize("width", [1, 9])
@pytest.mark.parametrize("ttl_s", [None, TTL_S])
def test_offsets_and_retentions_follow_their_formulas(width: int, ttl_s: int | None) -> None:
    slots = (SlotPolicy(0, ttl_s),)
    table = TableSpec("t", width, Kalman(fields=2), Initializer("normal", 0.1, 1), slots)
    dense = DenseSpec("linear", (1,), AdaGrad()), DenseSpec(GAINS, (3, 2), Sgd())
    shard = Shard(ShardSpec("m", (table,), dense))
    shard.train_examples(make_examples(0, first_id=0, time_s=1))
    shard.train_examples(make_examples(1, first_id=10, time_s=TTL_S))

    # The IDs 5 to 9 have expired if there is a TTL, and those from 30 on are new.
    examples = make_examples(2, first_id=5, time_s=TTL_S + 50)
    examples.fids[:10:2] = np.arange(30, 35)
    fids, places, counts = np.unique(examples.fids, return_inverse=True, return_counts=True)
    pulled = shard.pull_weights({KEY: fids}, dense=True)
    copy = WorkingCopy([shard.spec], "t")
    batch = fids, counts.astype(np.uint32), places, pulled
    predictions, alone = copy.train(examples, *batch)
    _, shared = copy.train(replace(examples, origin=Origin((2,), 1.0, 2)), *batch)

    ids = fids % 1_000
    is_stored = (ids < 30) & (ids >= (10 if ttl_s else 0))
    assert (shared.rows[KEY].row_kinds == np.where(is_stored, STORED_ROW, INITIAL_ROW)).all()
    before, kinds = copy.unpack_pulled(fids, pulled.rows[KEY])
    assert (kinds == shared.rows[KEY].row_kinds).all()
    assert not alone.rows[KEY].projections.any()

    trained = alone.rows[KEY].grads
    gains = 1 + alone.dense[GAINS + WITH_STATE][0, 2::2]
    errors = np.square(predictions - examples.labels).mean()
    curvature = 2 * gains.sum() * max(errors, (predictions * (1 - predictions)).mean())
    surviving = 1 / (1 + curvature * counts * before[:, width])
    variance_ratios = trained[:, width::2] / before[:, width::2]
    retentions = np.minimum(surviving, variance_ratios.min(axis=1))

    np.testing.assert_allclose(shared.rows[KEY].projections, retentions, rtol=1e-6)
    offsets = trained - retentions[:, None] * before
    np.testing.assert_allclose(shared.rows[KEY].grads, offsets, atol=1e-6)
