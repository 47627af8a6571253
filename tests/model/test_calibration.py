"""What is learned from a sample of the negatives predicts for all of them, by He et al.'s formula."""

from __future__ import annotations

import numpy as np
import pytest

from trilith.model.calibration import NegativeSampling
from trilith.model.errors import ModelError
from trilith.model.loss import sigmoid


@pytest.mark.parametrize("rate", [0.001, 0.1, 0.5, 1.0])
def test_logit_shift_and_probability_correction_match_the_paper(rate: float) -> None:
    logits = np.linspace(-6, 6, 25).astype(np.float32)
    p = 1 / (1 + np.exp(-logits.astype(np.float64)))
    expected = p / (p + (1 - p) / rate)
    sampling = NegativeSampling(rate, "log_odds")
    shifted = sigmoid(logits + np.float32(sampling.logit_shift))
    np.testing.assert_allclose(shifted, expected, rtol=1e-5)
    np.testing.assert_allclose(sampling.predictions(sigmoid(logits)), expected, rtol=1e-4)


def test_weight_correction_leaves_predictions_unchanged() -> None:
    sampling = NegativeSampling(0.25, "weight")
    assert sampling.logit_shift == 0.0
    some = np.array([0.1, 0.5], np.float32)
    assert sampling.predictions(some) is some
    assert sampling.sampling_weights(np.array([1, 0], np.float32)).tolist() == [1, 4]


@pytest.mark.parametrize("rate", [0.0, -1.0, 1.5, float("nan")])
def test_rates_outside_zero_to_one_are_rejected(rate: float) -> None:
    with pytest.raises(ModelError, match="must be greater than 0 and at most 1"):
        NegativeSampling(rate)
