"""Old embeddings and dense weights follow a change, with every way of updating them."""

from collections import deque
from dataclasses import replace

import numpy as np
import pytest

import trilith
from tests.e2e.jobs import job_text
from tests.ps.kalman_reference import Filter, Log, shard_of
from trilith.base.errors import SpecError
from trilith.job import parse_job
from trilith.job.model_spec import TrainedModel
from trilith.job.planner import resolve_plan
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.messages import WITH_STATE, ExamplePush, Origin, Push, RowGradients
from trilith.ps.optimizers import GAINS, AdaGrad, Kalman, Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.per_example.working_copy import WorkingCopy
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.store.description import describe_model
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec

IDS, DIM, BATCH = 40, 9, 256
FIDS = np.arange(2 * IDS, dtype=np.uint64)
VECTORS = np.random.default_rng(0).normal(0, 0.6, (2 * IDS, DIM)).astype(np.float32)
VECTORS[:, 2:-2] = 0
CHANGED = np.vstack([VECTORS[:IDS], VECTORS[IDS:][::-1]])
INITIAL_VARIANCE = (2 / DIM) ** 0.5


def per_example(shard):
    return shard.train_examples


def per_batch(shard):
    def train(examples):
        rows = shard.table("t").pull(examples.fids).reshape(BATCH, 2, -1)
        logits = rows[:, :, 0].sum(axis=1) + rows[:, :, 1:].prod(axis=1).sum(axis=1)
        predictions = 1 / (1 + np.exp(-logits))
        rows[:, :, 0] = 1
        gradients = (predictions - examples.labels)[:, None, None] * rows[:, ::-1]
        uses = FIDS[:, None] == examples.fids
        sums = RowGradients(
            FIDS, uses @ gradients.reshape(2 * BATCH, -1), uses.sum(axis=1, dtype=np.uint32)
        )
        shard.push(Push(examples.spans, 0, rows={"t": sums}))
        return predictions

    return train


def four_workers(shard):
    copy, client, waiting = WorkingCopy([shard.spec], "t"), RoutingClient([shard]), deque()

    def train(examples):
        fids, places, counts = np.unique(examples.fids, return_inverse=True, return_counts=True)
        pulled = client.begin_pull({"t" + WITH_STATE: fids}, dense=True).result()
        examples = replace(examples, origin=Origin((0,), 1.0, 2))
        predictions, push = copy.train(examples, fids, counts.astype(np.uint32), places, pulled)
        waiting.append(push)
        if len(waiting) == 4:
            client.push(waiting.popleft())
        return predictions

    return train


