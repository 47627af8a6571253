"""Measure how much an online model forgets, and how much each replay fraction prevents.

Item effects drift, and IDs appear and disappear. One in twenty early records is held out and scored at the end, which
gives the loss on old data. Progressive validation gives the loss on current data. The log loss of the true probabilities
is subtracted from both.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from experiments.command import main
from experiments.finding import Effort, Finding, Table, each, mean
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_curve
from experiments.streams import synthetic
from trilith.ingest.sources.datasets.synthetic import ClickEffects, ClickStreamSpec

if TYPE_CHECKING:
    from trilith.base.arrays import F64

SHARES = (0.0, 0.05, 0.1, 0.2, 0.35, 0.5)
STEP = 2_000
# History is the first sixth, and the present that is measured the second half.
HISTORY, PRESENT = 6, 2
HELD_OUT = 20
FEATURES = ("user_id", "item_id", "user_segment", "device", "item_category", "position")


def run(share: float, seed: int, size: int) -> tuple[float, float]:
    """Excess loss of history at the end, and that of the present."""
    effects = ClickEffects(bias=-1.5, user=0.5, item=0.4, drift=1.2, drift_period_s=1_200.0)
    shown = synthetic(
        ClickStreamSpec(size, seed, effects=effects, item_life_s=1e6, user_life_s=1e6)
    )
    held = np.arange(size) % HELD_OUT == 0
    held[size // HISTORY :] = False
    history, stream = shown.filter(pa.array(held)), shown.filter(pa.array(~held))
    model = OnlineModel(
        features=[{"name": name, "kind": "categorical"} for name in FEATURES],
        model={"kind": "fm", "dim": 8},
        label={"column": "click"},
        train={"replay": share or None},
    )
    present = []
    for begin in range(0, stream.num_rows, STEP):
        records = stream.slice(begin, STEP)
        if begin >= size // PRESENT:
            present.append(excess_loss(model, records))
        model.learn(records)
    return float(excess_loss(model, history).mean()), float(np.concatenate(present).mean())


def excess_loss(model: OnlineModel, records: pa.RecordBatch) -> F64:
    """How much worse than the truth each prediction is, in expected log loss: float64[n]."""
    found = np.clip(model.predict(records).astype(np.float64), 1e-7, 1 - 1e-7)
    truth = records["true_probability"].to_numpy()
    divergence: F64 = truth * np.log(truth / found) + (1 - truth) * np.log(
        (1 - truth) / (1 - found)
    )
    return divergence


def find(effort: Effort) -> Finding:
    found = each(run, SHARES, effort.seeds, [effort.of(20_000, 600_000, 600_000)])[:, :, 0]
    figure, [axes] = panels([""], "replay", "excess log loss")
    names = "old data", "current data"
    columns = [[mean(result[:, at], 3) for result in found] for at in range(len(names))]
    for name, column in zip(names, columns, strict=True):
        plot_curve(axes, SHARES, column, name)
    axes.set_ylim(bottom=0)
    rows = list(zip((f"{share:g}" if share else "off" for share in SHARES), *columns, strict=True))
    return Finding(
        [
            Table(
                ("`replay`", f"excess log loss on {names[0]}", "excess log loss on current data"),
                rows,
            )
        ],
        figure,
    )


if __name__ == "__main__":
    main("forgetting")
