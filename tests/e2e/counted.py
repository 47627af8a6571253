"""Read the statistics that a model has counted."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.features.statistics import ALL_SLOT, Statistics

if TYPE_CHECKING:
    from trilith.serving.predict.predictor import Predictor


def total_views_and_clicks(predictor: Predictor) -> tuple[int, int]:
    """Views and clicks of all ids, as a replica knows them."""
    statistics = predictor.spec.statistics
    assert statistics is not None
    everything = np.array([ALL_SLOT << 48 | 1], np.uint64)
    [row] = (
        predictor.weights.read({Statistics.table: everything})
        .rows[Statistics.table]
        .view(np.uint32)
    )
    layout = statistics.rule.layout
    views, clicks = (
        row[layout.counts_at : layout.order_at]
        .reshape(-1, layout.outcomes, 2)[-1]
        .sum(axis=1)
        .tolist()
    )
    return views, clicks
