"""The stacked regression finds the weights that a batch fit would, however its examples arrive."""

from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest

from trilith.base.errors import ShapeError
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.optimizers.kernels.stacking import INPUTS, WEIGHT, add_terms_holding_gil
from trilith.ps.optimizers.stacking import (
    BUFFERED,
    StackedRegression,
    add_terms_to_logits,
    pack_examples,
)

SPEC = StackedRegression(inputs=4, linear=(0, 1, 2), stumps=16)
COLUMNS = np.arange(4)


def stream(n, seed=0, bias=-1.0):
    """Return inputs, a model's logits, the true logits and labels. Only the difference of two inputs matters."""
    random = np.random.default_rng(seed)
    x = (130 + random.normal(size=(n, 1)) + 0.3 * random.normal(size=(n, 4))).astype(np.float32)
    x[:, 2], x[:, 3] = 151, random.lognormal(10, 3, n)
    x[random.random(n) < 0.1, 3] = np.nan
    logits = (bias + random.normal(size=n)).astype(np.float32)
    true = (
        logits + 2 * (x[:, 0] - x[:, 1]) + np.where(np.isnan(x[:, 3]), 0, (x[:, 3] > 22_026) - 0.5)
    )
    return x, logits, true, (random.random(n) < 1 / (1 + np.exp(-true))).astype(np.float32)


def fitted(x, logits, labels, size=1_000, weights=None):
    store = DenseStore([DenseSpec("stacking", SPEC.shape, SPEC)], seed=0)
    for at in range(0, len(x), size):
        own = slice(at, at + size)
        given = None if weights is None else weights[own]
        update = {"stacking": pack_examples(x[own], COLUMNS, logits[own], labels[own], given)}
        store.check(update)
        store.apply(update)
    return store.export()["stacking"]


def excess_loss(terms, bias=-1.0):
    """Return the expected log loss above that of the true logits, relative to that of the model alone."""
    x, logits, true, _ = stream(20_000, seed=1, bias=bias)
    found, p = logits.copy(), 1 / (1 + np.exp(-true))
    add_terms_to_logits(x, COLUMNS, terms, found)
    ours, alone, least = ((np.logaddexp(0, z) - p * z).mean() for z in (found, logits, true))
    return (ours - least) / (alone - least)


@pytest.mark.parametrize(("bias", "most"), [(-1.0, 0.2), (-5.0, 0.65)])
def test_stacking_learns_correlated_inputs_and_a_threshold(bias, most):
    x, logits, _, labels = stream(40_000, bias=bias)
    assert excess_loss(fitted(x, logits, labels).weights, bias) < most


def test_training_is_independent_of_push_boundaries():
    x, logits, _, labels = stream(5_000)
    first, *others = (fitted(x, logits, labels, size) for size in (5_000, 700, 13))
    assert first.weights[6:, 0].all()
    for other in others:
        assert np.array_equal(other.weights, first.weights)
        assert np.array_equal(other.state, first.state)


def test_a_burst_of_sorted_labels_does_little_harm():
    x, logits, _, labels = stream(30_720)
    order = np.append(np.arange(26_000), 26_000 + np.argsort(x[26_000:, 0] - x[26_000:, 1]))
    assert excess_loss(fitted(x[order], logits[order], labels[order]).weights) < 0.12


def test_training_is_invariant_to_the_scale_of_sample_weights():
    x, logits, _, labels = stream(2_000)
    plain = fitted(x, logits, labels).weights
    heavy = fitted(x, logits, labels, weights=np.full(2_000, 1e9, np.float32)).weights
    np.testing.assert_allclose(heavy, plain, rtol=1e-3, atol=1e-5)
    assert not fitted(x, logits, labels, weights=np.zeros(2_000, np.float32)).weights[:, 0].any()


@pytest.mark.parametrize("label", [0, 1])
def test_stacking_stays_finite_with_extreme_inputs_and_constant_labels(label):
    x, logits, _, _ = stream(5_000)
    x[::7], x[::11], x[::13], logits[::5], logits[::17] = 3e38, -3e38, np.nan, -1e30, np.nan
    found = fitted(x, logits, np.full(5_000, label, np.float32))
    assert np.isfinite(found.state).all()
    assert np.abs(found.weights[:, 0]).max() < 20


