"""A shard's layers train on each batch once, whether a worker keeps them or pushes their gradients."""

from dataclasses import replace

import numpy as np
import pytest

from tests.ps.net.frames import round_trip
from trilith.base.errors import PositionGapError, ShapeError, StaleGenerationError
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.exchange import messages
from trilith.ps.messages import LayerUpdate, Push
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.layer_sync import Layers
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span

COUNTING = Sgd(learning_rate=1.0)
SPEC = ShardSpec(
    "m",
    (),
    (DenseSpec("layer", (1,), COUNTING, weight_decay=0.0), DenseSpec("statistic", (1,), COUNTING)),
)
ALL_READERS = Layers.SAVED | Layers.SERVED


def batch(offset, partition="p"):
    """Return a push that adds 1 to both variables."""
    gradient = np.full(1, -1, np.float32)
    dense = {"layer": gradient, "statistic": gradient}
    return Push((Span(partition, offset, offset + 1),), 0, dense=dense)


def withheld(offset):
    push = batch(offset)
    return replace(push, dense={"statistic": push.dense["statistic"]}, layers=LayerUpdate.WITHHELD)


def publication(begin, end):
    words = {"layer": np.full(1, end, np.float32)}
    return Push((Span("p", begin, end),), 0, dense=words, layers=LayerUpdate.PUBLISHED)


def counts(shard):
    return [weights.item() for weights in shard.pull_dense().values()]


@pytest.fixture
def shard():
    """Return a shard that has applied three batches, and whose layer has only the first."""
    shard = Shard(SPEC)
    for push in (batch(0), withheld(1), withheld(2)):
        shard.push(push)
    assert (counts(shard), shard.layer_lag()) == ([1, 3], {"p": 1})
    return shard


def test_publications_move_the_layers_up_to_the_shard(shard):
    shard.push(publication(1, 2))
    assert (counts(shard), shard.layer_lag()) == ([2, 3], {"p": 2})
    shard.push(publication(2, 3))
    assert (counts(shard), shard.layer_lag()) == ([3, 3], {})


def test_a_replay_trains_only_the_layers_and_only_once(shard):
    receipts = [shard.push(batch(offset)) for offset in (0, 1, 1, 2, 3)]
    assert [receipt.applied for receipt in receipts] == [False, False, False, False, True]
    assert (counts(shard), shard.layer_lag()) == ([4, 4], {})


@pytest.mark.parametrize(
    "push",
    [batch(2), batch(3), publication(0, 3), publication(2, 3), publication(1, 4)],
    ids=["replay with a gap", "new batch", "older layers", "newer layers", "ahead of the rows"],
)
def test_a_push_that_does_not_continue_the_layers_is_rejected(shard, push):
    with pytest.raises(PositionGapError):
        shard.push(push)
    assert (counts(shard), shard.layer_lag()) == ([1, 3], {"p": 1})


def test_a_publication_cannot_undo_the_training_of_another_worker(shard):
    shard.push(batch(0, partition="q"))
    with pytest.raises(PositionGapError, match="'q'"):
        shard.push(publication(1, 3))


def test_a_replaced_worker_cannot_publish(shard):
    shard.fence({"p": 1})
    with pytest.raises(StaleGenerationError):
        shard.push(publication(1, 3))


def test_a_publication_of_another_shape_changes_nothing(shard):
    with pytest.raises(ShapeError):
        shard.push(replace(publication(1, 3), dense={"layer": np.zeros(2, np.float32)}))
    assert shard.layer_lag() == {"p": 1}


def test_no_reader_gets_layers_that_lag(shard):
    def seal():
        shard.begin_seal(0, layers=ALL_READERS)
        return shard.gather(1)

    lagging = seal()
    assert (lagging.lacks_layers, lagging.dense, lagging.served) == (True, {}, ({}, True))
    assert shard.snapshot_header(0).lacks_layers

    shard.push(publication(1, 3))
    current = seal()
    assert not current.lacks_layers
    assert current.dense["layer"].weights == current.served.weights["layer"] == 3
    assert not shard.snapshot_header(0).lacks_layers


@pytest.mark.parametrize(
    ("mode", "keys", "lag"),
    [("no_layers", ["statistic"], None), ("layers", ["layer"], None), ("layer_lag", [], {"p": 1})],
)
def test_the_pulls_of_a_keeping_worker_cross_the_network(shard, mode, keys, lag):
    request = round_trip(messages.encode_pull({}, dense=mode))
    fids, dense = messages.decode_pull(request)
    response = messages.encode_pulled(shard.begin_pull(fids, dense=dense).result())
    pulled = messages.decode_pulled(round_trip(response))
    assert (list(pulled.dense), pulled.layer_lag, pulled.versions) == (keys, lag, (3,))


@pytest.mark.parametrize("push", [batch(0), withheld(0), publication(0, 1)])
def test_the_kind_of_a_push_crosses_the_network(push):
    message = round_trip(messages.encode_push(push))
    assert messages.decode_push(message).layers is push.layers
