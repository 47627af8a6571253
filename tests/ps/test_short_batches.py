"""The default Adam of DeepFM takes a shorter step for a short batch."""

import numpy as np
import pytest

from tests.job.test_batch_growth import plan_of
from trilith.base.clock import ManualClock
from trilith.base.errors import ShapeError
from trilith.engine.engine import Engine
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore, _Variable
from trilith.ps.messages import BATCH_SHARE, Origin
from trilith.ps.optimizers import AdaGrad, Adam

ADAM = Adam(0.004, 0.5, 0.99)
GRADS = np.random.default_rng(0).normal(size=(200, 3)).astype(np.float32)


def trained(optimizer, grads, share=1.0, origin=None):
    store = DenseStore([DenseSpec("w", (3,), optimizer)], 0)
    for grad in grads:
        push = {"w": grad, BATCH_SHARE: np.array([share], np.float32)}
        store.check(push)
        store.apply(push, origin)
    return store.copy_weights()["w"]


def test_adam_follows_the_square_root_scaling_rule():
    scaled = Adam(0.001, 0.5, 0.99 ** (1 / 16))
    np.testing.assert_allclose(trained(ADAM, GRADS, 1 / 16), trained(scaled, GRADS), rtol=1e-3)


def test_other_optimizers_ignore_the_share():
    np.testing.assert_array_equal(trained(AdaGrad(), GRADS, 1 / 16), trained(AdaGrad(), GRADS))


def test_concurrent_short_batches_add_up_to_a_full_step():
    merged = trained(ADAM, GRADS[:4], 0.25, Origin((0,), 0.25, 1))
    np.testing.assert_allclose(merged, trained(ADAM, [GRADS[:4].mean(axis=0)]), rtol=1e-5)


@pytest.mark.parametrize("share", [0.0, 2.0, np.nan, [0.5, 0.5]], ids=str)
def test_an_invalid_share_is_rejected(share):
    with pytest.raises(ShapeError, match="share"):
        trained(ADAM, GRADS, share)


@pytest.mark.system
@pytest.mark.parametrize(
    ("train", "dense", "share"),
    [
        ({"batch_size": 4}, None, 1 / 8),
        ({"batch_size": 4, "shards": 2}, None, 1 / 8),
        ({"batch_size": 4, "shards": 2, "grain": "batch"}, None, 1 / 8),
        ({"batch_size": 32}, None, 1),
        ({"batch_size": 4}, {"optimizer": {"kind": "adam"}}, 1),
    ],
    ids=str,
)
def test_the_share_reaches_all_layers_with_the_default_optimizer(monkeypatch, train, dense, share):
    shares = set()

    def record(variable, _, given, _warm_up):
        if variable.spec.name.startswith("mlp."):
            shares.add(given)

    plan = plan_of(model={"kind": "deepfm"}, train=train | {"max_examples": 64}, dense=dense)
    monkeypatch.setattr(_Variable, "take_step", record)
    Engine(plan, ManualClock()).train(plan.source, lambda: None, passes=1)
    assert shares == {share}
