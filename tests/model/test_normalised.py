"""Numbers on a scale learned from the stream, and the rate that a bias starts from."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.model.pipelines import pipeline_of
from trilith.model.batch import Batch, Inputs
from trilith.model.features import FeatureLayout
from trilith.model.models import build_model
from trilith.model.stages.normalized import QUANTILES, Normaliser
from trilith.model.stages.stage import PipelineSpec
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.optimizers import BASE_RATE, AdaGrad

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F32, F64

LAYOUT = FeatureLayout((), ("x", "raw"), ("x",))


def fit_normalizer(
    batches: list[F32], layout: FeatureLayout = LAYOUT
) -> tuple[Normaliser, DenseStore]:
    """A normaliser, and the variables after these batches (float32[n, k] each)."""
    normaliser = Normaliser(PipelineSpec(layout))
    specs = [
        DenseSpec(name, shape.shape, shape.optimizer or AdaGrad())
        for name, shape in normaliser.dense_shapes().items()
    ]
    store = DenseStore(specs, seed=1)
    for batch in batches:
        gradient = {}
        normaliser.apply(batch, store.copy_weights(), gradient)
        store.check(gradient)
        store.apply(gradient)
    return normaliser, store


def scores_of(x: F64, batch_size: int = 64) -> F64:
    """The scores of a column once it has been seen in batches."""
    dense = np.stack([x, x], axis=1).astype(np.float32)
    normaliser, store = fit_normalizer(np.split(dense, range(batch_size, len(dense), batch_size)))
    return normaliser.apply(dense, store.copy_weights(), None)[:, 0].astype(np.float64)


def normal(seed: int = 1, n: int = 20_000) -> F64:
    return np.random.default_rng(seed).standard_normal(n)


@pytest.mark.parametrize(
    "made",
    [
        lambda z: 7.0 + 3.0 * z,
        lambda z: np.exp(4.0 + z),
        lambda z: 1.7e9 + 1e5 * z,
        lambda z: 1e-6 * z,
    ],
    ids=["shifted", "log-normal", "timestamps", "tiny"],
)
def test_a_monotonic_function_of_a_normal_variable_gets_its_z_score(
    made: Callable[[F64], F64],
) -> None:
    z = normal()
    inner = np.abs(z) < 2
    np.testing.assert_allclose(scores_of(made(z))[inner], z[inner], atol=0.12)


def test_outliers_do_not_change_the_scores_of_other_values() -> None:
    z = normal()
    spoilt = z.copy()
    spoilt[::997] = 1e12
    spoilt[5] = -1e12
    rest = np.flatnonzero((spoilt == z) & (np.abs(z) < 1.6))
    np.testing.assert_allclose(scores_of(spoilt)[rest], scores_of(z)[rest], atol=0.05)
    assert np.abs(scores_of(spoilt)).max() <= 2.41


@settings(deadline=None, max_examples=20)
@given(seed=st.integers(0, 100), factor=st.sampled_from([0.01, 100.0]))
def test_scores_are_scale_invariant(seed: int, factor: float) -> None:
    x = np.exp(normal(seed, 2_000))
    np.testing.assert_allclose(scores_of(x * factor), scores_of(x), atol=1e-3)


def test_mostly_zero_column_distinguishes_its_nonzero_values() -> None:
    x = np.where(np.arange(10_000) % 20 == 0, 5.0, 0.0)
    found = scores_of(x, 500)
    assert len(set(found.round(3).tolist())) == 2
    assert found[0] > found[1] + 1


@pytest.mark.parametrize("batch_size", [1, 64, 1_024])
def test_scores_do_not_depend_on_the_order_of_the_stream(batch_size: int) -> None:
    z = np.sort(normal(n=5_000))
    inner = np.abs(z) < 1.6
    np.testing.assert_allclose(scores_of(z, batch_size)[inner], z[inner], atol=0.1)


def test_a_column_without_quantiles_is_scored_by_its_own_batch() -> None:
    layout = FeatureLayout((), ("known", "new", "absent"), ("known", "new", "absent"))
    z = normal(n=256)
    absent = np.full(256, np.nan)
    normaliser, store = fit_normalizer(
        [np.stack([z, absent, absent], axis=1).astype(np.float32)], layout
    )
    batch = np.stack([z + 100, z + 100, absent], axis=1).astype(np.float32)
    found = normaliser.apply(batch, store.copy_weights(), {})
    assert (found[:, 0] > 2.3).all()
    assert np.corrcoef(found[:, 1], z)[0, 1] > 0.99
    assert not found[:, 2].any()


def test_missing_value_scores_zero_and_does_not_update_quantiles() -> None:
    x = normal(3, 256).astype(np.float32)
    dense = np.stack([x, x], axis=1)
    gaps = dense.copy()
    gaps[::2, 0] = np.nan
    normaliser, store = fit_normalizer([gaps])
    found = normaliser.apply(gaps, store.copy_weights(), None)
    assert (found[::2, 0] == 0).all()
    _, other = fit_normalizer([dense[1::2]])
    np.testing.assert_array_equal(store.copy_weights()[QUANTILES], other.copy_weights()[QUANTILES])


def test_other_columns_are_unchanged() -> None:
    dense = np.ones((10, 2), np.float32) * 7
    normaliser, store = fit_normalizer([dense])
    assert (normaliser.apply(dense, store.copy_weights(), None)[:, 1] == 7).all()


def test_training_and_inference_give_the_same_logits() -> None:
    """The same numbers and variables give the same logits, to the bit."""
    model = pipeline_of(build_model("logistic", LAYOUT, {}), LAYOUT, None)
    _, store = fit_normalizer([normal(4, 200).reshape(100, 2).astype(np.float32)])
    dense = {
        **store.copy_weights(),
        "linear": np.array([0.1, 0.5, -0.2], np.float32),
        BASE_RATE: np.array([100, 0.01], np.float32),
    }
    x = normal(5, 20).reshape(10, 2).astype(np.float32)
    times = np.zeros(10, np.int64)
    labels = np.ones(10, np.float32)
    learning = model.forward(Inputs(Batch(10, {}, x, times, labels), {}, {}, dense))
    found = model.backward(np.zeros(10, np.float32))
    assert found.dense[BASE_RATE].tolist() == [10, 1]
    serving = model.forward(Inputs(Batch(10, {}, x, times), {}, {}, dense))
    assert learning.tobytes() == serving.tobytes()


def test_the_bias_starts_at_the_base_rate_or_at_the_initial_bias() -> None:
    x = np.zeros((1, 2), np.float32)
    dense = {"linear": np.zeros(3, np.float32), BASE_RATE: np.array([1e4, 0.002], np.float32)}
    inputs = Inputs(Batch(1, {}, x, np.zeros(1, np.int64)), {}, {}, dense)
    for reported, expected in ((None, np.log(0.002 / 0.998)), (-3.0, -3.0)):
        model = pipeline_of(build_model("logistic", LAYOUT, {}), LAYOUT, reported)
        assert model.forward(inputs)[0] == pytest.approx(expected, rel=1e-4)
