"""Metrics by window of event time: closed in order, with an exact AUC as long as there is room."""

from __future__ import annotations

import numpy as np

from tests.worker.metrics.examples import SECOND, examples
from trilith.worker.metrics.auc import exact_auc
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics


def test_combined_auc_of_closed_windows_lies_between_their_aucs() -> None:
    spec = MetricsSpec(window_s=30)
    early, late, whole = (ProgressiveMetrics(spec) for _ in range(3))
    p, y, t, _ = examples(1, 100)
    for target, rows in ((early, slice(0, 45)), (late, slice(45, 100)), (whole, slice(0, 100))):
        target.update(p[rows], y[rows], t[rows])
    parts = [early.windows()[1].metrics.auc, late.windows()[0].metrics.auc]
    early.merge(late)
    found, expected = early.windows(), whole.windows()
    assert [w.closed for w in found] == [w.closed for w in expected]
    assert found[0] == expected[0]
    assert found[2:] == expected[2:]
    auc, exact = found[1].metrics.auc, expected[1].metrics.auc
    known = [part for part in parts if part is not None]
    assert auc is not None
    assert exact is not None
    assert min(known) - 1e-12 <= auc <= max(known) + 1e-12
    assert found[1].metrics.auc_error is None
    assert found[1].metrics.log_loss == expected[1].metrics.log_loss
    assert found[1].metrics.examples == expected[1].metrics.examples


def add_one_example(metrics: ProgressiveMetrics, second: float) -> list[tuple[int, int]]:
    half = np.full(1, 0.5, np.float32)
    closed = metrics.update(half, np.ones(1, np.float32), np.array([int(second * SECOND)]))
    return [(w.begin_us // SECOND, w.metrics.examples) for w in closed]


def test_windows_close_by_event_time_and_count_late_examples() -> None:
    metrics = ProgressiveMetrics(MetricsSpec(window_s=10, lateness_s=5))
    assert add_one_example(metrics, 1) == []
    assert add_one_example(metrics, 12) == []
    assert add_one_example(metrics, 3) == []  # within lateness
    assert add_one_example(metrics, 15) == [(0, 2)]
    assert add_one_example(metrics, 9) == []
    assert metrics.late == 1
    assert metrics.totals().examples == 5
    assert [(w.begin_us // SECOND, w.closed) for w in metrics.windows()] == [(0, True), (10, False)]
    assert add_one_example(metrics, 1_000) == [(10, 2)]


def test_only_the_latest_windows_are_kept() -> None:
    metrics = ProgressiveMetrics(MetricsSpec(window_s=1, keep_windows=3))
    for second in range(10):
        add_one_example(metrics, second)
    assert [w.begin_us // SECOND for w in metrics.windows()] == [7, 8, 9]


def test_window_beyond_the_exact_limit_reports_its_auc_error_bound() -> None:
    p, y, t, _ = examples(5, 400)
    metrics = ProgressiveMetrics(MetricsSpec(window_s=1_000, exact_limit=100))
    metrics.update(p, y, t)
    found = metrics.windows()[0].metrics
    exact = exact_auc(p, y == 1)
    assert exact is not None
    assert found.auc is not None
    assert found.auc_error is not None
    assert 0 < found.auc_error < 0.01
    assert abs(found.auc - exact) <= found.auc_error
