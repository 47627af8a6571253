"""Measure the quality cost of reverting shards to a snapshot without replaying the stream (Monolith, section 3.2.2).

A factorization machine trains with progressive validation, and the rows of some buckets are periodically reverted.
Trilith loses no updates in a failure, and this experiment shows the value of that guarantee.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from experiments.finding import Effort, Finding, Table, each, gain, mean
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_dots
from experiments.streams import DAY_S, STREAMS, auc, job_of, load_streams, times_s
from trilith.ps.store.formats.rows import BUCKETS, rows_in_buckets

if TYPE_CHECKING:
    from trilith.ps.block.block import TableDelta

NAMES = ("Globo", "synthetic")
HOUR_S = 3_600


class Failure(NamedTuple):
    """One of so many shards loses so long, so often."""

    lost_s: int
    every_s: int
    shards: int = 1


FAILURES = {
    "none": Failure(0, 100 * DAY_S),
    "10 min every 6 h": Failure(600, 6 * HOUR_S),
    "1 h every 6 h": Failure(HOUR_S, 6 * HOUR_S),
    "3 h every 6 h": Failure(3 * HOUR_S, 6 * HOUR_S),
    "1 day every 2 days": Failure(DAY_S, 2 * DAY_S),
    "same, in 1 of 16 shards": Failure(DAY_S, 2 * DAY_S, 16),
    "same, in 1 of 1,024 shards": Failure(DAY_S, 2 * DAY_S, 1_024),
}


def run(stream: str, failure: Failure, seed: int, part: int) -> float:
    """Progressive AUC."""
    records = STREAMS[stream](seed, part)
    model = OnlineModel(**job_of(records, {"kind": "fm", "dim": 8}), train={"seed": seed})

    def of_shard() -> TableDelta:
        return rows_in_buckets(model.table.export(), 0, BUCKETS // failure.shards)

    times, predicted, at = times_s(records), [], 0
    for fails_s in range(failure.every_s, times[-1], failure.every_s):
        saved, fails = np.searchsorted(times, [fails_s - failure.lost_s, fails_s])
        predicted.append(model.predict_and_train_slates(records[at:saved]))
        snapshot = of_shard()
        predicted.append(model.predict_and_train_slates(records[saved:fails]))
        model.table.remove(of_shard().fids)
        model.table.apply(snapshot)
        at = fails
    return auc(np.concatenate([*predicted, model.predict_and_train_slates(records[at:])]), records)


def find(effort: Effort) -> Finding:
    found = each(run, NAMES, list(FAILURES.values()), effort.seeds, [load_streams(NAMES, effort)])[
        ..., 0
    ]
    figure, every = panels(NAMES, "AUC change from lost updates", height=2.8)
    columns = []
    for axes, result in zip(every, found, strict=True):
        gains = [gain(areas, result[0]) for areas in result]
        plot_dots(axes, list(FAILURES), gains, named=axes is every[0])
        columns += [[mean(areas, 3) for areas in result], gains]
    headings = "updates lost", f"AUC, {NAMES[0]}", "change", NAMES[1], "change"
    return Finding([Table(headings, list(zip(FAILURES, *columns, strict=True)))], figure)
