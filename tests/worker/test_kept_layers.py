"""A job's only worker trains large layers as the shards would, and sends them only when it publishes them."""

from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from trilith.base.errors import NonFiniteGradientError
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import BATCH_SHARE, STEP_SCALES, LayerUpdate, Push
from trilith.ps.optimizers import AdaGrad, Adam, RowwiseAdaGrad, Sgd
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.handle import ShardHandle
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.worker.layers import choice
from trilith.worker.layers.keeper import ON_SHARDS
from trilith.worker.layers.worker_keeper import WorkerKeeper

LARGE = (1_025, 1_025)


class Remote(ShardHandle):
    """A shard that seems to be in another process, and records its pushes."""

    def __init__(self, spec):
        self.shard = Shard(spec)
        self.pushes = []

    def begin_pull(self, fids, *, dense):
        return self.shard.begin_pull(fids, dense=dense)

    def begin_push(self, push):
        self.pushes.append(push)
        return self.shard.begin_push(push)


def specs_for(shards, optimizer=None, shape=LARGE):
    optimizer = optimizer or Sgd()
    dense = (
        DenseSpec("weight", shape, optimizer, init_scale=1.0, weight_decay=0.1),
        DenseSpec("bias", (3,), optimizer, weight_decay=0.0),
        DenseSpec("frozen", (3,), optimizer, init_scale=1.0, weight_decay=0.0),
        DenseSpec("statistic", (2,), Sgd()),
    )
    return specs_by_shard(ShardSpec("m", (), dense), shards)


def claimed_stream(positions=None, share=1.0):
    assignment = SimpleNamespace(share=share, generation=0)
    return SimpleNamespace(assignment=assignment, layer_positions=positions or {}, uneven={})


def batch(number):
    rng = np.random.default_rng(number)
    shapes = {"weight": LARGE, "bias": 3, "statistic": 2}
    dense = {name: rng.standard_normal(shape, np.float32) for name, shape in shapes.items()}
    dense[BATCH_SHARE] = np.array([0.5], np.float32)
    dense[STEP_SCALES] = np.array([0.5, 0.25], np.float32)
    return Push((Span("p", number, number + 1),), 0, dense=dense)


def keeping(specs, handle=Remote, **stream):
    """Return a keeper, a claimed stream, and the keeper's client for new shards."""
    keeper = choice.choose_layer_keeper(object(), specs)
    claimed = claimed_stream(**stream)
    return keeper, claimed, keeper.route(claimed, RoutingClient([*map(handle, specs)]))


@pytest.mark.parametrize(
    ("shards", "optimizer"), [(1, AdaGrad()), (2, RowwiseAdaGrad()), (3, Adam())]
)
def test_kept_layers_end_as_those_that_the_shards_train(shards, optimizer):
    specs = specs_for(shards, optimizer)
    reference = RoutingClient([*map(Shard, specs)])
    keeper, stream, client = keeping(specs)

    # The second context loads the optimizer state that the first has published.
    for numbers in ([0, 1], [2, 2, 3]):
        with keeper.keep(stream, client):
            for number in numbers:
                reference.push(batch(number))
                client.push(batch(number))
            pulled = client.clone().pull_dense()
        stream.layer_positions = {"p": numbers[-1] + 1}

    np.testing.assert_equal(pulled, reference.pull_dense())
    for remote, expected in zip(client.shards, reference.shards, strict=True):
        assert remote.shard.digest() == expected.digest()


def test_only_publications_carry_layers_and_only_those_that_have_trained():
    keeper, stream, client = keeping(specs_for(1))
    with keeper.keep(stream, client):
        client.push(batch(0))
        keeper.publish()
        keeper.publish()

    first, publication = client.shards[0].pushes
    assert first.dense.keys() == {"statistic", BATCH_SHARE, STEP_SCALES}
    assert publication.layers is LayerUpdate.PUBLISHED
    assert publication.dense.keys() == {"weight", "bias"}


def test_an_invalid_gradient_trains_nothing_and_earlier_batches_are_published():
    specs = specs_for(2)
    keeper, stream, client = keeping(specs)
    invalid = batch(1)
    invalid.dense["weight"][0, 0] = np.nan

    def train():
        with keeper.keep(stream, client):
            client.push(batch(0))
            client.push(invalid)

    with pytest.raises(NonFiniteGradientError):
        train()
    for remote in client.shards:
        assert (remote.shard.positions(), remote.shard.layer_lag()) == ({"p": 1}, {})


def test_small_layers_stay_on_the_shards():
    assert choice.choose_layer_keeper(object(), specs_for(1, shape=(1_000, 1_000))) is ON_SHARDS


@pytest.mark.parametrize(
    "options", [{"share": 0.5}, {"handle": Shard}], ids=["several workers", "one process"]
)
def test_large_layers_stay_on_the_shards_unless_a_lone_worker_would_send_them(options):
    _, _, client = keeping(specs_for(2), **options)
    assert type(client) is RoutingClient


def test_layers_that_exceed_a_message_stay_on_the_shards_with_a_warning(monkeypatch, caplog):
    monkeypatch.setattr(choice, "_MOST_BYTES_PER_SHARD", 1_500_000)
    _, _, client = keeping(specs_for(2))
    assert type(client) is RoutingClient
    assert "set cluster.shards to at least 3" in caplog.text


def test_a_failed_publication_does_not_replace_the_error_of_training() -> None:
    keeper = WorkerKeeper({}, lambda _: None)
    keeper.kept = Mock(**{"publish.side_effect": RuntimeError("CUDA error")})
    with pytest.raises(IndexError), keeper.keep(Mock(), Mock()):
        raise IndexError
