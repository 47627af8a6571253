"""Learning from one batch: what is applied, what is dropped whole, what is a repeat."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.worker.learning import (
    FEATURES,
    TABLE,
    batch_learner,
    example_learner,
    learn,
    make_model,
    make_ready,
    make_shard,
    prepared,
    records,
    reject_all,
)
from trilith.base.errors import StaleGenerationError, TableFullError
from trilith.ingest.errors import WorkerError
from trilith.model.batch import Batch, FidColumn, Gradients, Inputs
from trilith.model.features import Categorical, FeatureLayout, FeatureSpec, FidField
from trilith.model.loss import sigmoid
from trilith.model.models.counting import Counting
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec
from trilith.worker.stream.preparation import PreparedBatch

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.features.feature import Pooling
    from trilith.ps.messages import ExamplePush
    from trilith.worker.learning.learners import Learner

FIRST, NEXT = prepared(records(0, 40), records(40, 80))


class Broken(Counting):
    """A counting model that goes wrong as it is told, from its second batch on."""

    def __init__(self, what: str) -> None:
        super().__init__(FEATURES.layout)
        self.what = what
        self.batches = 0

    def forward(self, inputs: Inputs) -> F32:
        self.batches += 1
        logits = super().forward(inputs)
        if self.batches > 1 and self.what in ("nan logit", "inf logit"):
            logits[-1] = np.nan if self.what == "nan logit" else np.inf
        return logits

    def backward(self, dlogits: F32) -> Gradients:
        gradients = super().backward(dlogits)
        if self.batches > 1:
            gradients.rows[TABLE][3] = {"nan": np.nan, "inf": -np.inf}.get(self.what, 1e20)
        return gradients


def counting_shards(number: int) -> list[Shard]:
    table = TableSpec(TABLE, 1, Sgd(1.0), capacity_rows=500)
    return [Shard(ShardSpec("m", (table,), shard=i)) for i in range(number)]


@pytest.mark.parametrize("what", ["nan logit", "inf logit", "nan", "inf", "too large"])
@pytest.mark.parametrize("number", [1, 3])
def test_non_finite_batch_is_dropped_entirely(what: str, number: int) -> None:
    shards = counting_shards(number)
    learner = batch_learner(Broken(what), shards)
    first = learn(learner, FIRST)
    assert first.dropped is None
    rows = [shard.table(TABLE).export() for shard in shards]
    second = learn(learner, NEXT)
    assert second.probabilities is None
    assert second.dropped is not None
    assert "finite" in second.dropped
    for shard, before in zip(shards, rows, strict=True):
        assert shard.positions() == {"p": 80}
        assert shard.trained.examples == 40
        after = shard.table(TABLE).export()
        for name in ("fids", "weights", "state", "last_seen_s"):
            assert getattr(after, name).tobytes() == getattr(before, name).tobytes()
    # Once more: by now it is behind the shards, and no loss to report.
    again = learn(learner, NEXT)
    assert (again.probabilities, again.dropped) == (None, None)


def learners() -> list[tuple[Learner, Shard]]:
    batch_shard, example_shard = make_shard(), make_shard()
    return [
        (batch_learner(make_model(), [batch_shard]), batch_shard),
        (example_learner(example_shard), example_shard),
    ]


@pytest.mark.parametrize("kind", ["logistic", "fm"])
@pytest.mark.parametrize("spoilers", [{5: np.nan}, {5: np.inf}, {0: -np.inf, 39: 1e20}])
def test_examples_that_corrupt_gradients_are_removed_from_the_batch(
    kind: str, spoilers: dict[int, float]
) -> None:
    """The others teach what they would if it had no numbers, and no error."""
    dense = NEXT.batch.dense.copy()
    dense[list(spoilers)] = np.array([*spoilers.values()], np.float32)[:, None]
    shard = make_shard(kind)
    learner = batch_learner(make_model(kind), [shard])
    learn(learner, FIRST)
    before = shard.table(TABLE).export().weights.copy()
    bad = replace(NEXT, batch=replace(NEXT.batch, dense=dense))
    learned = learn(learner, bad)
    assert learned.dropped is None
    assert learned.probabilities is not None
    assert np.isfinite(learned.probabilities).all()
    assert learned.spoilers is not None
    assert sorted(learned.spoilers.tolist()) == sorted(spoilers)
    assert shard.trained.examples == 80 - len(spoilers)
    assert shard.positions() == {"p": 80}
    after = shard.table(TABLE).export().weights
    assert np.isfinite(after).all()
    assert after.tobytes() != before.tobytes()
    again = learn(learner, bad)
    assert (again.probabilities, again.dropped, again.spoilers) == (None, None, None)


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_per_example_training_drops_a_batch_with_non_finite_inputs(value: float) -> None:
    learner, shard = learners()[1]
    learn(learner, FIRST)
    weights = shard.table(TABLE).export().weights
    dense = shard.pull_dense()["linear"]
    dense_inputs = NEXT.batch.dense.copy()
    dense_inputs[5] = value
    bad = replace(NEXT, batch=replace(NEXT.batch, dense=dense_inputs))
    learned = learn(learner, bad)
    assert learned.probabilities is None
    assert learned.dropped is not None
    assert shard.positions() == {"p": 80}
    np.testing.assert_array_equal(shard.table(TABLE).export().weights, weights)
    np.testing.assert_array_equal(shard.pull_dense()["linear"], dense)
    again = learn(learner, bad)
    assert (again.probabilities, again.dropped) == (None, None)
    assert learn(learner, prepared(records(80, 90))[0]).probabilities is not None


@pytest.mark.parametrize("number", [0, 1], ids=["batch", "example"])
def test_empty_batch_advances_the_position(number: int) -> None:
    learner, shard = learners()[number]
    learned = learn(learner, prepared(reject_all(records(0, 40)))[0])
    assert learned.probabilities is not None
    assert learned.probabilities.size == 0
    assert shard.positions() == {"p": 40}
    assert len(shard.table(TABLE)) == 0


@pytest.mark.parametrize("number", [0, 1], ids=["batch", "example"])
def test_duplicate_batch_causes_no_update(number: int) -> None:
    learner, shard = learners()[number]
    assert learn(learner, FIRST).probabilities is not None
    before = shard.digest()
    again = learn(learner, FIRST)
    assert (again.probabilities, again.dropped) == (None, None)
    assert shard.digest() == before


@pytest.mark.parametrize("number", [0, 1], ids=["batch", "example"])
def test_predictions_are_made_before_the_update(number: int) -> None:
    learner, _ = learners()[number]
    learned = learn(learner, prepared(records(0, 1))[0])
    assert learned.probabilities is not None
    assert learned.probabilities.tolist() == [0.5]


def test_example_and_batch_learners_agree_at_batch_size_one() -> None:
    """Both take the same step where an example is a batch of its own and no fid comes twice in it."""
    (by_batch, left), (by_example, right) = learners()
    for offset in range(120):
        [batch] = prepared(records(offset, offset + 1))
        unique = np.unique(batch.batch.columns["tags"].fids)
        columns = {**batch.batch.columns, "tags": FidColumn(unique, np.array([0, len(unique)]))}
        batch = replace(batch, batch=replace(batch.batch, columns=columns))
        first, second = learn(by_batch, batch), learn(by_example, batch)
        assert first.probabilities is not None
        assert second.probabilities is not None
        np.testing.assert_allclose(first.probabilities, second.probabilities, atol=1e-6)
    fids = left.table(TABLE).export().fids.copy()
    rows = [shard.table(TABLE).pull(fids) for shard in (left, right)]
    np.testing.assert_allclose(rows[0], rows[1], atol=1e-6)


def test_shard_rejection_is_raised() -> None:
    shard = make_shard(capacity_rows=3)
    for learner in (batch_learner(make_model(), [shard]), example_learner(shard)):
        with pytest.raises(TableFullError):
            learn(learner, FIRST)
    assert len(shard.table(TABLE)) == 0
    assert shard.positions() == {}


@pytest.mark.parametrize("number", [0, 1], ids=["batch", "example"])
def test_a_push_of_a_former_owner_is_rejected(number: int) -> None:
    shard = make_shard()
    former, present = [
        (batch_learner(make_model(), [shard], generation), example_learner(shard, generation))
        for generation in (2, 3)
    ]
    learn(present[number], FIRST)
    with pytest.raises(StaleGenerationError):
        learn(former[number], NEXT)
    assert learn(present[number], NEXT).probabilities is not None


def test_per_example_training_requires_a_single_table() -> None:
    spec = FeatureSpec((Categorical("a", "a", 1, table="x"), Categorical("b", "b", 2, table="y")))
    shard = Shard(ShardSpec("m", (), (DenseSpec("linear", (1,), Sgd(1.0)),)))
    with pytest.raises(WorkerError, match="grain: batch"):
        example_learner(shard, layout=spec.layout)


@pytest.mark.parametrize(
    "batch", [replace(FIRST.batch, spans=()), replace(FIRST.batch, labels=None)]
)
def test_prediction_batch_cannot_be_used_for_training(batch: Batch) -> None:
    for learner, _ in learners():
        with pytest.raises(WorkerError, match="assemble the batch from a stream"):
            learn(learner, replace(FIRST, batch=batch))


def test_fm_predictions_match_its_forward_pass() -> None:
    shard, model = make_shard("fm"), make_model("fm")
    lookups = make_ready(FIRST).lookups
    rows = shard.pull({TABLE: lookups[TABLE].fids})
    expected = sigmoid(model.forward(Inputs(FIRST.batch, lookups, rows, shard.pull_dense())))
    learned = learn(batch_learner(make_model("fm"), [shard]), FIRST)
    assert learned.probabilities is not None
    assert learned.probabilities.tobytes() == expected.tobytes()


@pytest.mark.parametrize(
    ("pooling", "second_slot", "distinct"),
    [(None, 2, True), ("sum", 2, False), (None, 1, False)],
)
def test_push_indicates_whether_an_examples_fids_are_distinct(
    monkeypatch: pytest.MonkeyPatch, pooling: Pooling | None, second_slot: int, distinct: bool
) -> None:
    """What it is told decides whether learning takes the faster path; the bits are the same."""
    fields = (FidField("a", 1, "t"), FidField("b", second_slot, "t", pooling))
    shard = Shard(ShardSpec("m", (TableSpec("t", 1, Sgd(1.0)),)))
    reported: list[ExamplePush] = []
    monkeypatch.setattr(shard, "train_examples", reported.append)
    offsets = None if pooling is None else np.arange(3)
    batch = Batch(
        size=2,
        columns={
            "a": FidColumn(np.array([1, 2], np.uint64)),
            "b": FidColumn(np.array([3, 4], np.uint64), offsets),
        },
        dense=np.empty((2, 0), np.float32),
        event_ts_us=np.zeros(2, np.int64),
        labels=np.zeros(2, np.float32),
        spans=(Span("p", 0, 2),),
    )
    layout = FeatureLayout(fields)
    learn(example_learner(shard, layout=layout), PreparedBatch(FIRST.records, batch), layout)
    assert [examples.distinct for examples in reported] == [distinct]
