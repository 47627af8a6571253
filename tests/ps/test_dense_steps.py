"""Clipping, weight decay and warm-up of dense variables, with torch.optim as the reference."""

from types import SimpleNamespace

import numpy as np
import pytest

from trilith.base.errors import NonFiniteGradientError, ShapeError
from trilith.model.batch import Gradients
from trilith.model.model import DenseShape
from trilith.model.step_scaler import StepScaler
from trilith.ps.dense.spec import WARM_UP, DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.messages import STEP_SCALES, Origin
from trilith.ps.optimizers import OPTIMIZERS, AdaGrad, Adam, FtrlProximal, Momentum, Sgd

SHAPES = {"w": DenseShape((4, 3)), "b": DenseShape((3,)), "own": DenseShape((2,), optimizer=Sgd(1))}
MODEL = SimpleNamespace(dense_shapes=lambda: SHAPES)
RANDOM = np.random.default_rng(0)
GRADIENTS = [
    {name: RANDOM.normal(0, scale, of.shape).astype(np.float32) for name, of in SHAPES.items()}
    for scale in RANDOM.choice([0.05, 2], 30)
]


def trained(optimizer, gradients, clip_norm=None, decay=0.0, warm_up=0, origin=None):
    specs = [DenseSpec(name, SHAPES[name].shape, optimizer, 1, weight_decay=decay) for name in "wb"]
    store = DenseStore([*specs, DenseSpec("own", (2,), Sgd(1)), WARM_UP], 0)
    scaler = StepScaler(clip_norm, warm_up)
    for gradient in gradients:
        inputs = SimpleNamespace(dense=store.copy_weights())
        push = gradient | scaler.updates(MODEL, inputs, Gradients({}, gradient))
        store.check(push)
        store.apply(push, origin)
    return store.copy_weights()


@pytest.mark.parametrize(
    ("clip_norm", "decay", "warm_up"), [(1, 0, 0), (None, 0.3, 0), (None, 0, 12), (1, 0.3, 12)]
)
@pytest.mark.parametrize(
    ("optimizer", "kind", "options"),
    [
        (Adam(0.1), "AdamW", {}),
        (AdaGrad(0.1), "Adagrad", {"initial_accumulator_value": 0.1, "eps": 1e-8}),
        (Sgd(0.1), "SGD", {}),
        (Momentum(0.1), "SGD", {"momentum": 0.9}),
        # Without penalties, FTRL equals AdaGrad.
        (FtrlProximal(0.1), "Adagrad", {"eps": 1}),
        (OPTIMIZERS["group_lasso_ftrl"](0.1), "Adagrad", {"eps": 1}),
    ],
)
def test_steps_match_pytorch(optimizer, kind, options, clip_norm, decay, warm_up):
    torch = pytest.importorskip("torch", reason="the extra torch is not installed")
    expected = {name: torch.tensor(trained(optimizer, [])[name]) for name in "wb"}
    reference = getattr(torch.optim, kind)(
        expected.values(), lr=0.1, weight_decay=decay if kind == "AdamW" else 0, **options
    )
    schedule = torch.optim.lr_scheduler.LambdaLR(
        reference, lambda step: min(1, (step + 1) / (warm_up or 1))
    )
    for gradient in GRADIENTS:
        for name, weights in expected.items():
            weights.grad = torch.tensor(gradient[name])
            if kind != "AdamW":  # the others have no decoupled decay
                weights.mul_(1 - schedule.get_last_lr()[0] * decay)
        torch.nn.utils.clip_grad_norm_(expected.values(), clip_norm or np.inf)
        reference.step()
        schedule.step()
    actual = trained(optimizer, GRADIENTS, clip_norm, decay, warm_up)
    for name, weights in expected.items():
        np.testing.assert_allclose(actual[name], weights.numpy(), atol=1e-5)
    np.testing.assert_array_equal(actual["own"], trained(optimizer, GRADIENTS)["own"])


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_every_optimizer_warms_up_and_decays(kind):
    optimizer = OPTIMIZERS[kind]().with_learning_rate(0.1)
    initial, full = (trained(optimizer, GRADIENTS[:steps])["w"] for steps in (0, 1))
    short = trained(optimizer, GRADIENTS[:1], warm_up=4)["w"]
    np.testing.assert_allclose(short - initial, (full - initial) / 4, atol=1e-6)
    decayed = trained(optimizer, [{"w": np.zeros_like(initial)}] * 5, decay=2)["w"]
    np.testing.assert_allclose(decayed, initial * 0.8**5, atol=1e-6)


def test_concurrent_batches_decay_the_weights_once():
    merged = trained(Adam(0.1), GRADIENTS[:1] * 3, 0.1, 0.5, origin=Origin((0,), 1, 1))
    np.testing.assert_allclose(merged["w"], trained(Adam(0.1), GRADIENTS[:1], 0.1, 0.5)["w"], 1e-5)


def test_unused_weights_do_not_become_subnormal():
    weights = trained(Sgd(1), [{"b": np.zeros(3, np.float32)}] * 135, decay=0.5)["b"]
    assert np.abs(weights).min() > np.finfo(np.float32).tiny


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e30])
def test_clipping_does_not_hide_an_unusable_gradient(value):
    with pytest.raises(NonFiniteGradientError, match="'b'"):
        trained(Sgd(), [{"b": np.full(3, value, np.float32)}], clip_norm=1)


@pytest.mark.parametrize("scales", [[1], [1, 2], [-1, 1], [np.nan, 1]], ids=str)
def test_invalid_scales_are_rejected(scales):
    with pytest.raises(ShapeError, match="scales"):
        DenseStore([], 0).check({STEP_SCALES: np.array(scales, np.float32)})
