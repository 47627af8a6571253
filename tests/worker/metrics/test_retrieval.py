"""Top-k metrics: their values, intervals, merging and saved state."""

from __future__ import annotations

import math
from dataclasses import asdict, replace

import msgpack
import numpy as np
import pytest

from trilith.cluster.coordinator.stream_state import summarize_metrics
from trilith.worker.errors import MetricsError
from trilith.worker.learning.step import BatchResult
from trilith.worker.metrics.assessment import assess_job_quality
from trilith.worker.metrics.distinct import DistinctCount
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.metrics.retrieval import RetrievalSample

SPEC = MetricsSpec(window_s=10, top_k=3, has_labels=False)


def ids(values):
    return np.array(values, np.uint64)


def sample_of(hits, popular_hits, weight=1.0):
    """Requests for the item 1, which is first in the lists that hit."""
    top, popular = (
        np.where(np.c_[mask], ids([1, 2, 3]), ids([4, 5, 0])) for mask in (hits, popular_hits)
    )
    return RetrievalSample(
        np.arange(len(top)), ids([1] * len(top)), top, popular, weight, ids(range(1, 9))
    )


def metrics_from_batches(batches, own=0.5, popular=0.3, spec=SPEC):
    metrics = ProgressiveMetrics(spec)
    for number in batches:
        draws = np.random.default_rng(number).random((2, 20))
        sample = sample_of(draws[0] < own, draws[1] < popular, 1 + number % 3)
        metrics.retrieval.update(sample, (number * 20 + np.arange(20)) * 300_000)
    return metrics


def test_metrics_are_weighted_means_over_the_requests():
    metrics, items = ProgressiveMetrics(SPEC), ids(range(1, 11))
    top, popular = ids([[1, 2, 3], [4, 5, 6]]), ids([[2, 0, 0], [2, 0, 0]])
    metrics.retrieval.update(
        RetrievalSample(np.arange(2), ids([2, 9]), top, popular, 1.0, items), np.zeros(2, int)
    )
    later = RetrievalSample(np.array([1]), ids([3]), top[:1], popular[:1], 6.0, items)
    metrics.retrieval.update(later, np.array([0, 25_000_000]))
    total = metrics.retrieval.total()
    assert (total.requests, total.events, total.hit_rate) == (3, 8, 7 / 8)
    assert total.ndcg == pytest.approx((1 / math.log2(3) + 6 / 2) / 8)
    assert (total.popular_hit_rate, total.popular_ndcg) == (1 / 8, 1 / 8)
    assert (total.coverage, total.popular_coverage) == pytest.approx((0.6, 0.1), abs=0.01)
    windows = [(window.begin_us, window.summary.hit_rate) for window in metrics.retrieval.windows()]
    assert windows == [(0, 0.5), (20_000_000, 1.0)]


@pytest.mark.parametrize("is_correlated", [False, True])
def test_the_interval_covers_the_true_hit_rate(is_correlated):
    rng, covered, margins = np.random.default_rng(0), 0, []
    for _ in range(100):
        metrics = ProgressiveMetrics(replace(SPEC, window_s=None)).retrieval
        for _ in range(30):
            hits = rng.random(10) < (rng.choice([0.05, 0.75]) if is_correlated else 0.4)
            metrics.update(sample_of(hits, hits), np.zeros(10, int))
        covered += abs(metrics.total().hit_rate - 0.4) <= metrics.total().margin
        margins.append(metrics.total().margin)
    assert covered >= 88
    assert np.mean(margins) < (0.15 if is_correlated else 0.065)


def test_merged_workers_equal_one_worker():
    merged, whole = metrics_from_batches(range(0, 40, 2)), metrics_from_batches(range(40))
    merged.merge(metrics_from_batches(range(1, 40, 2)))
    assert asdict(merged.retrieval.total()) == pytest.approx(asdict(whole.retrieval.total()))
    assert summarize_metrics(merged) == pytest.approx(summarize_metrics(whole))


