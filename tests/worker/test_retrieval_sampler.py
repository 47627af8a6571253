"""The top-k metrics of a model with serve.recommend."""

from __future__ import annotations

import numpy as np

from trilith.recommend.training.retrieval_sampler import SeenItems


def make_seen_items(*batches, most=100):
    items = SeenItems(2, most)
    for fids, positive in batches:
        items.add(np.array(fids, np.uint64) + 100, np.full(len(fids), positive))
        items.fids()
    return items


def popular(items, *excluded):
    return items.most_popular(items.fids(), [np.array(ids, np.uint64) for ids in excluded]).tolist()


def test_popularity_baseline_counts_positives_and_skips_excluded_items():
    items = make_seen_items(([1, 1, 1, 2, 2, 3], True), ([4] * 9, False))
    assert items.fids().tolist() == [101, 102, 103, 104]
    assert popular(items, [], [101], [101, 102]) == [[101, 102], [102, 103], [103, 0]]


def test_popularity_baseline_follows_a_trend_but_not_a_burst():
    trend = [([n, n + 1] * 500, True) for n in range(0, 20, 2) for _ in range(2)]
    assert sorted(*popular(make_seen_items(*[([50, 51] * 2_000, True)], *trend), [])) == [118, 119]
    bursts = [([50, 51] * 1_000 + [n] * 600, True) for n in range(10)]
    assert sorted(*popular(make_seen_items(*bursts), [])) == [150, 151]


def test_a_large_catalog_keeps_its_popular_and_newest_items():
    assert make_seen_items(([1], True), ([2, 3, 4, 5], False), most=3).fids().tolist() == [
        101,
        104,
        105,
    ]
