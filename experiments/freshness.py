"""Measure how a model degrades with each day of age (He et al. 2014, figure 2).

Each midnight, a factorization machine trained on all earlier data predicts the next seven days. Only days predicted at all
seven ages count. Their labels are the same, so log loss is proportional to the paper's normalized entropy.
"""

from __future__ import annotations

import numpy as np

from experiments.finding import Effort, Finding, Table, change, each
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_curve
from experiments.streams import DAY_S, STREAMS, job_of, load_streams, log_loss, times_s

NAMES = ("MovieTweetings", "synthetic", "Globo")
AGES = 7


def run(stream: str, seed: int, part: int) -> list[float]:
    """Log loss by age."""
    records = STREAMS[stream](seed, part)
    model = OnlineModel(**job_of(records, {"kind": "fm", "dim": 8}), train={"seed": seed})
    days = times_s(records) // DAY_S
    begins = np.searchsorted(days, np.arange(days[-1] + AGES + 2))
    # A model of a few days has not seen enough, whatever its age.
    first = begins[max(AGES, days[-1] // 2)]
    predicted = np.empty((AGES, len(records)), np.float32)
    for day in range(1, days[-1] + 1):
        model.follow(records[begins[day - 1] : begins[day]])
        for age, found in enumerate(predicted):
            own = slice(max(begins[day + age], first), max(begins[day + age + 1], first))
            found[own] = model.predict(records[own])
    return [log_loss(found[first:], records[first:]) for found in predicted]


def find(effort: Effort) -> Finding:
    found = each(run, NAMES, effort.seeds, [load_streams(NAMES, effort)])[:, :, 0]
    figure, [axes] = panels([""], "day after training", "log loss against the first day, %")
    rows = []
    for name, result in zip(NAMES, found, strict=True):
        by_age = [change(losses, result[:, 0], 2) for losses in result.T]
        plot_curve(axes, range(1, AGES + 1), by_age, name)
        rows.append(
            (name, by_age[1], by_age[3], by_age[-1], change(result[:, 0], result.mean(axis=1), 2))
        )
    headings = (
        "log loss vs. day 1",
        "day 2",
        "day 4",
        f"day {AGES}",
        "daily vs. weekly training",
    )
    return Finding([Table(headings, rows)], figure)
