"""With remote shards, a push shares a round trip with the next batch's reads, and trains the same model."""

from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest

from tests.ps.net.loopback import LoopbackShard
from tests.simulation.environment import simulation
from tests.worker.counted import Page, Stream
from tests.worker.framed import Worker
from trilith.base.errors import ShardUnavailableError
from trilith.ingest.stream.prefetch import IDLE, Prefetcher
from trilith.ps.shard.shard import Shard
from trilith.worker import batch_loop
from trilith.worker.learning import learners
from trilith.worker.learning.step import compute_step
from trilith.worker.learning.step_runner import StepRunner
from trilith.worker.learning.weight_pulls import WeightPulls, WeightRequest

pytestmark = pytest.mark.system

BATCHES, BATCH = 8, 16
FEATURES = [{"name": name, "kind": "categorical"} for name in ("user", "item")]
HISTORY = {"name": "seen", "kind": "history", "of": "item", "by": "user", "last": 2}
STATISTICS = {"of": ["user", "item"]}
NUMERIC = {"label": {"column": "rating", "loss": "squared"}, "pairs": "auto", "statistics": None}


def make_plan(changes=(), **train):
    rng = np.random.default_rng(1)
    pages = [
        Page(
            second,
            int(rng.integers(9)),
            tuple(rng.integers(30, size=2).tolist()),
            ((1,), (0,)),
            ratings=tuple(rng.normal(3, 1, 2).tolist()),
        )
        for second in range(BATCHES * BATCH // 2)
    ]
    stream = Stream({"p": pages}, "impression", statistics=STATISTICS, changes=dict(changes))
    return stream.plan(BATCH, shards=2, **train)


def remote_shards(plan):
    return [LoopbackShard(Shard(spec), len(plan.shards)) for spec in plan.shards]


def digests(handles):
    return [handle.shard.digest() for handle in handles]


def local_digests(plan):
    shards = [*map(Shard, plan.shards)]
    assert Worker(plan).train(shards)
    return [shard.digest() for shard in shards]


@pytest.fixture
def fast_reader(monkeypatch):
    """Make the next batch always ready."""
    monkeypatch.setattr(Prefetcher, "next_with_timeout", lambda prefetcher, _: next(prefetcher))


@pytest.mark.parametrize(
    ("changes", "train", "frames"),
    [
        ({"statistics": None}, {}, [["push", "pull"]]),
        ({}, {}, [["push", "pull", "pull"]]),
        ({}, {"grain": "batch"}, [["push", "pull", "pull"]]),
        (NUMERIC, {}, [["push", "pull", "pull"]]),
        # The IDs of the weights depend on the history.
        ({"features": [*FEATURES, HISTORY]}, {}, [["push", "pull"], ["pull"]]),
    ],
    ids=["stateless", "statistics", "batches", "numeric", "history"],
)
@pytest.mark.usefixtures("fast_reader")
def test_a_batch_takes_one_frame_for_each_level_of_dependent_reads(
    monkeypatch, changes, train, frames
):
    monkeypatch.setattr(batch_loop, "needs_check", lambda *_: False)
    plan = make_plan(changes, **train)
    shards = remote_shards(plan)
    assert Worker(plan).train(shards)
    assert digests(shards) == local_digests(plan)
    for shard in shards:
        assert shard.request_kinds[len(frames) :] == [*frames * (BATCHES - 1), ["push"]]


@pytest.mark.usefixtures("fast_reader")
def test_a_pipelined_batch_reads_its_state_in_the_frame_of_its_weights(monkeypatch):
    monkeypatch.setattr(batch_loop, "needs_check", lambda *_: False)
    plan = make_plan(grain="batch")
    plan = replace(plan, train=replace(plan.train, staleness=1))
    shards = remote_shards(plan)
    with simulation(0):  # its scheduler runs the collecting thread only during waits
        assert Worker(plan).train(shards)
    assert digests(shards) == local_digests(plan)
    pulls = [frame.count("pull") for frame in shards[0].request_kinds if "pull" in frame]
    assert pulls == [2] * BATCHES


@pytest.mark.parametrize("changes", [{}, {"pairs": "auto"}, {"features": [*FEATURES, HISTORY]}])
@pytest.mark.usefixtures("fast_reader")
def test_a_pipelined_batch_sees_each_earlier_update_once(changes):
    def inputs(staleness):
        plan, batches = make_plan(changes, grain="batch"), []
        plan = replace(plan, train=replace(plan.train, staleness=staleness))

        def record(_records, batch, _predictions):
            fids = [column.fids.tobytes() for column in batch.columns.values()]
            batches.append((batch.dense.tobytes(), fids))

        assert Worker(plan, on_batch=record).train(remote_shards(plan))
        return batches

    assert inputs(staleness=2) == inputs(staleness=0)


def test_a_push_leaves_at_once_if_no_batch_is_ready(monkeypatch):
    def next_with_timeout(prefetcher, timeout_s):
        return next(prefetcher) if timeout_s else IDLE

    monkeypatch.setattr(Prefetcher, "next_with_timeout", next_with_timeout)
    monkeypatch.setattr(batch_loop, "needs_check", lambda *_: False)
    plan = make_plan()
    shards = remote_shards(plan)
    assert Worker(plan).train(shards)
    assert shards[0].request_kinds == [["pull", "pull"], ["push"]] * BATCHES


@pytest.mark.usefixtures("fast_reader")
def test_an_interruption_finds_every_computed_batch_applied_and_counted(monkeypatch):
    plan, computed = make_plan(), []
    shards, worker = remote_shards(plan), Worker(plan)
    train_next = StepRunner.train_next

    def count(runner):
        computed.extend([runner] if runner.has_next and runner.holds_pushes else [])
        train_next(runner)

    def interruption():
        assert worker.stream.batches == len(computed)
        assert all(shard.positions().get("p", 0) == BATCH * len(computed) for shard in shards)
        return "land" if len(computed) == 3 else None

    monkeypatch.setattr(StepRunner, "train_next", count)
    assert not worker.train(shards, interruption)
    assert worker.stream.are_shards_aligned
    assert worker.train(shards)
    assert digests(shards) == local_digests(plan)


@pytest.mark.usefixtures("fast_reader")
def test_the_frozen_check_predicts_with_all_earlier_batches(monkeypatch):
    monkeypatch.setattr("trilith.worker.lookahead._LEAST_AGE", BATCH)
    plan = make_plan()

    def checks(shards):
        worker, predictions = Worker(plan), []

        def predict(client, prepared, *arguments):
            predictions.append(original(client, prepared, *arguments))
            return predictions[-1]

        original, worker.loop.learners.predict_slates = worker.loop.learners.predict_slates, predict
        assert worker.train(shards)
        return predictions

    assert checks(remote_shards(plan)) == checks([*map(Shard, plan.shards)]) != []


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.usefixtures("fast_reader")
def test_a_batch_whose_frame_fails_is_trained_on_and_counted_once(monkeypatch, is_applied):
    plan = make_plan()
    shards, worker = remote_shards(plan), Worker(plan)
    apply = shards[1].shard.push

    def fail_third(push):
        if push.spans[0].begin < 2 * BATCH:
            return apply(push)
        if is_applied:
            apply(push)
        raise ShardUnavailableError("shard 1", "the connection broke")

    with monkeypatch.context() as patch:
        patch.setattr(shards[1].shard, "push", fail_third)
        with pytest.raises(ShardUnavailableError):
            worker.train(shards)
    assert (worker.stream.batches, worker.stream.are_shards_aligned) == (2, False)
    assert worker.train(shards)
    assert worker.stream.ledger.examples == BATCHES * BATCH
    assert all(shard.positions() == {"p": BATCHES * BATCH} for shard in shards)


@pytest.mark.usefixtures("fast_reader")
def test_a_push_that_was_never_sent_is_not_in_doubt(monkeypatch):
    plan = make_plan()
    shards, worker = remote_shards(plan), Worker(plan)
    monkeypatch.setattr("trilith.worker.stream.pacing.Pacing.may_push", lambda _: False)
    reasons = iter([None, None, None, "land"])
    assert not worker.train(shards, lambda: next(reasons))
    assert not any("push" in frame for frame in shards[0].request_kinds)
    assert (worker.stream.batches, worker.stream.are_shards_aligned) == (0, True)


@pytest.mark.usefixtures("fast_reader")
def test_a_push_with_invalid_gradients_is_replaced_before_it_is_held(monkeypatch):
    def spoil_third(model, inputs):
        step = compute_step(model, inputs)
        if inputs.batch.spans[0].begin == 2 * BATCH:
            next(iter(step.rows.values())).grads[0] = np.nan
        return step

    monkeypatch.setattr(learners, "compute_step", spoil_third)
    plan = make_plan(grain="batch")
    shards, worker = remote_shards(plan), Worker(plan)
    assert worker.train(shards)
    assert worker.stream.ledger.examples < BATCHES * BATCH
    assert digests(shards) == local_digests(plan)


def test_an_early_pull_is_used_only_if_the_steps_keep_the_ids():
    client = Mock(begin_pull=Mock(side_effect=lambda fids, **_: fids["table"]))
    pulls, counts = WeightPulls(client), []
    for is_changed in (False, True, True, False, False):
        before = WeightRequest({"table": np.arange(3)}, dense=True)
        after = WeightRequest({"table": np.arange(2)}, dense=True) if is_changed else before
        client.begin_pull.reset_mock()
        pulls.begin_early(before)
        early = client.begin_pull.call_count
        assert pulls.begin(after) is after.fids["table"]
        counts.append((early, client.begin_pull.call_count))
    # After a wasted pull, the next batch makes none.
    assert counts == [(1, 1), (1, 2), (0, 1), (0, 1), (1, 1)]
