"""The guard and the metrics of a model that optimizes only an order."""

from itertools import count

import numpy as np
import pytest

from trilith.model.batch import Batch, FidColumn
from trilith.worker.guard.guard import Guard
from trilith.worker.guard.observation import ObservedColumns, ObservedLabel
from trilith.worker.guard.observer import StreamObserver
from trilith.worker.guard.settings import GuardSection
from trilith.worker.metrics.auc import exact_auc
from trilith.worker.metrics.progressive import ProgressiveMetrics
from trilith.worker.metrics.retrieval import RetrievalSample
from trilith.worker.metrics.slate_ranks import ranking_errors
from trilith.worker.metrics.spec import MetricsSpec

SIZE = 1_000
SLATES = np.arange(SIZE) // 8


def alarms_after(order_metric, change, hit_rate=0.4):
    """Return the metrics that raise an alarm if the logits and the hit rate change after 30 windows."""
    random, settings = np.random.default_rng(3), GuardSection(window_s=10.0, warm_up_s=200.0)
    columns = ObservedColumns(("item",), labels=(ObservedLabel(order_metric=order_metric),))
    observer = StreamObserver(columns, settings, count(0, 100).__next__)
    guard, alarms = Guard(columns, settings), set()
    for window in range(1, 34):
        logits = random.normal(-1.5, 1.5, SIZE)
        labels = (logits > random.logistic(size=SIZE)).astype(np.float32)
        items = random.integers(1, 50, SIZE, np.uint64)
        times = np.full(SIZE, window * 10_000_000)
        batch = Batch(SIZE, {"item": FidColumn(items)}, np.empty((SIZE, 0)), times, labels)
        scores = 1 / (1 + np.exp(-(change(logits) if window > 30 else logits)))
        observer.observe(batch, scores.astype(np.float32), None, SLATES)
        wanted = items[:100]
        top = wanted[:, None] * (random.random((100, 1)) < (hit_rate if window > 30 else 0.4))
        observer.record_hits(RetrievalSample(np.arange(100), wanted, top, top, 1.0, items))
        alarms.update(guard.close_window(window, observer.snapshot().windows[window]))
    assert all("usually" in str(alarm) for alarm in alarms)
    return {alarm.figure for alarm in alarms}


@pytest.mark.parametrize("offset", [5, -5, SLATES % 9])
def test_offset_raises_an_alarm_only_for_a_calibrated_model(offset):
    assert "calibration" in alarms_after(None, lambda logits: logits + offset)
    assert not alarms_after("rank correlation", lambda logits: logits + offset)


@pytest.mark.parametrize("change", [np.flip, np.negative, np.zeros_like])
def test_collapse_of_the_ranking_raises_an_alarm(change):
    assert alarms_after("rank correlation", change) == {"rank correlation"}


def test_only_a_fall_of_the_hit_rate_raises_an_alarm():
    assert alarms_after("hit rate", np.positive, 0.02) == {"hit rate"}
    assert not alarms_after("hit rate", np.positive, 0.9)


def test_ranking_errors_match_the_auc_of_each_slate():
    random = np.random.default_rng(4)
    scores, labels = random.choice([0, 1, 2, np.nan], 300), random.choice([0, 1, np.nan], 300)
    slates, expected = random.integers(40, size=300), np.full(300, np.nan)
    for slate in range(40):
        rows = (slates == slate) & ~np.isnan(scores + labels)
        expected[rows] = exact_auc(-scores[rows], labels[rows] == 1)
    np.testing.assert_allclose(ranking_errors(scores, labels, slates), expected, atol=1e-6)


def test_served_model_keeps_its_gauc_at_training_for_ab_tests():
    spec = MetricsSpec(impressions=True)
    metrics, merged = ProgressiveMetrics(spec), ProgressiveMetrics(spec)
    labels, times = np.arange(SIZE, dtype=np.float32) % 2, np.full(SIZE, 10**15)
    metrics.update(1 - labels, labels, times, records=SLATES)
    metrics.record_served(1 - labels, labels, labels, times, None, SLATES)
    merged.merge(ProgressiveMetrics.from_dict(metrics.to_dict(), spec))
    assert merged.windows()[0].ranking.gauc == 0
    assert merged.windows_at_training()[0].ranking.gauc == 1
