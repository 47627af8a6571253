"""Metrics within impressions against their definitions, and the laws of cutting and merging."""

from __future__ import annotations

import itertools
import math
from typing import TYPE_CHECKING, Any

import msgpack
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilith.worker.errors import MetricsError
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics

if TYPE_CHECKING:
    from trilith.worker.metrics.summary import RankingSummary

SECOND = 1_000_000
RESOLUTION = 2.0**-30

# Few distinct scores: ties are the difficult part.
example = st.tuples(st.sampled_from([0.1, 0.25, 0.5, 0.9]), st.booleans())
impressions = st.lists(st.lists(example, min_size=1, max_size=6), min_size=1, max_size=12)
Impression = list[tuple[float, bool]]


def reference(shown: list[Impression], k: int) -> dict[str, float | None]:
    """The definitions, over every order that the scores allow."""
    aucs, weights, ndcgs, reciprocal_ranks = [], [], [], []
    for impression in shown:
        clicks = sum(clicked for _, clicked in impression)
        if clicks == 0:
            continue
        orders = [
            [clicked for _, clicked in order]
            for order in itertools.permutations(impression)
            if all(a[0] >= b[0] for a, b in itertools.pairwise(order))
        ]
        ideal = sum(1 / math.log2(place + 2) for place in range(min(clicks, k)))
        gains = [
            sum(clicked / math.log2(place + 2) for place, clicked in enumerate(order[:k]))
            for order in orders
        ]
        ndcgs.append(float(np.mean(gains)) / ideal)
        reciprocal_ranks.append(float(np.mean([1 / (order.index(True) + 1) for order in orders])))
        if clicks < len(impression):
            pairs = [
                (s > t) + 0.5 * (s == t) for s, c in impression if c for t, d in impression if not d
            ]
            aucs.append(float(np.mean(pairs)))
            weights.append(len(impression))
    return {
        "gauc": float(np.average(aucs, weights=weights)) if aucs else None,
        f"ndcg@{k}": float(np.mean(ndcgs)) if ndcgs else None,
        "mrr": float(np.mean(reciprocal_ranks)) if ndcgs else None,
    }


def update(metrics: ProgressiveMetrics, rows: list[tuple[Any, float, bool]], begin: int) -> None:
    """Examples with a key, a score and a click each, one a second from begin on."""
    keys = [key for key, _, _ in rows]
    by_column = metrics.spec.impression_column is not None
    metrics.update(
        np.array([score for _, score, _ in rows], np.float32),
        np.array([clicked for _, _, clicked in rows], np.float32),
        (begin + np.arange(len(rows))) * SECOND,
        {"seen": pa.array([None if key is None else f"i{key}" for key in keys])},
        None if by_column else np.array(keys, np.int64),
    )


def ranking_summary(metrics: ProgressiveMetrics) -> RankingSummary:
    found = metrics.ranking()
    assert found is not None
    return found


@given(impressions, st.integers(1, 7), st.booleans())
def test_each_metric_equals_its_definition(
    shown: list[Impression], k: int, by_column: bool
) -> None:
    column = "seen" if by_column else None
    metrics = ProgressiveMetrics(MetricsSpec(impressions=True, impression_column=column, ndcg_at=k))
    for number, impression in enumerate(shown):
        update(metrics, [(number, *entry) for entry in impression], 0)
    found = ranking_summary(metrics)
    assert found.metrics() == {
        name: None if value is None else pytest.approx(value, abs=2 * RESOLUTION)
        for name, value in reference(shown, k).items()
    }
    clicks = [sum(clicked for _, clicked in impression) for impression in shown]
    assert found.impressions == len(shown)
    assert found.clicked == sum(count > 0 for count in clicks)
    assert found.mixed == sum(0 < count < len(i) for count, i in zip(clicks, shown, strict=True))


@given(impressions, st.randoms(use_true_random=False), st.lists(st.integers(0, 72), max_size=5))
def test_impression_rows_may_be_interleaved_and_split_across_batches(
    shown: list[Impression], random: Any, cuts: list[int]
) -> None:
    rows = [(number, *entry) for number, impression in enumerate(shown) for entry in impression]
    spec = MetricsSpec(window_s=None, impressions=True, impression_column="seen")
    whole = ProgressiveMetrics(spec)
    update(whole, rows, 0)
    random.shuffle(rows)
    parts = ProgressiveMetrics(spec)
    for begin, end in itertools.pairwise([0, *sorted(cut % len(rows) for cut in cuts), len(rows)]):
        parts = ProgressiveMetrics.from_dict(msgpack.unpackb(msgpack.packb(parts.to_dict())), spec)
        update(parts, rows[begin:end], begin)
    assert ranking_summary(parts) == ranking_summary(whole)


