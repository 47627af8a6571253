"""What is measured of ids, where a plain replay of the stream would take too long."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest

from trilith.model.batch import Batch, FidColumn
from trilith.model.features.enricher import Enrichment, Examples
from trilith.model.features.statistic import CounterKey, Statistic
from trilith.model.features.statistics import ALL_SLOT, Statistics
from trilith.ps.kernels.counters import LAST, MOST_COUNT

if TYPE_CHECKING:
    from trilith.base.arrays import F32, U64

TICK = 700_000_000


def rate_of_a_new_id(minute: tuple[int, int], hour: tuple[int, int]) -> float:
    """Where all ids together have so many views and clicks."""
    inputs = (Statistic(CounterKey(("item",)), "rate", "click", 60),)
    statistics = Statistics((CounterKey(("item",)),), inputs, ("click",), (60, 3_600))
    layout = statistics.rule.layout
    whole = np.zeros(layout.width, np.uint32)
    whole[LAST] = TICK
    whole[layout.counts_at : layout.order_at : 2] = [*minute, *hour]

    def read(fids: U64) -> F32:
        rows = np.zeros((len(fids), layout.width), np.float32)
        rows[fids == ALL_SLOT << 48 | 1] = whole.view(np.float32)
        return rows

    item = FidColumn(np.array([5], np.uint64))
    batch = Batch(
        1, {"item": item}, np.full((1, 1), np.nan, np.float32), np.array([TICK * 2_000_000])
    )
    examples = Examples.for_training(batch, np.zeros(1, np.int64))
    Enrichment([statistics]).run(examples, lambda keys: {n: read(key) for n, key in keys.items()})
    return float(examples.dense[0, 0])


def test_new_id_gets_the_base_rate_even_after_counts_saturate() -> None:
    usual = rate_of_a_new_id((10_000, 1_000), (100_000, 10_000))
    full = rate_of_a_new_id((10_000, 1_000), (int(MOST_COUNT), int(MOST_COUNT) // 2))
    assert full == pytest.approx(usual, abs=0.01)
