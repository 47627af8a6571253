"""While a push trains its output stages, workers may use the shard, but all else sees whole pushes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Event

import numpy as np
import pytest

from tests.conditions import until
from tests.ps.example_streams import Stream, shard_of
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import Sgd
from trilith.ps.server.concurrent_shard import ConcurrentShard, ShardServerLimits
from trilith.ps.shard.example_push import OutputStages
from trilith.ps.shard.shard import Shard

STREAM, DEADLINE_S = Stream(0), 60
STEP = {"out": np.full(2, -1, np.float32)}


@pytest.fixture
def shard():
    spec = shard_of().spec
    spec = replace(spec, dense=(*spec.dense, DenseSpec("out", (2,), Sgd(1.0))))
    shard = ConcurrentShard("here", Shard(spec), 1, ShardServerLimits())
    shard.lead(1, 0)
    return shard


def batch(number, observed=lambda *_: STEP, **changes):
    examples = STREAM.examples(10 * number, 10 * number + 10)
    return replace(examples, observed=OutputStages(observed, ["out"]), **changes)


def output_weights(shard):
    return shard.pull({}, dense=True).dense["out"].tolist()


@pytest.fixture
def halfway(shard):
    """Stop a push once it has changed half of the variable. Yield threads, and the event that resumes it."""
    shard_of().train_examples(STREAM.examples(0, 1))  # compiles the kernel before any deadline
    stopped, resume = Event(), Event()

    def observed(_, store):
        store.kernel_args("out")[1][0] += 1
        stopped.set()
        assert resume.wait(DEADLINE_S)
        store.kernel_args("out")[1][1] += 1
        return {}

    with ThreadPoolExecutor(3) as threads:
        push = threads.submit(shard.train_examples, batch(0, observed))
        try:
            assert stopped.wait(DEADLINE_S)
            yield threads, resume
        finally:
            resume.set()
        push.result()


def wait_until_blocked(shard):
    until(lambda: len(shard._lock.second._waiters) == 1, lambda: "a call that waits for the push")


@pytest.mark.system
def test_pull_during_output_stage_training_returns_old_weights_without_waiting(shard, halfway):
    threads, _ = halfway
    pulled = threads.submit(shard.pull, {}, dense=True).result(DEADLINE_S / 2)
    assert pulled.dense["out"].tolist() == [0, 0]
    assert pulled.dense["linear"].any()


@pytest.mark.system
@pytest.mark.parametrize(
    ("changes", "records"), [({}, 20), ({"statistics": STEP, "observed": lambda *_: {}}, 10)]
)
def test_next_push_overlaps_output_stage_training_unless_it_changes_the_outputs(
    shard, halfway, changes, records
):
    threads, resume = halfway
    push = threads.submit(shard.train_examples, batch(1, **changes))
    wait_until_blocked(shard)
    assert shard._shard.trained.records == records
    resume.set()
    push.result()
    assert output_weights(shard) == [2, 2]


@pytest.mark.system
def test_model_version_includes_the_whole_push(shard, halfway):
    threads, resume = halfway
    before = shard.uncommitted.newest_cursor
    seal = threads.submit(shard.seal, None, 0)
    wait_until_blocked(shard)
    resume.set()
    seal.result()
    [block] = shard.read(before, 0)
    assert (block.positions, block.dense["out"].weights.tolist()) == ({"p": 10}, [1, 1])


def test_duplicate_push_does_not_train_the_output_stages_again(shard):
    assert shard.train_examples(batch(0)) is not None
    assert shard.train_examples(batch(0)) is None
    assert output_weights(shard) == [1, 1]


def test_an_error_in_the_output_stages_releases_the_shard(shard):
    with pytest.raises(ZeroDivisionError):
        shard.train_examples(batch(0, lambda *_: 1 / 0))
    shard.train_examples(batch(1))
    assert output_weights(shard) == [1, 1]
