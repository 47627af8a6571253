"""Draw the metrics of a label's slices in two periods, as a running job reports them."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from trilith.worker.metrics.auc import exact_auc
from trilith.worker.metrics.label_metrics import LabelMetrics, PeriodMetrics, SliceMetrics


@dataclass
class Examples:
    slices: np.ndarray
    labels: np.ndarray
    predictions: np.ndarray


def draw_label(
    seed, *, slices=20, examples=20_000, log_odds=-1.5, is_amount=False, fault=lambda _: None
) -> LabelMetrics:
    """Return a label whose slices drift apart. `fault` changes the recent examples. Slice "0" has 5% of the traffic."""
    random = np.random.default_rng(seed)
    sizes = 1 / np.arange(1, slices)
    shares = np.array([0.05, *(0.95 * sizes / sizes.sum())])
    levels = random.normal(log_odds, 0.5, slices)
    drift = random.normal(0, 0.15) + random.normal(0, 0.12, slices)

    def draw(size: int, change: np.ndarray) -> Examples:
        # Each visitor sends five examples, and has habits that the model does not know. It follows half of the drift.
        visitors = size // 5
        numbers = random.choice(slices, visitors, p=shares).repeat(5)
        habits = random.normal(0, 0.8, visitors).repeat(5)
        known = random.normal(levels[numbers] + change[numbers] / 2, 1.2)
        labels = (known + change[numbers] / 2 + habits > random.logistic(size=len(known))).astype(
            float
        )
        predictions = 1 / (1 + np.exp(-known))
        if is_amount:
            return Examples(
                numbers, labels * random.lognormal(0, 1, len(known)), predictions * 1.65
            )
        return Examples(numbers, labels, predictions)

    earlier = draw(examples * 3 // 2, 0 * drift)
    recent = draw(examples, drift)
    fault(recent)

    def summarize(drawn: Examples, number: int | None = None) -> PeriodMetrics | None:
        rows = slice(None) if number is None else drawn.slices == number
        return _summarize(drawn.labels[rows], drawn.predictions[rows], is_amount=is_amount)

    parts = [
        SliceMetrics("country", str(n), summarize(recent, n), summarize(earlier, n))
        for n in np.unique(recent.slices)
    ]
    return LabelMetrics("buy", summarize(recent), summarize(earlier), slices=parts)


def _summarize(labels, predictions, *, is_amount: bool) -> PeriodMetrics | None:
    if not len(labels):
        return None
    squared_error = np.mean((labels - predictions) ** 2)
    has_both_classes = not is_amount and 0 < labels.mean() < 1
    return PeriodMetrics(
        examples=len(labels),
        positives=0 if is_amount else int(labels.sum()),
        mean_label=labels.mean(),
        mean_prediction=predictions.mean(),
        calibration=predictions.sum() / labels.sum() if labels.any() else None,
        auc=exact_auc(predictions, labels == 1) if has_both_classes else None,
        rmse=squared_error**0.5 if is_amount else None,
        relative_loss=squared_error / labels.var() if is_amount and labels.var() else None,
    )
