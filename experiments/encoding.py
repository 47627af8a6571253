"""Measure the quality cost of quantizing served weights (McMahan et al. 2013, section 4.1).

A model trains on the first 90% of MovieLens, and predicts the rest with the weights that a replica would decode.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, get_args

from experiments.finding import Effort, Finding, Table, change, each
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_dots
from experiments.streams import auc, job_of, load_streams, movielens
from trilith.ps.table.spec import ServedAs
from trilith.serving.replica.row_store import TableStore

KINDS = ("logistic", "fm", "deepfm")
ENCODINGS = get_args(ServedAs)


def run(kind: str, seed: int, part: int) -> list[tuple[int, float]]:
    """By encoding: the bytes of a row's weights, and AucLoss."""
    records = movielens(seed, part)
    learned, later = records[: len(records) * 9 // 10], records[len(records) * 9 // 10 :]
    model = OnlineModel(**job_of(records, {"kind": kind}), train={"seed": seed, "batch_size": 512})
    model.follow(learned)
    rows, found = model.table.export(), []
    for encoding in ENCODINGS:
        replica = TableStore(replace(model.table.spec, served_as=encoding), seed=seed)
        replica.upsert(rows.fids, rows.weights, rows.last_seen_s)
        model.table.upsert(rows.fids, replica.read(rows.fids)[0], rows.state, rows.last_seen_s)
        size = 4 * replica.table.encoding.word_count(replica.width)
        found.append((size, 1 - auc(model.predict(later), later)))
    return found


def find(effort: Effort) -> Finding:
    found = each(run, KINDS, effort.seeds, [load_streams(["MovieLens"], effort)])[:, :, 0]
    rows: list[Any] = [
        (
            f"{kind}, {encoding}",
            f"{result[0, at, 0]:.0f} of {result[0, 0, 0]:.0f}",
            change(result[:, at, 1], result[:, 0, 1], 4),
        )
        for kind, result in zip(KINDS, found, strict=True)
        for at, encoding in enumerate(ENCODINGS)
        if at
    ]
    figure, [axes] = panels([""], "AucLoss against float32, %", height=2.8)
    plot_dots(axes, [row[0] for row in rows], [row[2] for row in rows])
    return Finding(
        [Table(("served as", "weight bytes per row", "AucLoss vs. float32"), rows)], figure
    )
