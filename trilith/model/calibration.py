"""Negative sampling, and the correction that keeps predictions calibrated for the full stream."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.model.errors import ModelError

if TYPE_CHECKING:
    from trilith.base.arrays import F32


@dataclass(frozen=True, slots=True)
class NegativeSampling:
    """The fraction `rate`, in (0, 1], of negatives that are trained on, and the correction for it.

    With "weight", each kept negative has weight 1 / rate (McMahan et al. 2013, section 4.3). With "log_odds",
    the model learns odds that are 1 / rate times too large, and predictions are corrected to q = p / (p + (1
    - p) / rate) (He et al. 2014, section 6.3). Raises ModelError if the rate is out of range.

    trained_rate: The rate that the odds of a stored model assume. It overrides `correction`: predictions are
        corrected for this rate, and the weight of the negatives makes up for the difference from `rate`.
    """

    rate: float
    correction: Literal["weight", "log_odds"] = "log_odds"
    trained_rate: float | None = None

    def __post_init__(self) -> None:
        if not 0 < self.rate <= 1:
            raise ModelError(
                f"negative sampling rate must be greater than 0 and at most 1, got {self.rate}"
            )

    @property
    def assumed_rate(self) -> float:
        """The fraction of negatives for which the model's uncorrected odds are right."""
        if self.trained_rate is not None:
            return self.trained_rate
        return self.rate if self.correction == "log_odds" else 1.0

    @property
    def negative_weight(self) -> float:
        """The weight of a kept negative in training."""
        return self.assumed_rate / self.rate

    @property
    def logit_shift(self) -> float:
        """The offset added to the model's logits to calibrate them for the unsampled stream."""
        return float(np.log(self.assumed_rate))

    def sampling_weights(self, labels: F32) -> F32:
        """Return each example's weight in training: 1 for positives, and `negative_weight` otherwise."""
        return np.where(labels > 0, np.float32(1), np.float32(self.negative_weight))

    def stream_counts(self, labels: F32) -> F32:
        """Return how many examples of the full stream each unit of an example's training weight stands for."""
        return np.where(labels > 0, np.float32(1), np.float32(1 / self.assumed_rate))

    def predictions(self, probabilities: F32) -> F32:
        """Correct probabilities learned on the sample so that they apply to the full stream (float32[n])."""
        if self.assumed_rate == 1:
            return probabilities
        p = probabilities.astype(np.float64)
        corrected: F32 = (p / (p + (1 - p) / self.assumed_rate)).astype(np.float32)
        return corrected
