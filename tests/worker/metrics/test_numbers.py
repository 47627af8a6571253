"""Metrics of labels that are numbers: by their definitions, in any parts, saved and merged."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

import msgpack
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from trilith.worker.metrics.heads import HeadMetrics
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.metrics.summary import combine_summaries

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64
    from trilith.worker.metrics.summary import MetricSummary

SECOND = 1_000_000
SPEC = MetricsSpec(window_s=30, group_by=("g",), of_numbers=True, frozen_s=10, impressions=True)


def examples(seed: int, n: int = 200) -> tuple[F32, F32, I64, list[str], F32]:
    """Predictions, labels, times, groups and weights."""
    rng = np.random.default_rng(seed)
    labels = rng.gamma(0.5, 10.0, n).astype(np.float32)
    labels[::5] = 0.0
    predictions = (labels * rng.uniform(0.5, 2, n) + 0.1).astype(np.float32)
    groups = [f"g{k}" for k in rng.integers(0, 4, n)]
    return predictions, labels, np.arange(n) * SECOND, groups, rng.gamma(2, 1, n).astype(np.float32)


def test_regression_metrics_match_their_definitions() -> None:
    found, labels, times, groups, weights = examples(1)
    metrics = ProgressiveMetrics(SPEC)
    metrics.update(found, labels, times, {"g": groups}, weights=weights)
    total = metrics.totals()
    assert total.errors is not None
    p, y, w = (array.astype(np.float64) for array in (found, labels, weights))

    def mean(values: np.ndarray) -> float:
        return float(np.average(values, weights=w))

    def deviance(expected: np.ndarray) -> float:
        ratio = np.log(np.where(y > 0, y, 1) / expected)
        return mean(2 * (np.where(y > 0, y * ratio, 0) - y + expected))

    label = mean(y)
    shown = total.to_dict()
    assert shown["mean_label"] == pytest.approx(label, rel=1e-4)
    assert shown["mean_prediction"] == pytest.approx(mean(p), rel=1e-4)
    assert shown["rmse"] == pytest.approx(mean((p - y) ** 2) ** 0.5, rel=1e-4)
    assert shown["rmse_of_guessing"] == pytest.approx(mean((y - label) ** 2) ** 0.5, rel=1e-4)
    assert shown["mae"] == pytest.approx(mean(np.abs(p - y)), rel=1e-4)
    assert shown["poisson_deviance"] == pytest.approx(deviance(p), rel=1e-4)
    baseline = deviance(np.full_like(y, label))
    assert shown["poisson_deviance_of_guessing"] == pytest.approx(baseline, rel=1e-4)
    assert (total.auc, total.log_loss, metrics.ranking(), metrics.freshness()) == (None,) * 4


def is_close(first: MetricSummary, other: MetricSummary) -> bool:
    return first.to_dict() == pytest.approx(other.to_dict(), rel=1e-9)


@given(st.integers(0, 1_000), st.lists(st.integers(1, 199), max_size=4))
@settings(max_examples=20, deadline=None)
def test_regression_metrics_are_independent_of_how_data_is_split(
    seed: int, cuts: list[int]
) -> None:
    found, labels, times, groups, weights = examples(seed)
    whole, merged, saved = (ProgressiveMetrics(SPEC) for _ in range(3))
    whole.update(found, labels, times, {"g": groups}, weights=weights)
    for a, b in itertools.pairwise([0, *sorted({*cuts}), 200]):
        part = ProgressiveMetrics(SPEC)
        for metrics in (part, saved):
            metrics.update(
                found[a:b], labels[a:b], times[a:b], {"g": groups[a:b]}, weights=weights[a:b]
            )
        merged.merge(part)
        saved = ProgressiveMetrics.from_dict(msgpack.unpackb(msgpack.packb(saved.to_dict())), SPEC)
    for other in (merged, saved):
        assert is_close(other.totals(), whole.totals())
        assert all(
            is_close(window.metrics, same.metrics) and window.closed == same.closed
            for window, same in zip(other.windows(), whole.windows(), strict=True)
        )
        assert all(
            is_close(summary, whole.groups("g")[g]) for g, summary in other.groups("g").items()
        )
    assert is_close(
        combine_summaries([window.metrics for window in whole.windows()]), whole.totals()
    )


def test_non_finite_values_are_counted_as_invalid() -> None:
    metrics = ProgressiveMetrics(MetricsSpec(of_numbers=True))
    metrics.update(
        np.array([np.nan, 1, 2], np.float32), np.array([1, 1, np.inf], np.float32), np.arange(3)
    )
    assert (metrics.invalid, metrics.totals().examples) == (2, 1)


def test_changing_the_loss_resets_all_metrics() -> None:
    metrics = ProgressiveMetrics(MetricsSpec(of_numbers=True))
    metrics.update(np.ones(3, np.float32), np.ones(3, np.float32), np.arange(3))
    other = ProgressiveMetrics(MetricsSpec())
    assert other.restore(metrics.to_dict()) == ["all metrics (the loss function changed)"]
    assert other.totals().examples == 0


HEADS = MetricsSpec(window_s=30, group_by=("g",), heads=(("click", False), ("dwell", True)))


def test_metrics_of_each_label_are_independent_of_other_labels() -> None:
    """Where an example lacks a label, it counts for the other alone; merged and saved, too."""
    found, labels, times, groups, _ = examples(3)
    clicks = (labels > 1).astype(np.float32)
    odds = np.clip(found / 20, 0.01, 0.99).astype(np.float32)
    both = np.stack([clicks, labels], axis=1)
    both[::3, 1], both[50:60, 0] = np.nan, np.nan
    metrics, rest = HeadMetrics(HEADS), HeadMetrics(HEADS)
    predictions = np.stack([odds, found], axis=1)
    metrics.update(predictions[:120], both[:120], times[:120], {"g": groups[:120]})
    rest.update(predictions[120:], both[120:], times[120:], {"g": groups[120:]})
    metrics.merge(rest)
    restored = HeadMetrics(MetricsSpec.from_dict(msgpack.unpackb(msgpack.packb(HEADS.to_dict()))))
    assert restored.restore(msgpack.unpackb(msgpack.packb(metrics.to_dict()))) == []
    for head, (name, of_numbers) in enumerate(HEADS.heads):
        given = np.flatnonzero(~np.isnan(both[:, head]))
        alone = ProgressiveMetrics(MetricsSpec(window_s=30, group_by=("g",), of_numbers=of_numbers))
        own = [groups[at] for at in given]
        alone.update(predictions[given, head], both[given, head], times[given], {"g": own})
        for several in (metrics, restored):
            head_metrics = several if head == 0 else several.others[name]
            assert is_close(head_metrics.totals(), alone.totals())
            assert head_metrics.totals().examples == len(given)
            assert head_metrics.invalid == 0
