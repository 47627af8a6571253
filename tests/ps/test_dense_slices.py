"""Large dense variables are sliced over the shards, and train and read as if they were whole."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from trilith.base.errors import NonFiniteGradientError, ShapeError, SpecError
from trilith.ps.client import RoutingClient
from trilith.ps.dense import slices as dense_slices
from trilith.ps.dense.slices import (
    MIN_SLICED_SIZE,
    Slice,
    join_deltas,
    join_weights_lazily,
    parse_slice_key,
)
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import Origin, Push
from trilith.ps.optimizers import OPTIMIZERS, AdaGrad, Adam, RunningMean
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span

SHAPE = (7, 11)


@pytest.fixture
def small_threshold(monkeypatch):
    monkeypatch.setattr(dense_slices, "MIN_SLICED_SIZE", 16)


def shards_of(count, *variables):
    return [Shard(spec) for spec in specs_by_shard(ShardSpec("m", (), variables, seed=3), count)]


def push_of(step, **grads):
    return Push((Span("p", step, step + 1),), event_ts_us=0, dense=grads)


def state_of(shards):
    held = {key: delta for shard in shards for key, delta in shard.export(0).dense.items()}
    return {
        name: (delta.weights.shape, delta.weights.tobytes(), delta.state.tobytes())
        for name, delta in join_deltas(held).items()
    }


@pytest.mark.usefixtures("small_threshold")
@pytest.mark.parametrize("optimizer", sorted(OPTIMIZERS))
@pytest.mark.parametrize("given", [False, True])
def test_weights_and_state_do_not_depend_on_the_number_of_shards(optimizer, given) -> None:
    initial = np.random.default_rng(0).standard_normal(SHAPE, np.float32) if given else None
    variables = (
        DenseSpec("large", SHAPE, OPTIMIZERS[optimizer](), init_scale=0.5, initial=initial),
        DenseSpec("small", (3,), AdaGrad(), init_scale=0.5),
    )
    found = []
    for count in (1, 2, 5):
        shards, rng = shards_of(count, *variables), np.random.default_rng(1)
        client = RoutingClient(shards)
        for step in range(4):
            grads = {
                variable.name: rng.standard_normal(variable.shape, np.float32)
                for variable in variables
            }
            client.push(push_of(step, **grads))
        pulled = {
            name: (array.shape, array.tobytes()) for name, array in client.pull_dense().items()
        }
        found.append((pulled, state_of(shards)))
    assert found[0][0].keys() == {"large", "small"}
    assert found[1:] == [found[0]] * 2


@pytest.mark.usefixtures("small_threshold")
def test_delayed_gradients_update_slices_like_the_whole_variable() -> None:
    found = []
    for count in (1, 3):
        shards = shards_of(count, DenseSpec("large", SHAPE, Adam(), init_scale=0.5))
        client, rng = RoutingClient(shards), np.random.default_rng(1)
        for step in range(6):
            if step % 3 == 0:
                origin = Origin(client.begin_pull({}, dense=True).result().versions, 1.0, 1)
            push = push_of(step, large=rng.standard_normal(SHAPE, np.float32))
            client.push(replace(push, origin=origin))
        found.append(state_of(shards))
    assert found[0] == found[1]


def test_each_shard_holds_an_equal_part_of_large_variables_only() -> None:
    variables = (
        DenseSpec("large", (MIN_SLICED_SIZE,), AdaGrad()),
        DenseSpec("smaller", (MIN_SLICED_SIZE - 1,), AdaGrad()),
        DenseSpec("buffer", (MIN_SLICED_SIZE,), RunningMean(group=MIN_SLICED_SIZE)),
    )
    sizes = {
        key: array.size
        for shard in shards_of(4, *variables)
        for key, array in shard.pull_dense().items()
    }
    assert sizes == {
        **{f"large[{shard}/4 of 1048576]": MIN_SLICED_SIZE // 4 for shard in range(4)},
        "smaller": MIN_SLICED_SIZE - 1,
        "buffer": MIN_SLICED_SIZE,
    }
    assert specs_by_shard(ShardSpec("m", (), variables), 1)[0].dense == variables


@pytest.mark.usefixtures("small_threshold")
def test_an_invalid_gradient_changes_no_slice() -> None:
    shards = shards_of(3, DenseSpec("large", SHAPE, AdaGrad()))
    before, grad = state_of(shards), np.ones(SHAPE, np.float32)
    with pytest.raises(ShapeError):
        RoutingClient(shards).push(push_of(0, large=grad.T))
    grad[-1, -1] = np.nan
    with pytest.raises(NonFiniteGradientError, match="'large'"):
        RoutingClient(shards).push(push_of(0, large=grad))
    assert state_of(shards) == before


def test_slice_keys_are_unique_and_cannot_collide_with_variable_names() -> None:
    piece = Slice("layers[0].weight", SHAPE, 2, 3)
    assert parse_slice_key(piece.key) == piece
    assert parse_slice_key(piece.name) is None
    with pytest.raises(SpecError, match="reserved for slices"):
        replace(DenseSpec("w", SHAPE, AdaGrad()), name=piece.key)


def test_a_replica_joins_slices_again_only_if_one_was_replaced() -> None:
    first, second = (Slice("w", (2, 2), shard, 2).key for shard in range(2))
    old = {"w": np.zeros((2, 2), np.float32)}
    held = {first: np.array([1, 2], np.float32)}
    assert "w" not in join_weights_lazily(held, {})
    migrating = join_weights_lazily(held, old)
    assert migrating["w"] is old["w"]

    held[second] = np.array([3, 4], np.float32)
    joined = join_weights_lazily(held, migrating)
    assert joined["w"].tolist() == [[1, 2], [3, 4]]
    assert join_weights_lazily(held, joined)["w"] is joined["w"]

    held[first] = np.array([5, 6], np.float32)
    assert join_weights_lazily(held, joined)["w"].tolist() == [[5, 6], [3, 4]]
    assert joined["w"].tolist() == [[1, 2], [3, 4]]
