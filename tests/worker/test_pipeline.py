"""Calls under way change when things are done, and nothing of what is learned once they are in turn."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.more import extra_cases
from tests.worker.elsewhere import TIMEOUT_S, Shards
from tests.worker.learning import (
    FEATURES,
    TABLE,
    batch_learner,
    learn,
    make_model,
    make_ready,
    prepared,
    records,
    reject_all,
)
from tests.worker.learning import make_shard as learning_shard
from trilith.base.clock import SystemClock
from trilith.base.errors import ShardUnavailableError
from trilith.job.model_spec import redistribute_shards
from trilith.model.models.counting import Counting
from trilith.model.models.registry import build_model
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import AdaGrad, Sgd
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.table import TableSpec
from trilith.worker.learning.learners import BatchLearner
from trilith.worker.learning.pipeline import PipelinedLearner
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.stream.micro_batch import concat_micro_batches

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Gradients, Inputs
    from trilith.model.model import Model
    from trilith.worker.learning.learners import BatchOutcome, Learner
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.preparation import PreparedBatch

pytestmark = pytest.mark.system

COUNT = TableSpec(TABLE, 1, Sgd(1.0), capacity_rows=1_000)


def stream(batches: int, size: int = 20) -> list[PreparedBatch]:
    """With an empty batch and a ruled-out one in the middle."""
    found = [records(n * size, (n + 1) * size) for n in range(batches)]
    found[batches // 2] = reject_all(found[batches // 2])
    return prepared(*found)


def learner_of(model: Model, client: RoutingClient, staleness: int, generation: int = 0) -> Learner:
    """The learner that a worker takes for this staleness."""
    stages = StageTimer(SystemClock())
    if staleness == 0:
        return BatchLearner(model, client, generation, stages)
    return PipelinedLearner(
        model, client, staleness=staleness, generation=generation, stages=stages
    )


def run(learner: Learner, batches: Sequence[PreparedBatch]) -> list[BatchOutcome]:
    """All of it, as far ahead as it allows."""
    outcomes: list[BatchOutcome] = []
    left = list(batches)
    try:
        while left or learner.has_next:
            while left and not learner.is_full:
                learner.enqueue(make_ready(left.pop(0)))
            learner.train_next()
            outcomes += learner.collect()
        learner.flush()
        outcomes += learner.collect()
    finally:
        learner.close()
    assert learner.wait_closed(TIMEOUT_S)
    return outcomes


@pytest.mark.parametrize("kind", ["logistic", "fm", "deepfm"])
@pytest.mark.parametrize("number", [1, 3])
def test_pipeline_with_one_batch_in_flight_equals_the_batch_learner(kind: str, number: int) -> None:
    def model() -> Model:
        return build_model("deepfm", FEATURES.layout, {"dim": 4, "hidden": [8]})

    make = model if kind == "deepfm" else lambda: make_model(kind)
    shape = make()
    table = TableSpec(
        TABLE, shape.row_width, AdaGrad(0.1), learning_shard("fm").spec.tables[0].initializer,
        capacity_rows=1_000,
    )  # fmt: skip
    dense = tuple(
        DenseSpec(name, s.shape, AdaGrad(0.1), s.init_scale)
        for name, s in shape.dense_shapes().items()
    )
    specs = redistribute_shards([ShardSpec("m", (table,), dense)], number)
    plain_shards, two = [Shard(spec) for spec in specs], [Shard(spec) for spec in specs]
    batches = stream(12)
    plain = batch_learner(make(), plain_shards, generation=3)
    with PipelinedLearner(
        make(), RoutingClient(two), staleness=2, generation=3, stages=StageTimer(SystemClock())
    ) as pipelined:
        for batch in batches:
            expected, learned = learn(plain, batch), learn(pipelined, batch)
            assert expected.probabilities is not None
            assert learned.probabilities is not None
            assert learned.probabilities.tobytes() == expected.probabilities.tobytes()
    assert [shard.digest() for shard in two] == [shard.digest() for shard in plain_shards]


class Watching(RoutingClient):
    """Notes how many batches are behind when rows are asked for, and how many pushes are under way."""

    def __init__(self, shards: Shards) -> None:
        routing_table = shards.routing_table
        super().__init__(
            [
                shards.connect(leader, len(routing_table.leaders))
                for leader in routing_table.leaders
                if leader
            ]
        )
        self.watched = shards
        self.most_ahead = self.most_in_flight = self.pulls = self.begun = self.done = 0

    def begin_pull(self, *args: object, **kwargs: object):  # type: ignore[no-untyped-def]
        self.most_ahead = max(self.most_ahead, self.pulls - self.begun)
        self.pulls += 1
        return super().begin_pull(*args, **kwargs)  # type: ignore[arg-type]

    def begin_push(self, *args: object, **kwargs: object):  # type: ignore[no-untyped-def]
        self.begun += 1
        self.most_in_flight = max(self.most_in_flight, self.begun - self.done)
        pending = super().begin_push(*args, **kwargs)  # type: ignore[arg-type]
        outer = self

        class Noted:
            def result(self) -> object:
                result = pending.result()
                outer.done += 1
                return result

        return Noted()


def counting_specs(number: int) -> list[ShardSpec]:
    return [ShardSpec("m", (COUNT,), shard=shard) for shard in range(number)]


@pytest.mark.parametrize("staleness", [0, 1, 2, 4])
@pytest.mark.parametrize("number", [1, 2])
def test_rows_are_never_staler_than_allowed(staleness: int, number: int) -> None:
    shards = Shards(counting_specs(number), np.random.default_rng(1))
    client = Watching(shards)
    batches = prepared(*[records(n * 20, (n + 1) * 20) for n in range(40)])
    outcomes = run(learner_of(Counting(FEATURES.layout), client, staleness), batches)
    assert [outcome.prepared for outcome in outcomes] == batches
    # A pull runs after the pushes that began before it, so it misses at most `staleness` of them.
    assert client.most_ahead <= staleness
    assert client.most_in_flight <= staleness + 1
    reference = [Shard(spec) for spec in counting_specs(number)]
    plain = batch_learner(Counting(FEATURES.layout), reference)
    for batch in batches:
        learn(plain, batch)
    # Counting sees nothing of the rows, so that nothing depends on how old they are.
    assert [p.shard.digest() for p in shards.processes] == [s.digest() for s in reference]
    shards.close()


def mixed_partition_batch(number: int, size: int = 20) -> MicroBatch:
    """Batch `number` of a stream in which partition q begins at the third batch, and r at the fifth."""
    parts, place = [], number * size
    for name, first in (("p", 0), ("q", 3), ("r", 5)):
        if number >= first:
            begin = (number - first) * size
            own = records(begin, begin + size, partition=name)
            at = place + own.places - begin
            parts.append(replace(own, begin=place, end=place + size, places=at))
            place += size
    return concat_micro_batches(parts)


@pytest.mark.parametrize("staleness", [0, 1, 3])
def test_first_push_of_a_partition_is_acknowledged_before_the_second(staleness: int) -> None:
    """A shard takes anything as the first: were that lost, nobody would miss it."""
    shards = Shards(counting_specs(2), np.random.default_rng(1))
    client = Watching(shards)
    real, acknowledged = client.begin_push, []

    def recorded(*args: object, **kwargs: object) -> object:
        acknowledged.append(client.done)
        return real(*args, **kwargs)

    client.begin_push = recorded  # type: ignore[method-assign]
    batches = prepared(*[mixed_partition_batch(number) for number in range(9)])
    outcomes = run(learner_of(Counting(FEATURES.layout), client, staleness), batches)
    assert [outcome.prepared for outcome in outcomes] == batches
    for first in (0, 3, 5):
        assert acknowledged[first + 1] > first
    for process in shards.processes:
        assert process.shard.positions() == {"p": 180, "q": 120, "r": 80}
    shards.close()


class Meeting(Counting):
    """A model that computes a batch only once `met` says that something else has happened."""

    def __init__(self, met: Callable[[int], bool]) -> None:
        super().__init__(FEATURES.layout)
        self.met = met
        self.batches = 0

    def forward(self, inputs: Inputs) -> F32:
        assert self.met(self.batches), f"batch {self.batches} was computed alone"
        self.batches += 1
        return super().forward(inputs)


def test_next_pull_and_previous_push_overlap_with_computation() -> None:
    shards = Shards(counting_specs(2), np.random.default_rng(1))
    client = Watching(shards)
    changed = threading.Condition()
    real = client.begin_pull

    def recorded(*args: object, **kwargs: object) -> object:
        pending = real(*args, **kwargs)
        with changed:
            changed.notify_all()
        return pending

    client.begin_pull = recorded  # type: ignore[method-assign]

    def met(batch: int) -> bool:
        """While batch n computes, the rows of the next come to be asked for, its own push not begun."""
        with changed:
            reached = changed.wait_for(lambda: client.pulls >= min(batch + 2, 10), TIMEOUT_S)
        return reached and client.begun == batch

    batches = prepared(*[records(n * 20, (n + 1) * 20) for n in range(10)])
    outcomes = run(learner_of(Meeting(met), client, 1), batches)
    assert len(outcomes) == 10
    shards.close()


class Sometimes(Counting):
    """Every third batch has a gradient that no shard takes, every fifth an output that is none."""

    def forward(self, inputs: Inputs) -> F32:
        self.number = inputs.batch.spans[0].begin // 20 + 1
        logits = super().forward(inputs)
        if self.number % 5 == 0:
            logits[0] = np.nan
        return logits

    def backward(self, dlogits: F32) -> Gradients:
        gradients = super().backward(dlogits)
        if self.number % 3 == 0:
            gradients.rows[TABLE][0] = np.inf
        return gradients


@pytest.mark.parametrize("staleness", [0, 1, 3])
@pytest.mark.parametrize("number", [1, 2])
def test_pipeline_drops_exactly_the_same_non_finite_batches(staleness: int, number: int) -> None:
    shards = Shards(counting_specs(number), np.random.default_rng(1))
    batches = stream(16)
    reference = [Shard(spec) for spec in counting_specs(number)]
    plain = batch_learner(Sometimes(FEATURES.layout), reference)
    expected = [learn(plain, batch).dropped for batch in batches]
    assert len(set(expected)) == 3
    outcomes = run(learner_of(Sometimes(FEATURES.layout), Watching(shards), staleness), batches)
    assert [outcome.learned.dropped for outcome in outcomes] == expected
    assert [p.shard.digest() for p in shards.processes] == [s.digest() for s in reference]
    shards.close()


@pytest.mark.parametrize(
    ("seed", "staleness"),
    [
        *((seed, (0, 1, 3)[seed % 3]) for seed in range(6)),
        *extra_cases((seed, staleness) for seed in range(6, 12) for staleness in (0, 1, 3)),
    ],
)
def test_any_failure_is_raised_and_acknowledged_pushes_are_tracked(
    seed: int, staleness: int
) -> None:
    print("seed", seed)
    rng = np.random.default_rng(seed)
    shards = Shards(counting_specs(2), rng)
    left = prepared(*[records(n * 20, (n + 1) * 20) for n in range(60)])
    total = [*left]
    learner = learner_of(Counting(FEATURES.layout), Watching(shards), staleness)
    known: list[BatchOutcome] = []
    fails_after = int(rng.integers(40))

    def learn_on() -> None:
        while left:
            while left and not learner.is_full:
                learner.enqueue(make_ready(left.pop(0)))
            learner.train_next()
            known.extend(learner.collect())
            for process in shards.processes:
                process.loss = 0.3 if len(known) >= fails_after else 0.0

    with pytest.raises(ShardUnavailableError):
        learn_on()
    settled, doubtful = learner.close()
    assert learner.wait_closed(TIMEOUT_S)
    known += settled
    assert [outcome.prepared for outcome in [*known, *doubtful]] == total[
        : len(known) + len(doubtful)
    ]
    assert len(doubtful) <= staleness + 1
    reached = [process.shard.positions().get("p", 0) for process in shards.processes]
    assert all(20 * len(known) <= at <= 20 * (len(known) + len(doubtful)) for at in reached)
    assert learner.close() == ([], [])
    shards.close()


def test_pipeline_rejects_a_staleness_of_zero() -> None:
    client = RoutingClient([Shard(counting_specs(1)[0])])
    with pytest.raises(ValueError, match="at least 1"):
        PipelinedLearner(
            Counting(FEATURES.layout),
            client,
            staleness=0,
            generation=0,
            stages=StageTimer(SystemClock()),
        )
