"""The losses of generalized linear models, by which the stacked regression is tested and fitted."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.ps.optimizers.kernels.stacking import LARGEST_LOGIT

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64

Link = Literal["logit", "identity", "log"]
# The limit of an example's Newton step, error / curvature, in logits. Without it, a rare label could cause overshoot.
_LARGEST_MOVE = 5.0
# This keeps logarithms finite if the labels are 0.
_TINY = 1e-30


def _effective_scale(weights: F64) -> float:
    """Return the factor that makes the weights sum to their effective sample size, sum(w)^2 / sum(w^2)."""
    return float(weights.sum() / (weights @ weights or 1.0))


class LinkLoss:
    """The loss of a generalized linear model on some labels, as a function of their logits (float32[n])."""

    def __init__(self, link: Link, labels: F32, weights: F32) -> None:
        """Scale the weights to sum to the effective sample size, so that their unit does not matter.

        A worker can send just a sample of its examples. A negative weight marks such a *sampled* example, and is minus
        the number of examples that it stands for. For example, the weights [5, 5, -4] become [1, 1, 4], with `count` 6.
        """
        self._link = link
        self._labels = labels.astype(np.float64)
        self.weights = weights.astype(np.float64)
        # The number of examples in the stream that these examples stand for.
        self.count = float(len(labels))
        # total() counts a sample by its effective size, so that it is as noisy as the loss of unsampled examples.
        self._loss_scale = 1.0

        is_sampled = weights < 0
        if is_sampled.any():
            # Sampled weights are already counts of examples, so they only lose their sign.
            unsampled_scale = _effective_scale(self.weights[~is_sampled])
            self.weights *= np.where(is_sampled, -1, unsampled_scale)
            self.count = float(np.where(is_sampled, self.weights, 1).sum())
            self._loss_scale = _effective_scale(self.weights)
        else:
            self.weights *= _effective_scale(self.weights)

    def _predictions(self, logits: F32 | F64) -> F64:
        values = logits.astype(np.float64)
        if self._link == "identity":
            return values
        if self._link == "log":
            means: F64 = np.exp(values.clip(-LARGEST_LOGIT, LARGEST_LOGIT))
            return means
        return 0.5 + 0.5 * np.tanh(0.5 * values)  # the sigmoid, without overflow

    def total(self, logits: F32 | F64) -> float:
        """Return half the deviance, which is 0 for exact predictions. It is in nats if the dispersion is 1."""
        labels = self._labels
        if self._link == "logit":
            losses = np.logaddexp(0, logits) - labels * logits
        elif self._link == "log":
            means = self._predictions(logits)
            losses = labels * np.log(np.maximum(labels, _TINY) / means) - labels + means
        else:
            losses = 0.5 * (labels - logits) ** 2
        return self._loss_scale * float(self.weights @ losses)

    def derivatives(self, logits: F32) -> tuple[F32, F32, float]:
        """Return each example's weighted error (label minus prediction) and curvature, and the dispersion."""
        predictions = self._predictions(logits)
        weights = self.weights
        errors = self._labels - predictions

        # The curvature is the variance of a label with the mean p: 1 (normal), p (Poisson) or p (1 - p) (binary).
        curvatures = np.ones_like(predictions)
        if self._link != "identity":
            curvatures = predictions if self._link == "log" else predictions * (1 - predictions)
            curvatures = np.maximum(curvatures, np.abs(errors) / _LARGEST_MOVE)

        # The dispersion is the ratio of the observed squared errors to those variances.
        dispersion = float(weights @ errors**2 / (weights @ curvatures or 1.0))
        return (
            (weights * errors).astype(np.float32),
            (weights * curvatures).astype(np.float32),
            dispersion,
        )

    def best_offset(self, logits: F32) -> float:
        """Return the constant that, added to the logits, fits numeric labels best."""
        label_sum = self.weights @ self._labels
        prediction_sum = self.weights @ self._predictions(logits)
        if self._link == "log":
            return math.log((max(float(label_sum), 0.0) + _TINY) / (prediction_sum + _TINY))
        return float((label_sum - prediction_sum) / (self.weights.sum() or 1))
