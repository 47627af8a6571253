"""The running base rate, and the verdicts that rest on it."""

import numpy as np
import pytest

from trilith.worker.metrics.assessment import assess_job_quality
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.metrics.verdict import unreliable_reason

N = 6_000


def compute_metrics(predictions, labels, *, numbers=False, size=N, weights=None, slate=1):
    metrics = ProgressiveMetrics(MetricsSpec(window_s=None, frozen_s=None, of_numbers=numbers))
    for at in range(0, len(labels), size):
        rows = np.arange(len(labels))[at : at + size]
        metrics.update(
            np.float32(predictions[rows]),
            np.float32(labels[rows]),
            rows,
            records=rows // slate,
            weights=None if weights is None else weights[rows],
        )
    return metrics


def tracking_predictions(labels):
    """Return the predictions of a model that only follows the latest labels."""
    mean = labels.mean()
    return mean + 0.9 * np.convolve(labels - mean, [0, 0.25, 0.25, 0.25, 0.25])[: len(labels)]


def reference(labels, weights, slate, largest_slope):
    means, offsets, found = np.zeros(len(labels)), np.zeros((len(labels), 4)), []
    for i in range(len(labels)):
        n = i - i % slate
        y, w, ages = labels[:n], weights[:n], np.arange(n)[::-1]
        means[i] = np.average(y, weights=w) if n else labels[0]
        for k, horizon in enumerate((1, 8, 64, 512) if n else ()):
            offsets[i, k] = np.average(y, weights=w * (1 - 1 / horizon) ** ages) - means[i]
        w = w * 0.99975**ages
        products = w * (y - means[:n]) @ offsets[:n]
        slopes = np.clip(products / (w @ offsets[:n] ** 2 + 1e-300), 0, largest_slope)
        found.append(means[i] + (slopes * offsets[i])[np.argmax(slopes * products)])
    return np.array(found)


@pytest.mark.parametrize("slate", [1, 3])
@pytest.mark.parametrize("numbers", [False, True])
def test_the_kernel_equals_its_reference_in_any_batches(numbers, slate):
    random, n = np.random.default_rng(0), np.arange(300)
    labels = np.float32(np.sin(n / 9) + random.normal(0, 0.5, 300))
    labels = np.float64(labels if numbers else labels > 0)
    weights = np.float32(2.0 ** random.integers(-1, 3, 300))
    baseline = reference(labels, np.float64(weights), slate, 1 if numbers else 0.98)
    both = np.array([np.full(300, 0.25), baseline if numbers else (baseline * n + 0.5) / (n + 1)])
    losses = (both - labels) ** 2 if numbers else -np.log(np.where(labels, both, 1 - both))
    margin = 1.96 * np.std(weights * (losses[1] - losses[0])) * 300**0.5 / weights.sum()
    whole, parts = (
        compute_metrics(
            both[0], labels, numbers=numbers, size=size, weights=weights, slate=slate
        ).running
        for size in (300, 21)
    )
    assert whole.losses() == pytest.approx((300, *np.average(losses, 1, weights), margin), rel=1e-3)
    assert whole.to_bytes() == parts.to_bytes()


@pytest.mark.parametrize("block", [N, 500, 30])
@pytest.mark.parametrize("numbers", [False, True])
def test_labels_that_are_sorted_in_blocks_are_reported(numbers, block):
    values = np.random.default_rng(0).random(N)
    labels = 1e4 + values if numbers else np.float64(values < 0.3)
    assert (
        unreliable_reason(compute_metrics(tracking_predictions(labels), labels, numbers=numbers))
        is None
    )
    labels = np.sort(labels.reshape(-1, block)).ravel()
    verdict = assess_job_quality(
        compute_metrics(tracking_predictions(labels), labels, numbers=numbers)
    )
    assert verdict.good is False
    assert "shuffle" in verdict.text


def test_a_time_series_is_predicted_well_if_the_model_beats_the_last_value():
    labels = np.random.default_rng(0).normal(size=N).cumsum()
    assert assess_job_quality(compute_metrics(labels + 0.5, labels, numbers=True)).good
    assert not assess_job_quality(compute_metrics(labels + 2, labels, numbers=True)).good


def test_tracking_a_drifting_rate_counts_as_a_gain_only_with_delayed_labels():
    is_late = np.arange(N) > N / 2
    labels = np.float32(np.random.default_rng(0).random(N) < np.where(is_late, 0.6, 0.1))
    metrics = compute_metrics(np.where(is_late, 0.5, 0.2), labels)
    assert metrics.totals().normalized_entropy < 0.9
    assert assess_job_quality(metrics).text.startswith("No clear gain")
    metrics.served = N
    assert assess_job_quality(metrics).good


@pytest.mark.parametrize(("rows", "good"), [(100, None), (N, True)])
def test_small_gain_over_the_baseline_needs_many_examples_to_be_significant(rows, good):
    labels = np.resize([0, 1], rows)
    is_right = np.arange(rows) % 25 < 14
    metrics = compute_metrics(np.where(labels == is_right, 0.56, 0.44), labels)
    assert metrics.totals().normalized_entropy < 1
    assert assess_job_quality(metrics).good is good


def test_a_state_without_a_running_rate_is_judged_by_the_constant_rate():
    labels = np.resize([0, 1], N)
    metrics = compute_metrics(0.1 + 0.8 * labels, labels)
    state = metrics.to_dict()
    del state["running"], state["repeats"]
    assert metrics.restore(state) == []
    assert assess_job_quality(metrics).text.endswith("baseline: log loss 0.1054 against 0.6931.")
