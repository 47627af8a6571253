"""The verdict: whether predictions beat guessing the rate, in total and lately."""

from __future__ import annotations

import math

import numpy as np
import pytest

from trilith.base.formatting import format_seconds
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.metrics.summary import combine_summaries
from trilith.worker.metrics.verdict import judge_vs_base_rate, recent_metrics

HOUR_US = 3_600_000_000


def measured(*hours: tuple[float, int, int]) -> ProgressiveMetrics:
    """Metrics of hours: what was predicted each time, how many examples, how many of them positive."""
    metrics = ProgressiveMetrics(MetricsSpec(window_s=3_600, frozen_s=None))
    for hour, (prediction, examples, positives) in enumerate(hours):
        labels = np.zeros(examples, np.float32)
        labels[:positives] = 1
        metrics.update(
            np.full(examples, prediction, np.float32), labels, np.full(examples, hour * HOUR_US)
        )
    return metrics


def entropy(rate: float) -> float:
    return -rate * math.log(rate) - (1 - rate) * math.log(1 - rate)


def verdict_on(*hours: tuple[float, int, int]) -> tuple[bool | None, str]:
    metrics = measured(*hours)
    found = judge_vs_base_rate(metrics)
    return found.good, found.text


def test_long_durations_are_formatted_in_larger_units() -> None:
    assert [format_seconds(value) for value in (0.25, 1.5, 18_067_240.52, None)] == [
        *("250 ms", "1.50 s", "209 d 02 h", "–")
    ]


def test_baseline_loss_is_the_entropy_of_the_base_rate() -> None:
    total = measured((0.9, 1_000, 2)).totals()
    assert total.base_rate_log_loss == pytest.approx(entropy(0.002), rel=1e-12)
    constant = measured((0.25, 1_000, 250)).totals()
    assert constant.log_loss == pytest.approx(constant.base_rate_log_loss, rel=1e-6)


def test_model_worse_than_the_baseline_gets_a_prominent_warning() -> None:
    good, text = verdict_on((0.5, 1_000, 2), (0.066, 1_000, 2))
    assert good is False
    assert text.startswith("WORSE THAN THE BASE-RATE BASELINE")
    assert "0.2 %" in text
    assert "33 times as many positives" in text
    assert "train.initial_bias: -6.2" in text


@pytest.mark.parametrize(("examples", "is_reported"), [(2_000, False), (200_000, True)])
def test_a_calibration_error_within_chance_is_not_reported(
    examples: int, is_reported: bool
) -> None:
    _, text = verdict_on((0.013, examples, examples // 100))
    assert ("1.3 times as many positives" in text) == is_reported


def test_verdict_ignores_poor_early_predictions_of_a_now_good_model() -> None:
    good, text = verdict_on((0.99, 100, 1), (0.01, 60, 0), (0.99, 60, 60))
    assert good is None
    assert "better over the latest half" in text


def test_verdict_flags_a_model_that_has_degraded() -> None:
    good, text = verdict_on((0.01, 400, 0), (0.99, 400, 400), (0.3, 300, 5), (0.3, 600, 5))
    assert good is False
    assert text.startswith("WORSE THAN THE BASE-RATE BASELINE over the latest half")


@pytest.mark.parametrize("positives", [0, 5])
def test_model_cannot_be_evaluated_with_only_one_class(positives: int) -> None:
    good, text = verdict_on((0.5, 5, positives))
    assert good is None
    assert "the model cannot be evaluated" in text


def test_recent_metrics_use_whole_windows_with_at_least_half_the_examples() -> None:
    windows = measured((0.5, 500, 9), (0.5, 100, 8), (0.5, 300, 7), (0.5, 200, 6)).windows()
    latest = recent_metrics(windows)
    assert latest is not None
    assert (latest.examples, latest.positives) == (600, 21)
    assert recent_metrics(windows[:1]) is None
    assert recent_metrics([]) is None


def test_merged_window_metrics_equal_the_totals() -> None:
    metrics = measured((0.5, 500, 9), (0.1, 100, 8), (0.9, 300, 70))
    whole, total = (
        combine_summaries([window.metrics for window in metrics.windows()]),
        metrics.totals(),
    )
    assert (whole.examples, whole.positives) == (total.examples, total.positives)
    for name in ("log_loss", "base_rate_log_loss", "normalized_entropy", "calibration"):
        assert getattr(whole, name) == pytest.approx(getattr(total, name), rel=1e-9)