def trained(trainer, truth, variance, batches=200, **settings):
    """Train embeddings that start at VECTORS. Return the squared error and their relative variances."""
    table = TableSpec("t", 1 + DIM, Kalman(fields=2, forgetting=0, **settings), Initializer())
    dense = DenseSpec("linear", (1,), AdaGrad()), DenseSpec(GAINS, (3, 2), Sgd())
    shard = Shard(ShardSpec("m", (table,), dense))
    state = np.tile(np.float32([0.02, 0, variance * INITIAL_VARIANCE]), (2 * IDS, 1))
    shard.table("t").upsert(
        FIDS, np.pad(VECTORS, ((0, 0), (1, 0))), state, np.zeros(2 * IDS, np.uint32)
    )
    train, random, errors = trainer(shard), np.random.default_rng(1), []
    for at in range(batches):
        pairs = random.integers([0, IDS], [IDS, 2 * IDS], (BATCH, 2))
        rates = 1 / (1 + np.exp(-truth[pairs].prod(axis=1).sum(axis=1)))
        examples = ExamplePush(
            (Span("p", at, at + 1),),
            event_ts_us=0,
            generation=0,
            table="t",
            dense="linear",
            fids=FIDS[pairs.ravel()],
            offsets=2 * np.arange(BATCH + 1),
            values=None,
            inputs=np.empty((BATCH, 0), np.float32),
            labels=np.float32(random.random(BATCH) < rates),
            fields=2,
        )
        errors.append((train(examples) - rates) ** 2)
    return np.mean(errors[batches // 2 :]), shard.table("t").export().state[:, 2] / INITIAL_VARIANCE


@pytest.mark.parametrize("trainer", [per_example, per_batch, four_workers])
def test_old_embeddings_adapt_to_drift(trainer):
    frozen, _ = trained(trainer, CHANGED, 0.01, variance_floor=0)
    old, _ = trained(trainer, CHANGED, 0.01)
    assert old < frozen / 2


@pytest.mark.parametrize("trainer", [per_example, per_batch, four_workers])
def test_variances_stay_near_the_variance_floor_without_drift(trainer):
    _, variances = trained(trainer, VECTORS, 0.01)
    assert 0.01 < variances.mean() < 0.02


@pytest.mark.parametrize("trainer", [per_example, per_batch])
def test_variances_below_the_variance_floor_recover_gradually(trainer):
    assert trained(trainer, VECTORS, 0.004, batches=50)[1].max() < 0.005
    assert trained(trainer, VECTORS, 0.004, batches=500)[1].min() > 0.009


@pytest.mark.parametrize("trainer", [per_example, per_batch])
def test_variance_floor_does_not_affect_new_embeddings(trainer):
    np.testing.assert_equal(
        trained(trainer, CHANGED, 1, 50), trained(trainer, CHANGED, 1, 50, variance_floor=0)
    )


@pytest.mark.parametrize("dim", [4, 19])
def test_mature_embeddings_train_like_the_reference(dim):
    log, shard, reference = (
        Log(dim, 200, ragged=True, weighted=True),
        shard_of(dim),
        Filter(dim, shard_of(dim)),
    )
    examples = log.examples(0, log.size)
    fids = np.unique(examples.fids)
    rows = [reference.row(fid) for fid in fids.tolist()]
    for row, share in zip(rows, np.linspace(0.005, 0.0401, len(rows)), strict=True):
        row.v, row.spread = 5 * row.v, share * row.initial
    weights = np.float32([[row.w, *row.v] for row in rows])
    state = np.float32([[row.variance, row.trace, row.spread] for row in rows])
    shard.table("t").upsert(fids, weights, state, np.zeros(len(fids), np.uint32))
    shard.train_examples(examples)
    for example in zip(
        log.fields, log.inputs, log.labels.tolist(), log.weights.tolist(), strict=True
    ):
        reference.learn(*example)
    found = shard.table("t").export()
    assert any(row.spread > row.initial / 4 for row in rows)
    np.testing.assert_allclose(
        found.state[found.fids.argsort(), 2], [row.spread for row in rows], rtol=1e-3
    )


def test_decay_stops_the_growth_of_a_dense_accumulator():
    store = DenseStore([DenseSpec("d", (2,), AdaGrad(decay=0.05))], seed=0)
    for _ in range(300):
        store.apply({"d": np.float32([1, 0])})
    np.testing.assert_allclose(store.export()["d"].state, [20.1, 0.1], rtol=1e-5)
    np.testing.assert_array_equal(
        store.kernel_args("d")[2], AdaGrad(decay=0.05 / 64).hyperparameters()
    )


@pytest.mark.parametrize(("optimizer", "key"), [(AdaGrad, "decay"), (Kalman, "variance_floor")])
@pytest.mark.parametrize("value", [-0.01, 0.999, float("nan")])
def test_out_of_range_variance_floor_or_decay_is_rejected(optimizer, key, value):
    with pytest.raises(SpecError, match=key):
        optimizer(**{key: value})


@pytest.mark.parametrize(
    ("is_released", "given", "adapts"),
    [(False, None, True), (False, False, False), (True, None, False), (True, True, True)],
)
def test_keep_adapting_is_on_for_new_stores_and_opt_in_for_legacy_stores(
    is_released, given, adapts
):
    def plan_with(**train):
        return resolve_plan(
            parse_job(job_text(model={"kind": "deepfm"}, tables={}, dense={}, train=train))
        )

    plan, before = plan_with(keep_adapting=given), plan_with(keep_adapting=False)
    if is_released:
        released = TrainedModel(replace(describe_model(before.shards), recipe=None))
        plan, before = plan.with_stored_model(released), before.with_stored_model(released)
    else:
        before = before.with_stored_model(TrainedModel(describe_model(plan.shards)))
    [shard] = plan.shards
    [layer] = (variable for variable in shard.dense if variable.name == "mlp.0.weight")
    layer_adapts = layer.optimizer.name == "adam" or layer.optimizer.decay > 0
    assert (shard.tables[0].optimizer.variance_floor > 0) == layer_adapts == adapts
    assert (shard.tables[0].optimizer.forgetting == 0) == (given is False)
    stored = describe_model(before.shards)
    assert replace(describe_model(plan.shards), definition=stored.definition) == stored


def test_forgetting_that_the_job_sets_applies_without_keep_adapting():
    tables = {"default": {"optimizer": {"kind": "kalman", "forgetting": 0.1}}}
    text = job_text(model={"kind": "fm"}, tables=tables, dense={}, train={"keep_adapting": False})
    [shard] = resolve_plan(parse_job(text)).shards
    assert shard.tables[0].optimizer.forgetting == 0.1


@pytest.mark.system
@pytest.mark.parametrize("grain", ["example", "batch"])
def test_predictions_settle_on_stationary_data_without_keep_adapting(grain):
    def spread(*, keep_adapting):
        random = np.random.default_rng(5)
        model = trilith.Model(
            "logistic",
            label="click",
            features={"slot": "categorical"},
            tables={"default": {"optimizer": {"kind": "kalman"}}},
            train={"keep_adapting": keep_adapting, "grain": grain},
        )
        predictions = []
        for size in [40_000] + [1_000] * 10:
            slots = random.integers(4, size=size)
            model.partial_fit({"slot": slots, "click": random.random(size) < 0.1 + 0.1 * slots})
            predictions.append(model.predict({"slot": np.arange(4)}))
        return np.std(predictions, axis=0).mean()

    assert spread(keep_adapting=False) < spread(keep_adapting=True) / 4
