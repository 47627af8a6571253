"""Metrics of weighted examples: a weight counts as so many examples."""

from __future__ import annotations

import itertools
import math
from dataclasses import replace
from typing import TYPE_CHECKING

import msgpack
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.worker.metrics.examples import examples, seeds
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.metrics.summary import combine_summaries

if TYPE_CHECKING:
    from trilith.worker.metrics.summary import MetricSummary


def test_weight_is_equivalent_to_repeating_the_example() -> None:
    """But for `examples` and `positives`, which are numbers of examples, and a bound of the last digit."""
    spec = MetricsSpec(window_s=30, group_by=("g",), frozen_s=1.0)
    p, y, t, g = examples(3, 200)
    weights = np.random.default_rng(3).integers(0, 4, 200).astype(np.float32)
    rows = np.repeat(np.arange(200), weights.astype(np.int64))
    weighted, repeated = ProgressiveMetrics(spec), ProgressiveMetrics(spec)
    weighted.update(p, y, t, {"g": g}, weights=weights)
    repeated.update(p[rows], y[rows], t[rows], {"g": [g[row] for row in rows]})
    weighted.add_frozen_predictions(p, p[::-1], y, t, weights)
    repeated.add_frozen_predictions(p[rows], p[::-1][rows], y[rows], t[rows])

    def figures(metrics: ProgressiveMetrics) -> list[MetricSummary]:
        found = metrics.freshness()
        assert found is not None
        windows, groups = metrics.windows(), metrics.groups("g")
        parts = [window.metrics for window in windows] + [groups[name] for name in sorted(groups)]
        parts += [metrics.totals(), combine_summaries(parts), found.live, found.frozen]
        return [replace(part, examples=0, positives=0) for part in parts]

    assert figures(weighted) == figures(repeated)
    assert weighted.totals().examples == np.count_nonzero(weights)
    assert weighted.totals().weight == weights.sum()


@given(seeds, st.lists(st.integers(0, 500), max_size=4))
@settings(max_examples=20)
def test_weighted_sums_are_independent_of_how_data_is_split(seed: int, cuts: list[int]) -> None:
    """Whether parts have weights of their own or none, are merged, or saved in between."""
    spec = MetricsSpec(window_s=30, group_by=("g",), exact_limit=20)
    p, y, t, g = examples(seed, 200)
    weights = np.random.default_rng(seed).lognormal(0, 4, 200).clip(0, 1e6).astype(np.float32)
    weights[100:] = 1.0
    whole = ProgressiveMetrics(spec)
    whole.update(p, y, t, {"g": g}, weights=weights)
    merged, saved = ProgressiveMetrics(spec), ProgressiveMetrics(spec)
    edges = [0, *sorted({100, *(cut % 200 for cut in cuts)}), 200]
    for a, b in itertools.pairwise(edges):
        own = None if a >= 100 else weights[a:b]
        part = ProgressiveMetrics(spec)
        part.update(p[a:b], y[a:b], t[a:b], {"g": g[a:b]}, weights=own)
        merged.merge(part)
        saved.update(p[a:b], y[a:b], t[a:b], {"g": g[a:b]}, weights=own)
        saved = ProgressiveMetrics.from_dict(msgpack.unpackb(msgpack.packb(saved.to_dict())), spec)
    assert merged.totals() == saved.totals() == whole.totals()
    assert saved.windows() == whole.windows()
    assert merged.groups("g") == saved.groups("g") == whole.groups("g")


def test_sums_of_the_largest_weights_do_not_overflow() -> None:
    metrics = ProgressiveMetrics(MetricsSpec(window_s=None))
    n = 200_000
    p, y = np.full(n, 0.5, np.float32), (np.arange(n) % 2).astype(np.float32)
    metrics.update(p, y, np.zeros(n, np.int64), weights=np.full(n, 1e6, np.float32))
    assert metrics.totals().log_loss == pytest.approx(math.log(2), abs=1e-8)
    assert metrics.totals().calibration == 1.0
