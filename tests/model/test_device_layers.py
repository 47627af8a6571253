"""The optimizers on a device follow those of the shards."""

import numpy as np
import pytest

from trilith.base.errors import NonFiniteGradientError
from trilith.model.models.pytorch.device_layers import DEVICE_OPTIMIZERS, DeviceLayers, DeviceTensor
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.device_array import sum_of_squares
from trilith.ps.gradients import check_gradient
from trilith.ps.messages import BATCH_SHARE, STEP_SCALES
from trilith.ps.optimizers import AdaGrad, Adam, Momentum, Sgd

torch = pytest.importorskip("torch", reason="the extra torch is not installed")

OPTIMIZERS = [
    Adam(learning_rate=0.1),
    Adam(beta1=0.0, beta2=0.5, epsilon=0.1),
    AdaGrad(),
    AdaGrad(decay=0.1, epsilon=0.1),
    Momentum(),
    Momentum(nesterov=True),
    Sgd(),
]


def test_every_optimizer_of_a_device_is_compared():
    assert set(map(type, OPTIMIZERS)) == set(DEVICE_OPTIMIZERS)


@pytest.mark.parametrize("weight_decay", [0.0, 2.0])
@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=repr)
def test_steps_on_a_device_match_those_on_the_host(optimizer, weight_decay):
    spec = DenseSpec("w", (4, 5), optimizer, init_scale=1.0, weight_decay=weight_decay)
    host = DenseStore([spec], seed=0)
    device = DeviceLayers([spec], torch.device("cpu"))
    device.write_words("w", host.read_words("w"))

    rng = np.random.default_rng(0)
    for step in range(12):
        gradient = rng.standard_normal(spec.shape, np.float32)
        share, *scales = rng.uniform(0.1, 1, 3).astype(np.float32)
        settings = {BATCH_SHARE: np.array([share]), STEP_SCALES: np.array(scales)}
        if step % 3 == 0:
            settings = {}
        host.apply({"w": gradient, **settings})
        device.apply({"w": DeviceTensor(torch.tensor(gradient)), **settings})

    np.testing.assert_allclose(device.read_words("w"), host.read_words("w"), rtol=2e-5, atol=1e-6)
    np.testing.assert_allclose(device.pull(mode=True)["w"], host.pull(mode=True)["w"], atol=1e-6)


@pytest.mark.parametrize("value", [np.nan, -np.inf, -2e15])
def test_an_invalid_gradient_on_a_device_is_rejected(value):
    with pytest.raises(NonFiniteGradientError):
        check_gradient("w", DeviceTensor(torch.tensor([1.0, value, 2.0])))


def test_the_norm_of_a_gradient_on_a_device():
    assert sum_of_squares(DeviceTensor(torch.tensor([[3.0], [-4.0]]))) == 25
