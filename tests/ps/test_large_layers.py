"""Large layers are pulled, sent and decayed without needless copies."""

from __future__ import annotations

import numpy as np
import pytest

from tests.ps.net.frames import decoded, round_trip
from tests.ps.net.loopback import LoopbackShard
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.exchange import messages
from trilith.ps.messages import STEP_SCALES, Push
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span

SHAPE = (1_025, 1_025)
DENSE = (
    DenseSpec("large", SHAPE, Sgd(learning_rate=1.0), init_scale=1.0, weight_decay=0.5),
    DenseSpec("small", (3,), Sgd(), weight_decay=0.0),
    DenseSpec("statistics", (100_000,), Sgd()),
)
SPEC = ShardSpec("m", (), DENSE)


def push_of(**dense):
    return Push((Span("p", 0, 1),), 0, dense=dense)


@pytest.mark.parametrize(("mode", "shared"), [(True, []), ("views", ["large"])])
def test_only_large_layers_are_shared_and_they_are_read_only(mode, shared):
    shard = Shard(SPEC)
    for name, weights in shard.begin_pull({}, dense=mode).result().dense.items():
        assert np.shares_memory(weights, shard.dense.storage_view(name)) == (name in shared)
        assert weights.flags.writeable == (name not in shared)


@pytest.mark.parametrize("shards", [1, 2])
def test_a_pull_can_omit_large_layers_whose_every_weight_then_trains(shards):
    client = RoutingClient([*map(Shard, specs_by_shard(SPEC, shards))])
    assert client.begin_pull({}, dense="small").result().dense.keys() == {"small", "statistics"}
    before = client.pull_dense()["large"]
    warm_up = {STEP_SCALES: np.array([1, 0.5], np.float32)}
    client.push(push_of(large=np.ones(SHAPE, np.float32), **warm_up))
    np.testing.assert_allclose(client.pull_dense()["large"], 0.75 * before - 0.5, atol=1e-6)


@pytest.mark.parametrize(
    ("mode", "expected"), [(False, False), ("views", True), ("small", "small")]
)
def test_a_remote_shard_is_never_asked_for_views(mode, expected):
    assert messages.decode_pull(round_trip(messages.encode_pull({}, dense=mode))) == ({}, expected)


@pytest.mark.parametrize("is_writable", [False, True])
def test_a_large_gradient_is_copied_only_if_its_owner_may_reuse_it(is_writable):
    large = np.random.default_rng(0).random(SHAPE, np.float32)
    large.flags.writeable = is_writable
    small = np.ones(3, np.float32)
    shard = LoopbackShard(Shard(SPEC))
    shard.begin_push(push_of(large=large, small=small))
    small[:] = 0
    [pieces] = shard.frames
    assert any(np.shares_memory(large, piece) for piece in pieces) != is_writable
    received = messages.decode_push(*decoded(pieces)).dense
    np.testing.assert_array_equal(received["large"], large)
    assert received["small"].tolist() == [1, 1, 1]