@given(impressions, st.integers(1, 4), st.booleans())
def test_merged_worker_metrics_equal_single_worker_metrics(
    shown: list[Impression], workers: int, by_column: bool
) -> None:
    column = "seen" if by_column else None
    spec = MetricsSpec(window_s=7, lateness_s=1_000, impressions=True, impression_column=column)
    whole, *own = (ProgressiveMetrics(spec) for _ in range(workers + 1))
    at = 0
    for number, impression in enumerate(shown):
        for metrics in (whole, own[number % workers]):
            update(metrics, [(number, *entry) for entry in impression], at)
        at += len(impression)
    merged = ProgressiveMetrics(spec)
    for metrics in own:
        merged.merge(metrics)
    assert ranking_summary(merged) == ranking_summary(whole)
    assert [w.ranking for w in merged.windows()] == [w.ranking for w in whole.windows()]


def test_windows_hold_the_impressions_that_end_in_them() -> None:
    metrics = ProgressiveMetrics(MetricsSpec(window_s=10, impressions=True))
    update(metrics, [(1, 0.9, True), (1, 0.5, False)], 0)
    update(metrics, [(2, 0.9, False), (2, 0.5, True)], 9)
    update(metrics, [(3, 0.5, False)], 40)
    update(metrics, [(4, 0.5, True), (4, 0.4, False)], 3)  # too late for its window
    windows = {w.begin_us // SECOND: w.ranking for w in metrics.windows()}
    assert {begin: r and (r.impressions, r.gauc, r.mrr) for begin, r in windows.items()} == {
        0: (1, 1.0, 1.0),
        10: (1, 0.0, 0.5),
        40: (1, None, None),
    }
    assert ranking_summary(metrics).impressions == 4


def test_distant_rows_with_one_impression_id_are_split_to_bound_memory() -> None:
    metrics = ProgressiveMetrics(
        MetricsSpec(window_s=None, impressions=True, impression_column="seen")
    )
    sizes = []
    for begin in range(0, 60_000, 1_000):
        update(metrics, [("same", 0.5, True)] * 1_000, begin)
        sizes.append(len(msgpack.packb(metrics.to_dict())))
    assert ranking_summary(metrics).impressions == math.ceil(60_000 / 4_096)
    assert max(sizes) < 250_000


def test_examples_without_an_impression_id_are_excluded() -> None:
    metrics = ProgressiveMetrics(MetricsSpec(impressions=True, impression_column="seen"))
    update(metrics, [(None, 0.5, True), (1, 0.5, True), (None, 0.5, False)], 0)
    assert ranking_summary(metrics).impressions == 1
    assert metrics.totals().examples == 3
    with pytest.raises(MetricsError, match="seen"):
        metrics.update(np.zeros(1, np.float32), np.zeros(1, np.float32), np.zeros(1, np.int64))


def test_invalid_predictions_are_excluded_from_their_impression() -> None:
    metrics = ProgressiveMetrics(MetricsSpec(impressions=True))
    update(metrics, [(1, 0.5, True), (1, math.nan, False), (1, 0.4, False)], 0)
    assert ranking_summary(metrics).gauc == 1.0
    assert metrics.invalid == 1


def test_state_without_ranking_metrics_can_be_resumed() -> None:
    old = ProgressiveMetrics(MetricsSpec())
    update(old, [(1, 0.5, True), (1, 0.4, False)], 0)
    state = old.to_dict()
    for name in ("impressions", "impression_column", "ndcg_at"):
        del state["spec"][name]
    del state["ranking"]
    metrics = ProgressiveMetrics(MetricsSpec(impressions=True))
    assert metrics.restore(state) == ["metrics by impression (new)"]
    assert metrics.totals() == old.totals()
    update(metrics, [(2, 0.5, True), (2, 0.4, False)], 2)
    assert ranking_summary(metrics).impressions == 1
    other = ProgressiveMetrics(MetricsSpec(impressions=True, ndcg_at=5))
    assert other.restore(metrics.to_dict()) == ["metrics by impression (ndcg_at was 10, is 5)"]
