# ruff: noqa: INP001, T201  # a command, not a package
"""Draw the README's picture, which compares a model that keeps training with a frozen copy.

    python scripts/plot_readme.py      writes docs/online-training.png

Both models train on the first days of trilith.synthetic_clicks(). The live model keeps training, and
predicts each impression before it trains on it. The plot shows each day's log loss relative to the base-rate baseline.
"""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import PercentFormatter

import trilith

PICTURE = Path(__file__).resolve().parents[1] / "docs" / "online-training.png"
DAYS, FROZEN_AFTER = 30, 10
# These colors are legible on white and on black, because the background is transparent.
_LIVE, _FROZEN, _TEXT = "#2f81f7", "#d9730d", "#7d8590"


def gain(labels: np.ndarray, predictions: np.ndarray) -> float:
    """Return the fraction by which the log loss is below that of predicting the labels' mean."""

    def loss(predicted: np.ndarray) -> float:
        return float(-np.log(np.where(labels, predicted, 1 - predicted)).mean())

    return 1 - loss(predictions) / loss(labels.mean())


def measure() -> tuple[list[float], list[float]]:
    """Return the daily gains of the live model from day 1, and of the frozen copy from its first day."""
    clicks = trilith.synthetic_clicks(DAYS)
    rows = len(clicks) // DAYS
    model = trilith.Model("fm", label="click", time="time", metrics={"window": "1d"})
    frozen = deepcopy(model.fit(clicks[: FROZEN_AFTER * rows]))
    model.partial_fit(clicks[FROZEN_AFTER * rows :])
    days = [clicks.slice(day * rows, rows) for day in range(FROZEN_AFTER, DAYS)]
    return (
        [1 - entropy for entropy in model.history["normalized_entropy"].to_pylist()],
        [gain(day["click"].to_numpy(), frozen.predict(day)) for day in days],
    )


def main() -> None:
    live, frozen = measure()
    figure = Figure(figsize=(7.2, 2.1), layout="constrained")
    axes = figure.subplots()
    for gains, color, style, name in (
        ([live[FROZEN_AFTER - 1], *frozen], _FROZEN, "--", f"frozen after day {FROZEN_AFTER}"),
        (live, _LIVE, "-", "trained online"),
    ):
        axes.plot(range(DAYS + 1 - len(gains), DAYS + 1), gains, style, color=color, linewidth=2)
        axes.text(DAYS + 0.4, gains[-1], name, color=color, va="center", weight="bold")
    title = "Log loss improvement over the base-rate baseline (higher is better)"
    axes.set_title(title, loc="left", color=_TEXT, size=11)
    axes.set_xlabel("day of the synthetic click log", color=_TEXT)
    axes.set_xlim(1, DAYS)
    axes.set_ylim(bottom=0)
    axes.yaxis.set_major_formatter(PercentFormatter(1, decimals=0))
    axes.tick_params(colors=_TEXT, length=0)
    axes.grid(axis="y", color=_TEXT, alpha=0.25)
    axes.spines[:].set_visible(False)
    figure.savefig(PICTURE, dpi=120, transparent=True, metadata={"Software": None})
    print(f"wrote {PICTURE}; on the last day, live {live[-1]:.1%} and frozen {frozen[-1]:.1%}")


if __name__ == "__main__":
    main()
