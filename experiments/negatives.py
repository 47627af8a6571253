"""Measure calibration and AUC under negative downsampling, with both correction methods.

The stream has rare clicks and short-lived IDs. Every example, including the dropped ones, is predicted before its batch
is trained on, and is compared with its true probability.
"""

from __future__ import annotations

import numpy as np

from experiments.command import main
from experiments.finding import Effort, Finding, Table, each, gain, mean
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_curve
from experiments.streams import auc, synthetic
from trilith.ingest.sources.datasets.synthetic import ClickEffects, ClickStreamSpec

RATES = (1.0, 0.3, 0.1, 0.03, 0.01)
CORRECTIONS = ("log_odds", "weight")
STEP = 2_000
# The share of the stream after which the model knows what there is to know, from a hundredth of the negatives as well.
MEASURED_FROM = 0.4
FEATURES = ("user_id", "item_id", "user_segment", "device", "item_category", "position")


def run(seed: int, size: int) -> list[tuple[float, float]]:
    """By correction, then by rate: predicted over true clicks, and AUC."""
    shown = synthetic(ClickStreamSpec(size, seed, effects=ClickEffects(bias=-4.5, item=0.8)))
    first = round(MEASURED_FROM * size / STEP) * STEP
    clicks = shown["true_probability"].to_numpy()[first:].sum()

    def measured(rate: float, correction: str) -> tuple[float, float]:
        model = OnlineModel(
            features=[{"name": name, "kind": "categorical"} for name in FEATURES],
            model={"kind": "logistic"},
            label={"column": "click"},
            negatives={"keep": rate, "correction": correction},
        )
        predicted = []
        for begin in range(0, size, STEP):
            records = shown.slice(begin, STEP)
            if begin >= first:
                predicted.append(model.predict(records))
            model.learn(records)
        scores = np.concatenate(predicted)
        return float(scores.sum(dtype=np.float64) / clicks), auc(scores, shown[first:], "click")

    # With all negatives there is nothing to correct.
    whole = measured(1.0, CORRECTIONS[0])
    return [
        whole if rate == 1 else measured(rate, correction)
        for correction in CORRECTIONS
        for rate in RATES
    ]


def find(effort: Effort) -> Finding:
    found = each(run, effort.seeds, [effort.of(20_000, 1_000_000, 2_500_000)])
    found = found.reshape(len(effort.seeds), len(CORRECTIONS), len(RATES), 2)
    figure, (left, right) = panels(
        ["predicted / true clicks", "AUC change from downsampling"], "negatives kept"
    )
    kept, columns = [f"{100 * rate:.0f} %" for rate in RATES], []
    for correction, result in zip(CORRECTIONS, found.transpose(1, 2, 3, 0), strict=True):
        ratios = [mean(of_rate[0], 3) for of_rate in result]
        gains = [gain(of_rate[1], result[0, 1]) for of_rate in result]
        plot_curve(left, kept, ratios, correction)
        plot_curve(right, kept, gains, correction)
        columns += [ratios, gains]
    headings = (
        "negatives kept",
        "`log_odds`: predicted / true",
        "AUC",
        "`weight`: predicted / true",
        "AUC",
    )
    return Finding([Table(headings, list(zip(kept, *columns, strict=True)))], figure)


if __name__ == "__main__":
    main("negatives")
