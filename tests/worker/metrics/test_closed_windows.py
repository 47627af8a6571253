"""Closed windows add up by column exactly as they do one by one, and no sum overflows."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings

from tests.worker.metrics.examples import seeds
from trilith.worker.metrics.closed_windows import ClosedWindows
from trilith.worker.metrics.number_sums import SettledNumbers
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.metrics.sums import WEIGHT_ONE, SettledSums


def random_sums(random: np.random.Generator, kind: str) -> SettledSums | SettledNumbers:
    if kind == "numbers":
        return SettledNumbers(*random.random(len(SettledNumbers._fields)).tolist())
    examples = int(random.integers(1, 10**10 if kind == "huge" else 30))
    positives = int(random.integers(0, examples + 1))
    unit = int(random.integers(1, 10**9)) if kind == "weighted" else WEIGHT_ONE
    auc, error = random.random(2).tolist() if 0 < positives < examples else (None, None)
    losses, predictions = (examples * int(number) for number in random.integers(0, 1 << 31, 2))
    weights = examples * unit, positives * unit
    return SettledSums(examples, positives, losses, predictions, auc, error, *weights)


@pytest.mark.parametrize("kind", ["small", "huge", "weighted", "numbers"])
@given(seed=seeds)
@settings(max_examples=25)
def test_columnar_sums_match_per_window_sums(kind: str, seed: int) -> None:
    random, of_numbers = np.random.default_rng(seed), kind == "numbers"
    expected, found = {}, ClosedWindows.empty(of_numbers=of_numbers)
    for _ in range(5):
        numbers = random.choice(12, random.integers(0, 13), replace=False).tolist()
        windows = {number: random_sums(random, kind) for number in numbers}
        for number, sums in windows.items():
            expected[number] = expected[number].merged_with(sums) if number in expected else sums
        found = found.merged_with(ClosedWindows.from_windows(windows, of_numbers=of_numbers))
        assert found.sums() == expected
    loaded = ClosedWindows.load(found.to_dict(), of_numbers=of_numbers)
    for number, sums in expected.items():
        # Weighted sums, and those beyond an int64, are saved as float64.
        assert np.array_equal(*np.array([loaded.sums()[number], sums], float), equal_nan=True)


@pytest.mark.parametrize("window_s", [10.0, 1e6])
def test_metrics_stay_correct_beyond_a_trillion_examples(window_s: float) -> None:
    spec = MetricsSpec(window_s=window_s, impressions=True, shown="item", group_by=("g",))
    random, n = np.random.default_rng(1), 1_000
    metrics = ProgressiveMetrics(spec)
    metrics.update(
        random.random(n, np.float32),
        random.integers(0, 2, n).astype(np.float32),
        np.arange(n) * 100_000,
        {"g": random.integers(0, 3, n)},
        records=np.arange(n) // 10,
        shown=random.integers(0, 20, n).astype(np.uint64),
    )

    def figures() -> list[float | None]:
        ranking, window = metrics.ranking(), metrics.windows()[0]
        sets = metrics.totals(), window.metrics, metrics.groups("g")["1"]
        found = [value for summary in sets for value in (summary.log_loss, summary.calibration)]
        return [*found, ranking.gauc, ranking.ndcg, *ranking.others, window.ranking.gauc]

    before = figures()
    for _ in range(30):
        metrics.merge(ProgressiveMetrics.from_dict(metrics.to_dict(), spec))
    assert metrics.totals().examples == n << 30
    assert figures() == pytest.approx(before, 1e-12)
