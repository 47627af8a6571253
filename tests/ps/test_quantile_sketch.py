"""The quantile sketch, against the exact ranks of the values that it was given."""

from __future__ import annotations

from dataclasses import replace
from statistics import NormalDist

import numpy as np
import pytest

from trilith.base.errors import ShapeError
from trilith.ps.block.block import DenseDelta
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.messages import Origin
from trilith.ps.optimizers import QuantileSketch, RunningMean, Sgd
from trilith.ps.optimizers.quantiles import ROW_WIDTH, SCORES, sample_columns
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.store.changes.dense_fit import DenseFit, PartNames
from trilith.ps.store.description import describe_model
from trilith.ps.store.formats.old_descriptions import migrate_description
from trilith.ps.table.spec import TableSpec

NAME = "quantiles"
SHARES = np.array([NormalDist().cdf(float(score)) for score in SCORES])
N = 12_000


def spec_of(names=("x",), horizon=1e5):
    parts = ((("", 1), *((name, 1) for name in names)), None)
    return DenseSpec(NAME, (1 + len(names), ROW_WIDTH), QuantileSketch(horizon), parts=parts)


def feed(store, values, batch_size=64, origin=None):
    values = np.asarray(values, np.float32).reshape(len(values), -1)
    columns = np.arange(values.shape[1])
    for begin in range(0, len(values), batch_size):
        push = {NAME: sample_columns(values[begin : begin + batch_size], columns)}
        store.check(push)
        store.apply(push, origin)
    return store.copy_weights()[NAME][1:, 1:]


def quantiles_of(values, batch_size=64, horizon=1e5):
    return feed(DenseStore([spec_of(horizon=horizon)], 1), values, batch_size)[0]


def rank_error(found, values):
    """Return the largest distance of a quantile's exact rank from its share, relative to sqrt(p (1 - p))."""
    ranked = np.sort(values[~np.isnan(values)].astype(np.float32))
    low, high = (np.searchsorted(ranked, found, side) / len(ranked) for side in ("left", "right"))
    return (np.abs(np.clip(SHARES, low, high) - SHARES) / np.sqrt(SHARES * (1 - SHARES))).max()


COLUMNS = {
    "normal": lambda rng: rng.normal(size=N),
    "long-tailed": lambda rng: np.exp(4 * rng.normal(size=N)),
    "timestamps": lambda rng: 1.7e9 + 1e6 * rng.random(N),
    "days": lambda rng: rng.integers(0, 71, N).astype(float),
    "mostly zero": lambda rng: np.where(rng.random(N) < 0.7, 0, rng.exponential(size=N)),
    "sentinel": lambda rng: np.where(rng.random(N) < 0.2, -999, rng.random(N)),
    "outliers": lambda rng: np.where(rng.random(N) < 0.002, 1e14, rng.normal(size=N)),
    "gaps": lambda rng: np.where(rng.random(N) < 0.5, np.nan, rng.normal(size=N)),
}
ORDERS = {
    "shuffled": lambda x: x,
    "ascending": np.sort,
    "descending": lambda x: -np.sort(-x),
    "bursts": lambda x: np.sort(x.reshape(4, -1)).reshape(-1),
}


@pytest.mark.parametrize("batch_size", [1, 7, 64, 1_000])
@pytest.mark.parametrize("order", ORDERS)
def test_quantiles_have_the_right_ranks_in_any_order_and_batch_size(order, batch_size):
    rng = np.random.default_rng(1)
    columns = np.stack([ORDERS[order](make(rng)) for make in COLUMNS.values()], axis=1)
    found = feed(DenseStore([spec_of(COLUMNS)], 1), columns, batch_size)
    errors = dict(zip(COLUMNS, map(rank_error, found, columns.T, strict=True), strict=True))
    # Buffered values can be 1 / 128 of all values, which in a sorted stream is an error of 0.087.
    assert max(errors.values()) < (0.1 if batch_size < 64 else 0.06), errors


@pytest.mark.parametrize("batch_size", [1, 64])
def test_discrete_values_stay_exact(batch_size):
    values = np.random.default_rng(2).choice([0.1, 0.2, 7], 2_000, p=[0.3, 0.6, 0.1])
    expected = np.quantile(values, SHARES, method="inverted_cdf").astype(np.float32)
    np.testing.assert_array_equal(quantiles_of(values, batch_size), expected)


