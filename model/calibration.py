"""Learning from a sample of the negatives, and predicting as if from all of them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.model.errors import ModelError

if TYPE_CHECKING:
    from trilith.base.arrays import F32


@dataclass(frozen=True, slots=True)
class NegativeSampling:
    """A share `rate` of the negatives is learned from, in (0, 1], and this makes up for it.

    weight: each of them counts 1 / rate times (McMahan et al. 2013, section 4.3). log_odds: each counts once, and
    the model learns odds that are 1 / rate times too large; predictions are q = p / (p + (1 - p) / rate) (He et al.
    2014, section 6.3). Raises ModelError for another rate.
    """

    rate: float
    correction: Literal["weight", "log_odds"] = "log_odds"

    def __post_init__(self) -> None:
        if not 0 < self.rate <= 1:
            raise ModelError(f"negative sampling rate {self.rate} is not in (0, 1]")

    @property
    def shift(self) -> float:
        """What is added to the logits that the model learned, to predict for the whole stream."""
        return float(np.log(self.rate)) if self.correction == "log_odds" else 0.0

    def counts(self, labels: F32) -> F32:
        """How many examples of the stream each stands for that was kept: float32[n]."""
        return np.where(labels > 0, np.float32(1), np.float32(1 / self.rate))

    def predictions(self, probabilities: F32) -> F32:
        """What the model says of the whole stream, by what it says of the sample: float32[n]."""
        if self.correction == "weight":
            return probabilities
        p = probabilities.astype(np.float64)
        corrected: F32 = (p / (p + (1 - p) / self.rate)).astype(np.float32)
        return corrected
