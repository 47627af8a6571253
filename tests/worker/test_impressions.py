"""Records that become several examples: batches hold them whole, and each is learned whole or not at all."""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.e2e.jobs import job_text
from trilith.base.clock import ManualClock
from trilith.job import parse_job
from trilith.job.spec_builder import build_spec
from trilith.model.assembly.assemble import ExampleSpec
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.assembly.explode import ExplodeSpec
from trilith.model.features import Categorical, FeatureSpec, Numeric
from trilith.model.features.lookup import LookupBuilder
from trilith.model.labeling.labels import LabelSpec
from trilith.model.models.registry import build_model
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import AdaGrad
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec
from trilith.worker.learning.learners import BatchLearner, Ready
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.stream.batching import OffsetSizes, iter_batches
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.preparation import prepare_batches

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32

EXPLODE = ExplodeSpec(
    {"item": "shown", "price": "prices"}, repeated=("user",), positive_at="clicked", max_items=20
)
EXAMPLES = ExampleSpec(
    FeatureSpec(
        (Categorical("user", "user", 1), Categorical("item", "item", 2), Numeric("p", "price"))
    ),
    LabelSpec("label"),
    EventTimeSpec("ts", "us"),
    EXPLODE,
)
Prices = list[float | None]


def make_micro_batch(begin: int, records: Sequence[Prices]) -> MicroBatch:
    """Records of a partition from begin on; the prices say how many items each has."""
    at = np.arange(begin, begin + len(records))
    columns = {
        "user": pa.array([f"u{i}" for i in at], pa.string()),
        "shown": pa.array([[*range(len(labels))] for labels in records], pa.list_(pa.int64())),
        "prices": pa.array(list(records), pa.list_(pa.float64())),
        "clicked": pa.array([0 if labels else None for labels in records], pa.int64()),
    }
    return MicroBatch(
        begin, begin + len(at), ("p",), (begin,), None, at, pa.RecordBatch.from_pydict(columns), at
    )


def test_a_model_warns_that_it_cannot_train_on_the_later_labels_of_a_feed() -> None:
    labels = [{"column": "click"}, {"column": "buy", "given": "click"}]
    features = [{"name": "item", "kind": "categorical"}]
    text = job_text(label=None, labels=labels, features=features, model={"kind": "deepfm"})
    columns = {"item": [1, 1], "click": [1, 1], "buy": [None, 1], "tally": ["not", "labeled"]}
    raw = replace(make_micro_batch(0, [[], []]), columns=pa.RecordBatch.from_pydict(columns))
    [prepared] = prepare_batches([raw], build_spec(parse_job(text)).examples)
    assert prepared.batch.size == 1
    assert any("only the click is trained" in note for note in prepared.notes)


sizes = st.lists(st.integers(0, 25), min_size=1, max_size=40)


@given(sizes, st.integers(1, 30), st.lists(st.integers(0, 40)), st.none() | st.integers(1, 45))
def test_batch_has_as_many_whole_multi_item_records_as_fit(
    counts: list[int], batch_size: int, cuts: list[int], stop: int | None
) -> None:
    records: list[Prices] = [[1.0] * count for count in counts]
    edges = [0, *sorted(cut % (len(records) + 1) for cut in cuts), len(records)]
    pieces = (make_micro_batch(a, records[a:b]) for a, b in itertools.pairwise(edges))
    found = list(iter_batches(pieces, 0, lambda _: batch_size, stop, OffsetSizes(EXPLODE.sizes)))
    end = len(records) if stop is None else min(stop, len(records))
    # One that is empty, or too long to be used, counts as one.
    weights = [count if 0 < count <= EXPLODE.max_items else 1 for count in counts]
    expected, begin = [], 0
    while begin < end:
        upto = begin + 1
        while upto < end and sum(weights[begin : upto + 1]) <= batch_size:
            upto += 1
        expected.append((begin, upto))
        begin = upto
    assert [(batch.begin, batch.end) for batch in found] == expected
    # Whoever goes on after any of them has the same ones.
    for number, (begin, _) in enumerate(expected):
        rest = iter_batches(
            iter([make_micro_batch(begin, records[begin:])]),
            begin,
            lambda _: batch_size,
            stop,
            OffsetSizes(EXPLODE.sizes),
        )
        assert [(batch.begin, batch.end) for batch in rest] == expected[number:]