def test_all_quantiles_of_a_single_value_equal_that_value():
    assert (quantiles_of([3.0]) == 3).all()


def test_infinite_values_rank_as_the_extremes():
    values = np.concatenate([np.arange(5_000), [np.inf, -np.inf] * 4])
    found = quantiles_of(np.random.default_rng(3).permutation(values))
    assert rank_error(found, values) < 0.03


def test_every_push_of_concurrent_workers_counts():
    """Each worker has its own range of values, and read the variable before any push."""
    values = (np.random.default_rng(4).random((50, 4, 64)) + np.arange(4)[:, None]).reshape(-1)
    found = feed(DenseStore([spec_of()], 1), values, origin=Origin((0,), 1.0, 1))[0]
    assert rank_error(found, values) < 0.03


def test_old_values_decay_according_to_the_horizon():
    rng = np.random.default_rng(5)
    old, new = rng.random(3_000), 10 + rng.random(50_000)
    # After one horizon, old values have a share of 1 / e.
    found = quantiles_of(np.concatenate([old, new[:1_000]]), 8, horizon=1_000.0)
    assert (found[SHARES < 0.33] < 1).all()
    assert (found[SHARES > 0.41] > 10).all()
    found = quantiles_of(np.concatenate([old, new]), 100, horizon=1_000.0)
    assert rank_error(found, new) < 0.1


def test_a_restored_sketch_continues_exactly():
    values = np.random.default_rng(6).normal(size=3_000)
    first, second = (DenseStore([spec_of()], 1) for _ in range(2))
    feed(first, values[:2_001], 1)
    second.restore(first.export())
    np.testing.assert_array_equal(feed(first, values[2_001:], 1), feed(second, values[2_001:], 1))


def refitted(stored, before, after):
    """Return a store with the variable `after`, restored from a checkpoint with the description `before`."""
    store = DenseStore([after], 1)
    fit = DenseFit(before, [shard_of(after)], PartNames(None, None, ()))
    store.restore({NAME: fit(NAME, stored)})
    return store


def shard_of(variable):
    return ShardSpec("model", (TableSpec("t", 1, Sgd()),), (variable,))


def test_sketch_is_preserved_when_features_are_reordered():
    values = np.random.default_rng(7).normal(size=(1_000, 3)) + np.array([0, 10, 20])
    before = DenseStore([spec_of("abc")], 1)
    feed(before, values[:700], 7)
    after = refitted(
        before.export()[NAME], describe_model([shard_of(spec_of("abc"))]), spec_of("cna")
    )
    expected = feed(before, values[700:], 7)
    found = feed(after, values[700:, ::-1], 7)
    np.testing.assert_array_equal(found[[2, 0]], expected[[0, 2]])
    assert rank_error(found[1], values[700:, 1]) < 0.1


@pytest.mark.parametrize("stored", [SCORES, np.maximum(SCORES, 0)], ids=["normal", "with ties"])
def test_the_quantiles_of_an_earlier_release_seed_the_sketch(stored):
    earlier = replace(spec_of(), optimizer=RunningMean(group=ROW_WIDTH))
    weights = np.array([np.zeros(ROW_WIDTH), [5_000, *stored]], np.float32)
    delta = DenseDelta(weights, np.empty(0, np.float32))
    description = migrate_description(describe_model([shard_of(earlier)]), worker=b"")
    store = refitted(delta, description, spec_of())
    np.testing.assert_array_equal(store.copy_weights()[NAME], weights)
    np.testing.assert_allclose(
        feed(store, np.interp(np.linspace(0, 1, 64), SHARES, stored))[0], stored, atol=0.05
    )
    found = feed(store, np.full(5_000, 100.0))[0]
    assert ((found == 100) == (SHARES > 0.51)).all()


@pytest.mark.parametrize(
    "samples",
    [
        np.ones((3, 4), "f4"),
        np.ones((2, 0), "f4"),
        np.ones(2, "f4"),
        np.ones((2, 4)),
        np.zeros((2, 4), "f4"),
    ],
    ids=["columns", "empty", "flat", "float64", "no weight"],
)
def test_malformed_samples_are_rejected(samples):
    with pytest.raises(ShapeError, match="samples for dense variable 'quantiles'"):
        DenseStore([spec_of()], 1).check({NAME: samples})
