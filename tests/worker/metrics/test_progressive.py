"""Progressive validation against brute force, and the laws of merging."""

from __future__ import annotations

import math

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.worker.metrics.examples import examples, metrics_from_examples, seeds
from trilith.worker.errors import MetricsError
from trilith.worker.metrics.auc import exact_auc
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics


@given(seeds, st.integers(2, 300))
@settings(max_examples=30)
def test_totals_equal_the_definitions_in_float64(seed: int, n: int) -> None:
    p32, y, t, _ = examples(seed, n)
    metrics = ProgressiveMetrics()
    metrics.update(p32, y, t)
    total = metrics.totals()
    p = p32.astype(np.float64)
    loss = float(np.mean(-(y * np.log(p) + (1 - y) * np.log(1 - p))))
    rate = float(y.mean())
    assert total.examples == n
    assert total.positives == int(y.sum())
    assert total.log_loss == pytest.approx(loss, abs=1e-8)
    assert total.mean_prediction == pytest.approx(float(p.mean()), abs=1e-8)
    if 0 < rate < 1:
        entropy = -(rate * math.log(rate) + (1 - rate) * math.log(1 - rate))
        assert total.normalized_entropy == pytest.approx(loss / entropy, rel=1e-7)
        assert total.calibration == pytest.approx(float(p.sum() / y.sum()), rel=1e-7)
        exact = exact_auc(p32, y == 1)
        assert exact is not None
        assert total.auc is not None
        assert total.auc_error is not None
        assert abs(total.auc - exact) <= total.auc_error + 1e-12


@given(seeds, st.lists(st.integers(0, 500), max_size=6))
@settings(max_examples=30)
def test_metrics_are_independent_of_batch_boundaries(seed: int, cuts: list[int]) -> None:
    spec = MetricsSpec(window_s=30, group_by=("g",))
    whole, parts = (
        metrics_from_examples(spec, seed, 200, []),
        metrics_from_examples(spec, seed, 200, cuts),
    )
    assert parts.totals() == whole.totals()
    assert parts.windows() == whole.windows()
    assert parts.groups("g") == whole.groups("g")


@given(seeds)
@settings(max_examples=30)
def test_order_does_not_matter_for_totals_and_groups(seed: int) -> None:
    spec = MetricsSpec(window_s=None, group_by=("g",))
    order = np.random.default_rng(seed).permutation(200)
    whole, shuffled = (
        metrics_from_examples(spec, seed, 200, []),
        metrics_from_examples(spec, seed, 200, [50], order),
    )
    assert shuffled.totals() == whole.totals()
    assert shuffled.groups("g") == whole.groups("g")


@given(seeds, st.integers(0, 200))
@settings(max_examples=30)
def test_merging_equals_updating_at_once(seed: int, at: int) -> None:
    spec = MetricsSpec(window_s=30, lateness_s=1_000, group_by=("g",))
    p, y, t, g = examples(seed, 200)
    first, second = ProgressiveMetrics(spec), ProgressiveMetrics(spec)
    first.update(p[:at], y[:at], t[:at], {"g": g[:at]})
    second.update(p[at:], y[at:], t[at:], {"g": g[at:]})
    first.merge(second)
    whole = metrics_from_examples(spec, seed, 200, [])
    assert first.totals() == whole.totals()
    assert first.windows() == whole.windows()
    assert first.groups("g") == whole.groups("g")


def test_metrics_of_different_specs_are_not_merged() -> None:
    with pytest.raises(MetricsError, match="different spec"):
        ProgressiveMetrics(MetricsSpec(window_s=1)).merge(ProgressiveMetrics())


def test_predictions_of_zero_or_one_have_a_bounded_loss() -> None:
    metrics = ProgressiveMetrics()
    metrics.update(np.array([0.0, 1.0], np.float32), np.array([1, 0], np.float32), np.zeros(2, int))
    assert metrics.totals().log_loss == pytest.approx(16.0, abs=1e-6)
    assert metrics.totals().auc == 0.0


