"""Made-up examples, and metrics that have seen them."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

import numpy as np
from hypothesis import strategies as st

from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64


SECOND = 1_000_000
seeds = st.integers(0, 2**32 - 1)


def examples(seed: int, n: int) -> tuple[F32, F32, I64, list[str]]:
    """Predictions, labels, event times in microseconds, and groups; one a second."""
    random = np.random.default_rng(seed)
    p = random.random(n).astype(np.float32)
    y = (random.random(n) < p).astype(np.float32)
    t = np.arange(n) * SECOND
    g = [f"g{k}" for k in random.integers(0, 5, n)]
    return p, y, t, g


def metrics_from_examples(
    spec: MetricsSpec, seed: int, n: int, cuts: list[int], order: I64 | None = None
) -> ProgressiveMetrics:
    """Metrics of such examples, given in parts. order: of the examples."""
    p, y, t, g = examples(seed, n)
    if order is not None:
        p, y, t, g = p[order], y[order], t[order], [g[i] for i in order]
    metrics = ProgressiveMetrics(spec)
    edges = [0, *sorted(c % (n + 1) for c in cuts), n]
    for a, b in itertools.pairwise(edges):
        metrics.update(p[a:b], y[a:b], t[a:b], {"g": g[a:b]} if spec.group_by else None)
    return metrics
