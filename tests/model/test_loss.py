"""Losses: their predictions and slopes, at ordinary and at extreme logits."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest

from trilith.model.loss import LOSSES, sigmoid
from trilith.ps.gradients import check_push

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F64

LOGITS = np.array([-200, -90, -20, -1, 0, 0.5, 20, 90, 200], np.float32)


def test_sigmoid_is_exact_to_float32_and_never_overflows() -> None:
    exact = 1.0 / (1.0 + np.exp(-LOGITS.astype(np.float64)))
    np.testing.assert_allclose(sigmoid(LOGITS), exact, rtol=1e-6, atol=1e-38)
    assert sigmoid(LOGITS).dtype == np.float32


def test_sigmoid_minus_label_is_the_derivative_of_the_logistic_loss() -> None:
    for label in (0.0, 1.0):
        wide = LOGITS.astype(np.float64)
        sign = 1 - 2 * label
        slope = (
            np.logaddexp(0, sign * (wide + 1e-6)) - np.logaddexp(0, sign * (wide - 1e-6))
        ) / 2e-6
        np.testing.assert_allclose(sigmoid(LOGITS) - np.float32(label), slope, atol=1e-6)


def test_fake_negative_weighted_gradient_is_zero_at_the_true_rate() -> None:
    """Of 1 + p examples, p are positive: the expected gradient at p is zero, and its sign is right around it."""
    loss = LOSSES["fake_negative_weighted"]
    for p in (0.01, 0.2, 0.6):
        logits = np.log(np.array([p / 2, p, (1 + p) / 2]) / (1 - np.array([p / 2, p, (1 + p) / 2])))
        logits = logits.astype(np.float32)
        found = loss.predictions(logits)
        for_positive, for_negative = (
            loss.logit_gradients(logits, found, np.full(3, label, np.float32)) for label in (1, 0)
        )
        slope = p * for_positive + for_negative
        assert abs(slope[1]) < 1e-6
        assert slope[0] < 0 < slope[2]
        assert abs(loss.base_logit(p / (1 + p)) - logits[1]) < 1e-5


def test_fake_negative_calibration_predicts_the_odds_capped_at_one() -> None:
    loss = LOSSES["fake_negative_calibration"]
    share = np.float32(0.2 / 1.2)
    logits = np.array([np.log(share / (1 - share)), 0, 50], np.float32)
    np.testing.assert_allclose(loss.predictions(logits), [0.2, 1, 1], rtol=1e-6)


LIKELIHOODS: Mapping[str, Callable[[F64, F64], F64]] = {
    # minus the logarithm, by logit and label
    "weighted_logistic": lambda z, y: (1 + y) * np.logaddexp(0, z) - y * z,
    "poisson": lambda z, y: np.exp(z) - y * z,
    "squared": lambda z, y: (z - y) ** 2 / 2,
}


@pytest.mark.parametrize("name", LIKELIHOODS)
def test_logit_gradients_match_finite_differences_of_the_loss(name: str) -> None:
    loss, of = LOSSES[name], LIKELIHOODS[name]
    z = np.linspace(-3, 4, 15)
    logits = z.astype(np.float32)
    for label in (0.0, 0.5, 7.0):
        labels = np.full(len(z), label)
        slope = (of(z + 1e-5, labels) - of(z - 1e-5, labels)) / 2e-5
        found = loss.logit_gradients(logits, loss.predictions(logits), labels.astype(np.float32))
        np.testing.assert_allclose(found, slope, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("name", ["weighted_logistic", "poisson", "squared"])
def test_zero_score_predicts_the_mean_label(name: str) -> None:
    """And of nothing at all nothing is learned: the scale is unknown."""
    loss = LOSSES[name]
    labels = np.array([1, 2, 6], np.float32)
    nothing = np.zeros(3, np.float32)
    assert not loss.score_gradients(labels, nothing).any()
    known = loss.label_stats(labels, None, nothing, nothing)
    assert known[:2].tolist() == [3, 3]
    logits = loss.logits(np.zeros(2, np.float32), known)
    np.testing.assert_allclose(loss.predictions(logits), 3, rtol=1e-6)
    assert loss.score_gradients(np.ones(1, np.float32), known) > 0


def test_extreme_label_keeps_label_statistics_within_push_limits() -> None:
    for loss in LOSSES.values():
        if loss.of_numbers:
            labels = np.ones(256, np.float32)
            labels[7] = loss.largest_label
            known = np.zeros(loss.label_stats_shape().shape, np.float32)
            found = loss.label_stats(labels, None, np.zeros(256, np.float32), known)
            check_push({}, {loss.variable: found})