@pytest.mark.parametrize("link", ["logit", "log"])
@pytest.mark.parametrize("label", [-1e15, 1e15])
def test_labels_outside_the_links_range_leave_the_weights_finite(link, label):
    x, logits, _, labels = stream(5_000)
    labels[300] = label
    logits[300] = np.sign(label) * 1e-6  # so that the correction decides the sign of the loss
    sampled = np.full(5_000, -1.5, np.float32)
    spec = StackedRegression(inputs=4, linear=(0, 1, 2), stumps=16, link=link)
    weights, _ = merged(spec, pack_examples(x, COLUMNS, logits, labels, sampled))
    assert np.isfinite(weights).all()


@pytest.mark.parametrize("add", [add_terms_to_logits, add_terms_holding_gil])
def test_the_kernel_equals_its_reference(add):
    x, logits, _, labels = stream(5_000)
    terms = fitted(x, logits, labels).weights
    x, logits = x[:100].copy(), 10 * logits[:100]
    x[3, 0], x[4, 1] = np.nan, 1e9
    split = x[:, terms[6:, 2].astype(int) - 2]
    above = np.where(np.isnan(split), np.nan, split > terms[6:, 3])
    values = np.column_stack([np.ones(100), logits.clip(-12, 12), x.clip(-256, 256), above])
    expected = logits + np.nan_to_num(values - terms[:, 1]) @ terms[:, 0]
    add(np.ascontiguousarray(x[:, ::-1]), COLUMNS[::-1].copy(), terms, logits)
    np.testing.assert_allclose(logits, expected, rtol=1e-5, atol=1e-4)


def test_examples_with_the_wrong_shape_are_rejected():
    with pytest.raises(ShapeError, match=r"expected float32\[7, n\]"):
        SPEC.check("stacking", SPEC.shape, np.zeros((6, 3), np.float32))


def test_rare_labels_with_unusual_inputs_cause_no_overshoot():
    random, n, spec = np.random.default_rng(2), 30_000, StackedRegression(60, (*range(60),), 16)
    is_unusual = random.random(n) < 0.002
    is_unusual[:14_000] = False
    x = (0.1 * random.normal(size=(n, 60)) + 8 * is_unusual[:, None]).astype(np.float32)
    labels = (random.random(n) < np.where(is_unusual, 0.5, 0.001)).astype(np.float32)
    logits, columns = np.full(n, -7, np.float32), np.arange(60)
    examples = pack_examples(x, columns, logits, labels, None)
    terms, state = np.zeros(spec.shape, np.float32), np.zeros(spec.state_width(0), np.float32)
    for at in range(0, n, 1_024):
        spec.merge(terms, state, examples[:, at : at + 1_024])
        found = logits[is_unusual]
        add_terms_to_logits(x[is_unusual], columns, terms, found)
        assert -8 < found.min() <= found.max() < 3
    assert found.min() > -3


def test_influence_of_old_examples_decays(monkeypatch):
    monkeypatch.setattr("trilith.ps.optimizers.stacking._HORIZON", 2e4)
    x, logits, _, labels = stream(260_000)
    x[:200_000, :2] = x[:200_000, 1::-1]  # The old examples have the opposite effect.
    assert excess_loss(fitted(x, logits, labels).weights) < 0.5


def test_examples_that_an_earlier_release_buffered_are_fitted():
    x, logits, _, labels = stream(256)
    samples = pack_examples(x, COLUMNS, logits, labels, None)
    weights, state = np.zeros(SPEC.shape, np.float32), np.zeros(SPEC.state_width(0), np.float32)
    state[0] = 200
    state[-len(samples) * BUFFERED :].reshape(-1, BUFFERED)[:, :200] = samples[:, :200]
    replace(SPEC, is_eager=True).merge(weights, state, samples[:, 200:])
    assert state[2] == pytest.approx(
        fitted(x, logits, labels).state.ravel()[2], rel=0.15
    )  # the curvatures


def test_kernels_with_and_without_the_gil_give_bit_identical_results():
    x, logits, _, labels = stream(5_000)
    terms, x[3, 0], x[4, 1] = fitted(x, logits, labels).weights, np.nan, 1e9
    wide, columns, expected = np.hstack([x, x[:, ::-1] + 1]), np.array([7, 1, 5, 3]), logits.copy()
    add_terms_holding_gil(wide, columns, terms, expected)
    add_terms_to_logits(wide, columns, terms, logits)
    np.testing.assert_array_equal(logits, expected)