def test_a_saved_state_is_restored_or_reset_with_a_note():
    state = msgpack.unpackb(msgpack.packb(metrics_from_batches(range(9)).to_dict()))
    assert (
        ProgressiveMetrics.from_dict(state, MetricsSpec.from_dict(state["spec"])).to_dict() == state
    )
    other = ProgressiveMetrics(replace(SPEC, top_k=5))
    assert other.restore(state) == ["top-k metrics (top_k was 3, is 5)"]
    assert other.is_empty
    with pytest.raises(MetricsError):
        ProgressiveMetrics(SPEC).restore(
            {**state, "retrieval": {**state["retrieval"], "top": b"x"}}
        )


def test_state_without_top_k_metrics_loads():
    state = ProgressiveMetrics().to_dict()
    del state["spec"]["top_k"], state["spec"]["has_labels"]
    assert ProgressiveMetrics(MetricsSpec(top_k=10)).restore(state) == []


def test_slicing_a_batch_result_also_slices_its_retrieval_sample():
    sample = sample_of([True, False, True], [False] * 3)._replace(rows=np.array([1, 4, 6]))
    assert BatchResult(np.zeros(8), retrieval=sample).truncate(5).retrieval.rows.tolist() == [1, 4]
    later = sample.subset(np.arange(3, 8))
    assert (later.rows.tolist(), later.top[:, 0].tolist()) == ([1, 3], [4, 1])


@pytest.mark.parametrize(
    ("batches", "own", "good", "text"),
    [
        (60, 0.6, True, "Recommends better"),
        (60, 0.1, False, "RECOMMENDS WORSE"),
        (60, 0.3, None, "about as well"),
        (2, 0.9, None, "Too few events"),
    ],
)
def test_the_verdict_allows_for_the_sampling_error(batches, own, good, text):
    verdict = assess_job_quality(metrics_from_batches(range(batches), own))
    assert verdict.good is good
    assert text in verdict.text


def metrics_with_own_items(batches, own_items):
    """Return the metrics of a model with the hit rate 0.5, if popular items have 0.1."""
    metrics = ProgressiveMetrics(SPEC)
    for number in batches:
        draws = np.random.default_rng(number).random((3, 20))
        own = sample_of(draws[2] < own_items, draws[2] < own_items).top
        sample = sample_of(draws[0] < 0.5, draws[1] < 0.1)._replace(own=own)
        metrics.retrieval.update(sample, (number * 20 + np.arange(20)) * 300_000)
    return metrics


@pytest.mark.parametrize(
    ("own_items", "good", "start"),
    [
        (0.2, True, "Recommends better than recently popular items"),
        (0.5, None, "Recommends about as well as each user's own"),
        (0.8, False, "RECOMMENDS WORSE THAN EACH USER'S OWN"),
    ],
)
def test_a_good_model_also_beats_the_users_own_items(own_items, good, start):
    verdict = assess_job_quality(metrics_with_own_items(range(60), own_items))
    assert verdict.good is good
    assert verdict.text.startswith(start)
    assert "better than recently popular items" in verdict.text
    assert "own most frequent items" in verdict.text.lower()


def test_the_comparison_with_own_items_is_merged_and_restored():
    merged = ProgressiveMetrics(SPEC)
    for batches in (range(30), range(30, 60)):
        restored = ProgressiveMetrics(SPEC)
        restored.restore(metrics_with_own_items(batches, 0.8).to_dict())
        merged.merge(restored)
    assert assess_job_quality(merged) == assess_job_quality(metrics_with_own_items(range(60), 0.8))


def test_the_verdict_prints_the_margin_that_decides_it():
    metrics = metrics_from_batches(range(60), 0.6)
    recent = metrics.retrieval.second_half_summary()
    assert abs(recent.difference_margin - recent.margin) > 0.001
    assert f"(± {recent.difference_margin:.3f}, " in assess_job_quality(metrics).text


@pytest.mark.parametrize("count", [1, 300, 12_000, 400_000])
def test_distinct_ids_are_counted_once(count):
    fids, first, other = np.arange(1, count + 1, dtype=np.uint64), DistinctCount(), DistinctCount()
    first.add(fids[: 2 * count // 3])
    other.add(np.repeat(fids[count // 3 :], 2))
    assert first.union(other).estimate() == pytest.approx(count, rel=0.05)