@pytest.mark.parametrize("bad", [np.nan, np.inf, -0.5, 1.5])
def test_invalid_predictions_are_counted_separately(bad: float) -> None:
    metrics = ProgressiveMetrics(MetricsSpec(group_by=("g",)))
    p = np.array([0.5, bad, 0.25], np.float32)
    metrics.update(
        p, np.array([1, 0, 0], np.float32), np.zeros(3, np.int64), {"g": ["a", "b", "a"]}
    )
    assert metrics.invalid == 1
    assert metrics.totals().examples == 2
    assert list(metrics.groups("g")) == ["a"]


@pytest.mark.parametrize("bad", [np.nan, 2.0, -1.0, 0.5])
def test_invalid_labels_are_counted_separately(bad: float) -> None:
    metrics = ProgressiveMetrics()
    labels = np.array([1.0, bad], np.float32)
    metrics.update(np.full(2, 0.5, np.float32), labels, np.zeros(2, np.int64))
    assert metrics.invalid == 1
    assert metrics.totals().examples == 1


def test_empty_batches_and_single_classes_leave_metrics_undefined() -> None:
    metrics = ProgressiveMetrics()
    empty = np.empty(0, np.float32)
    metrics.update(empty, empty, np.empty(0, np.int64))
    assert metrics.totals().log_loss is None
    metrics.update(np.full(3, 0.2, np.float32), np.zeros(3, np.float32), np.zeros(3, np.int64))
    total = metrics.totals()
    assert total.auc is None
    assert total.normalized_entropy is None
    assert total.calibration is None
    assert total.log_loss == pytest.approx(-math.log(0.8), abs=1e-7)


def test_frequent_group_values_get_own_metrics_and_the_rest_are_pooled() -> None:
    metrics = ProgressiveMetrics(MetricsSpec(group_by=("g",), group_capacity=3))
    random = np.random.default_rng(3)
    late_star = 0
    for batch in range(40):
        keys = [*(f"rare{batch}_{i}" for i in range(20)), *["big"] * 10, *["mid"] * 5]
        if batch >= 10:
            keys += ["star"] * 30
            late_star += 30
        n = len(keys)
        p = random.random(n).astype(np.float32)
        y = (random.random(n) < p).astype(np.float32)
        metrics.update(p, y, np.zeros(n, np.int64), {"g": keys})
    found = metrics.groups("g")
    assert list(found) == ["star", "big", "mid", "(other)"]
    # The first example of "star" finds the table full, and counts in "(other)".
    assert found["star"].examples == late_star - 1
    assert found["big"].examples == 400
    assert sum(s.examples for s in found.values()) == metrics.totals().examples
    assert sum(s.positives for s in found.values()) == metrics.totals().positives


def test_group_by_accepts_arrow_columns_of_any_type() -> None:
    metrics = ProgressiveMetrics(MetricsSpec(group_by=("g",)))
    p, y, t = np.full(3, 0.5, np.float32), np.ones(3, np.float32), np.zeros(3, np.int64)
    metrics.update(p, y, t, {"g": pa.array(["a", None, "a"])})
    metrics.update(p, y, t, {"g": pa.array([1, 2, 1]).dictionary_encode()})
    assert {k: v.examples for k, v in metrics.groups("g").items()} == {
        "1": 2, "a": 2, "(none)": 1, "2": 1,
    }  # fmt: skip
    metrics.update(p, y, t, {"g": pa.array([["1"], ["1", "2"], []])})
    metrics.update(p, y, t, {"g": pa.array([2**62] * 3).cast(pa.timestamp("us"))})
    assert {k: v.examples for k, v in metrics.groups("g").items()} == {
        "1": 3, "(none)": 4, "a": 2, "": 1, "1|2": 1, "2": 1,
    }  # fmt: skip
    with pytest.raises(MetricsError, match="no such column"):
        metrics.update(p, y, t)
    with pytest.raises(MetricsError, match="add it to group_by"):
        metrics.groups("h")