@given(st.lists(st.lists(st.none() | st.floats(0, 9), max_size=4), min_size=1, max_size=12))
def test_record_is_trained_on_atomically(records: list[Prices]) -> None:
    [batch] = prepare_batches([make_micro_batch(100, records)], EXAMPLES)
    good = [i for i, prices in enumerate(records) if prices and None not in prices]
    expected = [100 + i for i in good for _ in records[i]]
    assert batch.records.places.tolist() == batch.batch.event_ts_us.tolist() == expected
    assert batch.records.columns.column("user").to_pylist() == [f"u{i}" for i in expected]
    assert batch.batch.dense[:, 0].tolist() == pytest.approx(
        [price for i in good for price in records[i]]
    )
    assert batch.batch.labels is not None
    assert batch.batch.labels.sum() == len(good)
    assert batch.batch.spans == (Span("p", 100, 100 + len(records)),)
    assert [r.offset for r in batch.records.rejected] == [
        100 + i for i in range(len(records)) if i not in good
    ]


def train_on_stream(
    stream: list[MicroBatch], examples: ExampleSpec
) -> tuple[dict[str, Any], list[F32]]:
    """What a shard holds after a stream, and what was predicted of it."""
    model = build_model("logistic", examples.features.layout, {})
    table = TableSpec("embedding", model.row_width, AdaGrad(0.1), Initializer())
    dense = tuple(DenseSpec(n, s.shape, AdaGrad(0.1)) for n, s in model.dense_shapes().items())
    shard = Shard(ShardSpec("m", (table,), dense))
    lookups = LookupBuilder(examples.features.layout.tables)
    learner = BatchLearner(model, RoutingClient([shard]), 0, StageTimer(ManualClock()))
    predicted = []
    for batch in prepare_batches(stream, examples):
        learner.enqueue(Ready(batch, lookups.build(batch.batch)))
        learner.train_next()
        [outcome] = learner.collect()
        assert outcome.learned.probabilities is not None
        predicted.append(outcome.learned.probabilities)
    rows = shard.table("embedding").export()
    order = np.argsort(rows.fids)
    return {
        "fids": rows.fids[order].tolist(),
        "weights": rows.weights[order].tobytes(),
        "dense": {name: values.tobytes() for name, values in shard.pull_dense().items()},
    }, predicted


def test_multi_item_records_train_the_same_model_as_a_flat_log() -> None:
    random = np.random.default_rng(7)
    records: list[Prices] = [random.random(4).tolist() for _ in range(60)]
    stream = list(
        iter_batches(
            iter([make_micro_batch(0, records)]), 0, lambda _: 32, None, OffsetSizes(EXPLODE.sizes)
        )
    )
    assert {batch.end - batch.begin for batch in stream} == {8, 4}
    found = EXPLODE.explode(make_micro_batch(0, records).columns)
    flat = MicroBatch(
        *(0, 240, ("p",), (0,), None, np.arange(240)),
        found.columns,
        np.repeat(np.arange(60), 4),
    )
    without = replace(EXAMPLES, explode=None)
    rows, predicted = train_on_stream(stream, EXAMPLES)
    same, again = train_on_stream(list(iter_batches(iter([flat]), 0, lambda _: 32)), without)
    assert rows == same
    np.testing.assert_array_equal(np.concatenate(predicted), np.concatenate(again))


def test_quarantined_record_shows_the_offending_item() -> None:
    [batch] = prepare_batches([make_micro_batch(0, [[1.0, None, 2.0]])], EXAMPLES)
    [rejected] = batch.records.rejected
    assert '"item": 1, "price": null' in rejected.record
    assert batch.batch.size == 0
