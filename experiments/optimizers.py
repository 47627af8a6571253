"""Compare optimizers by sparsity and AUC (McMahan et al. 2013, table 1 and section 3.1; He et al. 2014, section 3.2).

The model is logistic regression with progressive validation. Each optimizer except the default is tuned on seed 0, which is
not reported. "After k" is the paper's OGD-Count: a weight stays zero until its ID has occurred k times.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from experiments.finding import Effort, Finding, Table, change, each, mean
from experiments.online_model import OnlineModel
from experiments.plots import panels
from experiments.streams import STREAMS, auc, job_of, load_streams, log_loss

NAMES = ("Globo, crossed", "MovieLens")
RATES = (0.01, 0.03, 0.1, 0.3, 1.0)
# The global rate falls with the square root of the records from here on.
_FALLS_FROM = 10_000


class Setting(NamedTuple):
    """kind: of optimizer; falling: sgd whose rate falls. after: occurrences before an id gets a weight."""

    kind: str
    l1: float = 0.0
    after: int = 1


SETTINGS = {
    "ftrl": Setting("ftrl"),
    "ftrl, l1 0.6": Setting("ftrl", 0.6),
    "ftrl, l1 1": Setting("ftrl", 1.0),
    "ftrl, l1 2": Setting("ftrl", 2.0),
    "adagrad": Setting("adagrad"),
    "adagrad, after 3": Setting("adagrad", after=3),
    "adagrad, after 10": Setting("adagrad", after=10),
    "sgd, constant rate": Setting("sgd"),
    "sgd, global rate / √t": Setting("falling"),
    "kalman (default)": Setting("kalman"),
}
TUNED = ("ftrl", "adagrad", "sgd", "falling")


def run(
    stream: str, setting: Setting, rate: float, seed: int, part: int
) -> tuple[int, float, float]:
    """Weights that are not zero, AucLoss, log loss."""
    records = STREAMS[stream](seed, part)
    admission = {"after": setting.after} if setting.after > 1 else None
    job = job_of(records, {"kind": "logistic"}, admission=admission)
    optimizer: dict[str, Any] = {"kind": setting.kind, "learning_rate": rate}
    if setting.kind == "ftrl":
        optimizer = {"kind": "ftrl", "alpha": rate, "l1": setting.l1}
    elif setting.kind == "falling":
        # An example that counts less takes a smaller step.
        optimizer["kind"], job["weight"] = "sgd", {"column": "weight"}
        shares = np.sqrt(_FALLS_FROM / np.maximum(np.arange(len(records)), _FALLS_FROM))
        records = records.append_column("weight", pa.array(shares))
    if setting.kind != "kalman":
        job["tables"] = {"default": {"optimizer": optimizer}}
    model = OnlineModel(**job, train={"seed": seed})
    predicted = model.predict_and_train_slates(records)
    used = int(np.count_nonzero(model.table.export().weights))
    return used, 1 - auc(predicted, records), log_loss(predicted, records)


def _at_best_rate(
    stream: str, rates: dict[str, float], name: str, seed: int, part: int
) -> tuple[int, float, float]:
    return run(stream, SETTINGS[name], rates.get(SETTINGS[name].kind, 0.0), seed, part)


def find(effort: Effort) -> Finding:
    part = load_streams(NAMES, Effort(range(effort.seeds.stop), effort.size))
    figure, every = panels(NAMES, "nonzero weights", "AucLoss against ftrl, %", height=4)
    tables = []
    for axes, stream in zip(every, NAMES, strict=True):
        tried = each(run, [stream], [Setting(kind) for kind in TUNED], RATES, [0], [part])
        best = {
            kind: RATES[at]
            for kind, at in zip(TUNED, tried[0, :, :, 0, 0, 1].argmin(axis=1), strict=True)
        }
        found = each(_at_best_rate, [stream], [best], list(SETTINGS), effort.seeds, [part])[
            0, 0, :, :, 0
        ]
        rows = []
        for (name, setting), result in zip(SETTINGS.items(), found, strict=True):
            used, (worse, lossier) = (
                mean(result[:, 0], 0),
                (change(result[:, at], found[0, :, at], 2) for at in (1, 2)),
            )
            rate = f"{best[setting.kind]:g}" if setting.kind in best else ""
            rows.append((name, rate, f"{used.value:,.0f}", mean(1 - result[:, 1]), worse, lossier))
            shape = {"ftrl": "o", "adagrad": "s", "kalman": "*"}.get(setting.kind, "^")
            axes.errorbar(used.value, worse.value, worse.margin, fmt=shape, label=name)
        axes.set_xlim(left=0)
        axes.locator_params(axis="x", nbins=4)
        tables.append(
            Table((stream, "rate", "nonzero weights", "AUC", "AucLoss vs. ftrl", "log loss"), rows)
        )
    figure.legend(
        *every[0].get_legend_handles_labels(),
        loc="outside lower center",
        ncols=4,
        fontsize=8,
        frameon=False,
    )
    return Finding(tables, figure)
