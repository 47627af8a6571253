"""Measure AUC by the interval at which replicas receive new weights (Monolith, table 2 and figures 9 and 10).

DeepFM trains on seven days. It keeps training for two more, and predicts each record with the weights of the last sync.
"""

from __future__ import annotations

import numpy as np

from experiments.finding import Effort, Finding, Table, each, gain, mean
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_curve
from experiments.streams import DAY_S, STREAMS, auc, job_of, load_streams, times_s

NAMES = ("Globo", "synthetic")
INTERVALS_S = {"never": 3 * DAY_S, "5 h": 18_000, "1 h": 3_600, "30 min": 1_800, "5 min": 300}
PUBLISHED = {"never": "0.7943", "5 h": "0.7966", "1 h": "0.7978", "30 min": "0.7980"}
MODEL = {"kind": "deepfm", "dim": 8, "hidden": [64, 32]}
HISTORY_S = 7 * DAY_S


def run(stream: str, seed: int, part: int) -> list[float]:
    """AUC by interval. What is learned does not hang on it, so one model serves all."""
    records = STREAMS[stream](seed, part)
    model = OnlineModel(**job_of(records, MODEL), train={"seed": seed, "batch_size": 256})
    since_s = times_s(records) - HISTORY_S
    first = int(np.searchsorted(since_s, 0))
    model.follow(records[:first])
    records, since_s = records[first:], since_s[first:]
    predicted = np.empty((len(INTERVALS_S), len(records)), np.float32)
    step_s = min(INTERVALS_S.values())
    for now_s in range(0, since_s[-1] + 1, step_s):
        begin, end = np.searchsorted(since_s, [now_s, now_s + step_s])
        for found, interval_s in zip(predicted, INTERVALS_S.values(), strict=True):
            if now_s % interval_s == 0:
                until = np.searchsorted(since_s, now_s + interval_s)
                found[begin:until] = model.predict(records[begin:until])
        model.follow(records[begin:end])
    return [auc(found, records) for found in predicted]


def find(effort: Effort) -> Finding:
    found = each(run, NAMES, effort.seeds, [load_streams(NAMES, effort)])[:, :, 0]
    figure, every = panels(NAMES, "sync interval", "AUC above a model that is never synced")
    columns = []
    for axes, result in zip(every, found, strict=True):
        gains = [gain(areas, result[:, 0]) for areas in result.T]
        plot_curve(axes, list(INTERVALS_S), gains)
        columns += [[mean(areas, 3) for areas in result.T], gains]
    rows = [
        (name, PUBLISHED.get(name, ""), *cells)
        for name, *cells in zip(INTERVALS_S, *columns, strict=True)
    ]
    headings = "sync interval", "AUC, published (Criteo)", NAMES[0], "gain", NAMES[1], "gain"
    return Finding([Table(headings, rows)], figure)