def merged(spec, samples, variable=None):
    """Return the weights and the state of a regression after it has merged the samples."""
    weights, state = variable or (
        np.zeros(spec.shape, np.float32),
        np.zeros(spec.state_width(0), np.float32),
    )
    spec.merge(weights, state, samples)
    return weights, state


@pytest.mark.parametrize("seed", range(4))
def test_the_weight_of_a_rare_input_stays_small(seed):
    """Most steps sample their curvatures, and so would see only the error of such an input."""
    random, n = np.random.default_rng(seed), 60_000
    x, logits, _, labels = stream(n, seed)
    x[:, 2] = np.where(random.random(n) < 0.0005, random.normal(9, 2, n), np.nan)
    spec, variable = replace(SPEC, is_eager=True), None
    for samples in np.array_split(pack_examples(x, COLUMNS, logits, labels, None), 60, axis=1):
        variable = merged(spec, samples, variable)
        assert abs(variable[0][4, 0]) < 0.5  # the true weight is 0


def test_a_correction_that_has_become_harmful_loses_its_influence_and_is_learned_again():
    x, logits, _, labels = stream(163_840)
    x[:102_400, :2] = x[:102_400, 1::-1]  # The old examples have the opposite effect.
    samples = pack_examples(x, COLUMNS, logits, labels, None)
    variable = merged(SPEC, samples[:, :102_400])
    assert excess_loss(variable[0]) > 2
    assert excess_loss(merged(SPEC, samples[:, 102_400:112_640], variable)[0]) < 1.02
    assert excess_loss(merged(SPEC, samples[:, 112_640:], variable)[0]) < 0.7


@pytest.mark.parametrize("fault", ["singular", "not finite"])
def test_a_failed_solve_keeps_the_weights_and_is_counted(fault, monkeypatch, caplog):
    x, logits, _, labels = stream(40_000)
    samples = pack_examples(x, COLUMNS, logits, labels, None)
    store = DenseStore([DenseSpec("stacking", SPEC.shape, SPEC)], seed=0)
    store.apply({"stacking": samples[:, :5_120]})
    before = store.copy_weights()["stacking"][:, 0]
    with monkeypatch.context() as patch:
        if fault == "singular":
            patch.setattr(np.linalg, "solve", Mock(side_effect=np.linalg.LinAlgError))
        else:
            store.storage_view("stacking")[before.size * 4 + 5] = np.nan  # one of the sums
        store.apply({"stacking": samples[:, 5_120:5_632]})
    np.testing.assert_array_equal(store.copy_weights()["stacking"][:, 0], before)
    assert "could not be solved" in caplog.text
    store.apply({"stacking": samples[:, 5_632:]})
    assert store.failure_count() == 1
    assert excess_loss(store.copy_weights()["stacking"]) < 0.2


def test_a_regression_that_diverged_in_an_earlier_release_recovers():
    x, logits, _, labels = stream(60_000)
    samples = pack_examples(x, COLUMNS, logits, labels, None)
    weights, state = variable = merged(SPEC, samples[:, :20_480])
    weights[2, 0], state[5] = 3e9, 1e12
    assert excess_loss(merged(SPEC, samples[:, 20_480:], variable)[0]) < 0.3


def test_a_remaining_input_takes_over_from_its_removed_duplicate():
    random = np.random.default_rng(0)
    signal, noise = random.normal(size=(2, 1_792)).astype(np.float32)
    labels = (random.logistic(size=len(signal)) < signal).astype(np.float32)
    zeros = np.zeros_like(signal)

    # One removed input has no linear term, and another has a term without sums.
    values = np.column_stack([noise, zeros, signal, signal])
    stored = StackedRegression(4, (1, 2, 3), 16, is_eager=True)
    weights = np.zeros(stored.shape, np.float32)
    state = np.zeros(stored.state_width(0), np.float32)
    stored.merge(weights, state, pack_examples(values, np.arange(4), zeros, labels, None))
    assert weights[INPUTS + 3, WEIGHT] < 0.7

    adopted, _ = StackedRegression(1, (0,), 16, is_eager=True).adopt(weights, state, 4, [3])
    assert adopted[INPUTS, WEIGHT] == pytest.approx(1, abs=0.15)
