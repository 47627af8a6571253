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
    """

    rate: float
    correction: Literal["weight", "log_odds"] = "log_odds"

    def __post_init__(self) -> None:
        if not 0 < self.rate <= 1:
            raise ModelError(
                f"negative sampling rate must be greater than 0 and at most 1, got {self.rate}"
            )

    @property
    def logit_shift(self) -> float:
        """The offset added to the model's logits to calibrate them for the unsampled stream."""
        return float(np.log(self.rate)) if self.correction == "log_odds" else 0.0

    def sampling_weights(self, labels: F32) -> F32:
        """Return the inverse sampling probability of each example: 1 for positives, 1 / rate otherwise."""
        return np.where(labels > 0, np.float32(1), np.float32(1 / self.rate))

    def predictions(self, probabilities: F32) -> F32:
        """Correct probabilities learned on the sample so that they apply to the full stream (float32[n])."""
        if self.correction == "weight":
            return probabilities
        p = probabilities.astype(np.float64)
        corrected: F32 = (p / (p + (1 - p) / self.rate)).astype(np.float32)
        return corrected
