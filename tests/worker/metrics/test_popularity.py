"""The plain order by recent clicks against its definition, and the laws of merging and going on."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from trilith.worker.metrics.assessment import assess_job_quality
from trilith.worker.metrics.auc import exact_auc
from trilith.worker.metrics.popularity import _CAPACITY, Popularity
from trilith.worker.metrics.progressive import (
    MetricsSpec,
    ProgressiveMetrics,
    state_kept_after_reset,
)

if TYPE_CHECKING:
    from trilith.worker.metrics.summary import PopularityBaseline

SPEC = MetricsSpec(impressions=True, shown="item")
SECOND = 1_000_000
Pages = list[tuple[int, list[int], list[bool]]]


def pages(seed: int, n: int, *, begin_s: int = 0) -> Pages:
    """Within an hour: when each was shown, its items, and which were clicked, the first ones more often."""
    rng = np.random.default_rng(seed)
    found = []
    for page in range(n):
        items = rng.choice(12, 5, replace=False)
        clicked = rng.random(5) < 0.6 / (1 + items)
        found.append((begin_s + page, items.tolist(), clicked.tolist()))
    return found


def count(metrics: ProgressiveMetrics, shown: Pages, score: float | None = 0.5) -> None:
    """score: of every example; None: the true probability."""
    for at_s, items, clicked in shown:
        n = len(items)
        scores = 0.6 / (1 + np.array(items)) if score is None else np.full(n, score)
        metrics.update(
            scores.astype(np.float32),
            np.array(clicked, np.float32),
            np.full(n, at_s * SECOND),
            records=np.zeros(n, np.int64),
            shown=np.array(items, np.uint64),
        )


def baseline_order(metrics: ProgressiveMetrics) -> PopularityBaseline:
    found = metrics.plain_order()
    assert found is not None
    return found


def test_items_are_ranked_by_their_clicks_before_the_slate() -> None:
    shown = pages(1, 300)
    metrics = ProgressiveMetrics(SPEC)
    count(metrics, shown)
    clicks = dict.fromkeys(range(12), 0)
    scores, labels, aucs, sizes = [], [], [], []
    for _, items, clicked in shown:
        own = np.array([clicks[item] for item in items], np.float64)
        auc = exact_auc(own, np.array(clicked))
        if auc is not None:
            aucs.append(auc)
            sizes.append(len(items))
        scores += own.tolist()
        labels += clicked
        for item, is_clicked in zip(items, clicked, strict=True):
            clicks[item] += is_clicked
    total = metrics.ranking()
    assert total is not None
    assert total.others[0] == pytest.approx(np.average(aucs, weights=sizes), abs=1e-6)
    assert metrics._popularity is not None
    found = metrics._popularity.aucs()[0]
    assert found == pytest.approx(exact_auc(np.array(scores), np.array(labels)), abs=0.01)


def test_counts_of_several_workers_merge_exactly() -> None:
    parts = [pages(seed, 100, begin_s=100 * seed) for seed in range(3)]
    per_worker = []
    for part in parts:
        per_worker.append(ProgressiveMetrics(SPEC))
        count(per_worker[-1], part)
    states = []
    for order in ([0, 1, 2], [2, 0, 1]):
        merged = ProgressiveMetrics(SPEC)
        for number in order:
            merged.merge(per_worker[number])
        states.append(merged)
    assert baseline_order(states[0]) == baseline_order(states[1])
    first, other = (Popularity() for _ in range(2))
    for state, into in zip(states, (first, other), strict=True):
        into.load(state.to_dict()["popularity"])
    keys = np.arange(12, dtype=np.uint64)
    late = np.full(12, 400 * SECOND)
    clicked = np.zeros(12, np.bool_)
    scores = first.update(keys, np.zeros(12, np.uint64), clicked, late, None)
    assert (scores == other.update(keys, np.zeros(12, np.uint64), clicked, late, None)).all()
    clicks = [
        sum(
            is_clicked
            for part in parts
            for _, items, all_clicked in part
            for item, is_clicked in zip(items, all_clicked, strict=True)
            if item == key
        )
        for key in range(12)
    ]
    assert scores[0].tolist() == clicks


def test_resuming_from_a_saved_state_gives_the_same_metrics() -> None:
    shown = pages(4, 200)
    whole, first = ProgressiveMetrics(SPEC), ProgressiveMetrics(SPEC)
    count(whole, shown)
    count(first, shown[:80])
    second = ProgressiveMetrics.from_dict(first.to_dict(), SPEC)
    count(second, shown[80:])
    assert baseline_order(second) == baseline_order(whole)
    assert second.to_dict() == whole.to_dict()


def test_worker_with_fresh_metrics_inherits_the_click_counts() -> None:
    shown = pages(5, 200)
    whole, first, second = (ProgressiveMetrics(SPEC) for _ in range(3))
    count(whole, shown)
    count(first, shown[:80])
    second.reset_after(state_kept_after_reset(first.to_dict()))
    assert second.totals().examples == 0
    count(second, shown[80:])
    first.merge(second)
    assert baseline_order(first) == baseline_order(whole)
    assert first.to_dict()["popularity"] == whole.to_dict()["popularity"]


def test_state_without_popularity_loads_and_starts_the_baseline() -> None:
    shown = pages(6, 100)
    older = ProgressiveMetrics(replace(SPEC, shown=None))
    count(older, shown)
    assert older.plain_order() is None
    metrics = ProgressiveMetrics(SPEC)
    assert metrics.restore(older.to_dict()) == []
    assert metrics.totals() == older.totals()
    assert metrics.plain_order() is None
    count(metrics, shown)
    assert baseline_order(metrics).gauc is not None
    assert older.restore(metrics.to_dict()) == []


def test_most_clicked_items_are_kept_at_capacity() -> None:
    found, zero = Popularity(), np.zeros(1, np.int64)
    hit = np.array([7], np.uint64)
    for _ in range(5):
        found.update(hit, hit, np.ones(1, np.bool_), zero, None)
    for begin in range(0, 3 * _CAPACITY, 1_000):
        ids = np.arange(100 + begin, 1_100 + begin, dtype=np.uint64)
        found.update(ids, ids, np.zeros(1_000, np.bool_), np.zeros(1_000, np.int64), None)
    assert found.update(hit, hit, np.zeros(1, np.bool_), zero, None)[0, 0] == 5


def test_clicks_are_forgotten_after_two_hours() -> None:
    found, ids = Popularity(), np.array([7], np.uint64)
    found.update(ids, ids, np.ones(1, np.bool_), np.zeros(1, np.int64), None)
    later = np.array([7_200 * SECOND])
    assert found.update(ids, ids, np.zeros(1, np.bool_), later, None)[0, 0] == 0


def test_verdict_is_good_only_if_the_model_beats_the_popularity_baseline() -> None:
    shown = pages(7, 400)
    good, bad = ProgressiveMetrics(SPEC), ProgressiveMetrics(SPEC)
    count(good, shown, None)
    rate = np.mean([clicked for *_, clicks in shown for clicked in clicks])
    count(bad, shown, float(rate))
    assert assess_job_quality(good).good is True
    # Popularity is the true order here, so the baseline soon learns it.
    assert "Ranks slates about as well as the click" in assess_job_quality(good).text
    verdict = assess_job_quality(bad)
    assert verdict.good is False
    assert verdict.text.startswith("RANKS SLATES NO BETTER THAN THE CLICK")


@pytest.mark.parametrize(
    ("slates", "expected"),
    [(5, "Only 5 slates had different labels"), (100, "Ranks slates better")],
)
def test_a_better_ranking_is_claimed_only_from_enough_slates(slates: int, expected: str) -> None:
    metrics = ProgressiveMetrics(SPEC)
    # Every item is new, so popularity knows nothing, and the model always ranks the clicked item first.
    count(metrics, [(n, [n, 1_000 + n], [True, False]) for n in range(slates)], None)
    text = assess_job_quality(metrics).text
    assert expected in text
    assert ("GAUC" in text) == (slates == 100)
