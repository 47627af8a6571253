"""A model that was trained on shards runs on the fresh rows of the job's replicas."""

from __future__ import annotations

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from tests.conditions import until  # noqa: E402
from tests.torch.shard_loops import DIM, Loop, Model  # noqa: E402
from trilith.base.errors import SpecError  # noqa: E402
from trilith.torch import Embedding, EmbeddingBagCollection, connect, connect_replicas  # noqa: E402

pytestmark = pytest.mark.system


@pytest.fixture
def tables(untrained_job):
    with connect(untrained_job.store) as tables:
        yield tables


@pytest.fixture
def replicas(untrained_job):
    with connect_replicas(untrained_job.loop.address, timeout_s=60) as replicas:
        yield replicas


def wait_until_equal(served, trained):
    until(lambda: np.array_equal(served(), trained), "the replica has the trained rows")


def test_a_served_model_loads_an_old_checkpoint_and_follows_the_training(tables, replicas):
    loop = Loop(Model("adagrad", tables)).train_until(2)
    served = Model("adagrad", replicas).eval()
    served.load_state_dict(loop.model.state_dict())
    # The users are more than one request may have.
    wait_until_equal(served.weights, loop.model.weights())

    loop.train_until(8)
    served.layer.load_state_dict(loop.model.layer.state_dict())
    wait_until_equal(served.weights, loop.model.weights())
    assert served.stored_users() == loop.model.stored_users()


def test_a_collection_reads_several_features_of_one_table(tables, replicas):
    Loop(Model("adagrad", tables)).train_until(4)
    features = {"adagrad_tag": DIM, "adagrad_user": DIM}
    trained = EmbeddingBagCollection(features, tables=tables).requires_grad_(False)
    served = EmbeddingBagCollection(features, tables=replicas).requires_grad_(False)
    served.load_state_dict(trained.state_dict())

    ids = {"adagrad_user": ["user-1", "7", ""], "adagrad_tag": [[-1, 2], [], [2**60]]}
    wait_until_equal(lambda: served(ids).values(), trained(ids).values())


def test_an_empty_batch_needs_no_request(replicas):
    module = Embedding(DIM, table=replicas["adagrad_tag"]).eval()
    replicas.close()
    assert module([]).shape == (0, DIM)


def test_replicas_cannot_be_trained_or_assigned(replicas):
    module = Embedding(DIM, table=replicas["adagrad_tag"])
    with pytest.raises(SpecError, match=r"call eval\(\)"):
        module([1])
    with pytest.raises(SpecError, match="cannot be trained or changed"):
        module.assign([1], torch.ones(1, DIM))


def test_a_state_from_replicas_restores_only_a_mark_that_they_have_loaded(tables, replicas):
    loop = Loop(Model("adagrad", tables)).train_until(2)
    served = Model("adagrad", replicas)
    with pytest.raises(RuntimeError, match="saved on replicas"):
        loop.model.load_state_dict(served.state_dict())

    weights = loop.model.weights()
    served.load_state_dict(loop.model.state_dict())
    loop.train_until(4).model.load_state_dict(served.state_dict())
    np.testing.assert_array_equal(loop.model.weights(), weights)


def test_a_feature_must_be_listed_in_the_job(replicas):
    with pytest.raises(SpecError, match=r"add it to serve\.lookup"):
        replicas["sgd_user"]
