"""The order in which local workers get their shard."""

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from trilith.ps.optimizers import Sgd
from trilith.ps.server import concurrent_shard
from trilith.ps.server.concurrent_shard import ConcurrentShard, ShardServerLimits
from trilith.ps.shard import Shard, ShardSpec
from trilith.ps.table import TableSpec

LAYERED, PLAIN = SimpleNamespace(vectors=()), SimpleNamespace(vectors=None)


@pytest.fixture
def shard(monkeypatch):
    monkeypatch.setattr(Shard, "learn_examples", lambda *_: "trained")
    spec = ShardSpec("m", (TableSpec("rows", 1, Sgd()),))
    shard = ConcurrentShard("test", Shard(spec), 1, ShardServerLimits())
    shard.lead(1, 0, None)
    return shard


def test_a_worker_with_layers_pulls_before_another_one_trains(shard, monkeypatch):
    monkeypatch.setattr(concurrent_shard, "_PULL_WAIT_S", 60.0)
    shard.learn_examples(LAYERED)
    with ThreadPoolExecutor(1) as other:
        waiting = other.submit(shard.learn_examples, LAYERED)
        with pytest.raises(TimeoutError):
            waiting.result(0.05)
        shard.pull({}, dense=True)
        assert waiting.result(30) == "trained"
        assert other.submit(shard.learn_examples, LAYERED).result(30) == "trained"


@pytest.mark.parametrize(("examples", "wait_s"), [(PLAIN, 60.0), (LAYERED, 0.005)])
def test_training_continues_if_no_pull_follows(shard, monkeypatch, examples, wait_s):
    monkeypatch.setattr(concurrent_shard, "_PULL_WAIT_S", wait_s)
    shard.learn_examples(examples)
    with ThreadPoolExecutor(1) as other:
        assert other.submit(shard.learn_examples, examples).result(30) == "trained"
