"""Measure the memory savings and quality cost of admission (McMahan et al. 2013, table 2).

The model is logistic regression on Globo with crosses. Bytes include rows, index and filter. AucLoss is 1 - progressive AUC.
"""

from __future__ import annotations

from typing import Any

from experiments.finding import Effort, Finding, Table, change, each
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_dots
from experiments.streams import auc, crossed_news, job_of, load_streams

# Admission of plain ids and of crosses, and the ids that the filter holds (None: as by default), for an eighth of the stream.
RULES: dict[str, tuple[Any, Any, int | None]] = {
    "all": (None, None, None),
    "after 2": ({"after": 2}, {"after": 2}, None),
    "after 3": ({"after": 3}, {"after": 3}, None),
    "after 3, small filter": ({"after": 3}, {"after": 3}, 16_384),
    "probability 0.1": ({"probability": 0.1}, {"probability": 0.1}, None),
    "probability 0.03": ({"probability": 0.03}, {"probability": 0.03}, None),
    "after 2; crosses 0.1": ({"after": 2}, {"probability": 0.1}, 16_384),
    "crosses only, 0.1": (None, {"probability": 0.1}, None),
}
# The paper counts occurrences beyond n: its n = 1 is `after: 2`.
PUBLISHED = {
    "after 2": "−55 %, +0.003 %",
    "after 3": "−66 %, +0.008 %",
    "probability 0.1": "−40 %, +0.006 %",
    "probability 0.03": "−60 %, +0.020 %",
}


def run(rule: str, seed: int, part: int) -> tuple[int, int, float]:
    """Rows, bytes, AucLoss."""
    records, (plain, crosses, remembered) = crossed_news(seed, part), RULES[rule]
    job = job_of(records, {"kind": "logistic"})
    for feature in job["features"]:
        feature["admission"] = crosses if feature["name"].startswith("article_") else plain
    table = {"remembered_fids": remembered and remembered * 8 // part}
    model = OnlineModel(**job, tables={"default": table}, train={"seed": seed})
    loss = 1 - auc(model.predict_and_train_slates(records), records)
    return len(model.table), model.table.allocated_bytes, loss


def find(effort: Effort) -> Finding:
    every, *others = each(
        run, list(RULES), effort.seeds, [load_streams(["Globo, crossed"], effort)]
    )[:, :, 0]
    names = list(RULES)[1:]
    changes = [
        [change(result[:, at], every[:, at], digits) for result in others]
        for at, digits in enumerate((1, 0, 2))
    ]
    rows = [
        (name, PUBLISHED.get(name, ""), *cells)
        for name, *cells in zip(names, *changes, strict=True)
    ]
    count, size, loss = every.mean(axis=0)
    first = "all", "", f"{count:,.0f}", f"{size / 1e6:.1f} MB", f"{loss:.4f}"
    figure, (left, right) = panels(["rows", "AucLoss"], "% against admitting all", height=2.8)
    plot_dots(left, names, changes[0])
    plot_dots(right, names, changes[2], named=False)
    headings = "admission", "published: memory, AucLoss", "rows", "bytes", "AucLoss"
    return Finding([Table(headings, [first, *rows])], figure)
